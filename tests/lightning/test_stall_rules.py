"""The decisions of the watch for stalls, in one process."""

import gc
import os
import signal
import subprocess
import sys
import threading
import weakref
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import lightning.pytorch as pl
import msgspec
import numpy as np
import pytest
import torch
import torch.distributed as dist

from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy
from byzflow_lightning.ddp.stalls import judge, member
from byzflow_lightning.ddp.stalls.last_step import skip_exception_checkpoints
from byzflow_lightning.ddp.stalls.processes import LocalRanks, identify_process
from byzflow_lightning.ddp.stalls.reports import Reporter
from byzflow_lightning.ddp.stalls.signals import SignalProbe
from byzflow_lightning.ddp.stalls.slow_ranks import WINDOW_BATCHES, SlowRanks, Window, summarize_batches
from byzflow_lightning.ddp.stalls.stacks import find_missing_ranks, format_stacks, list_running_frames
from byzflow_lightning.ddp.stalls.state_copy import StateCopy
from byzflow_lightning.ddp.stalls.store import Post, StoreClient, start_thread
from byzflow_lightning.reducer.faults.fault_log import FaultLog, simulate_ranks
from byzflow_lightning.reducer.faults.lasting_error import is_group_error
from byzflow_lightning.reducer.host import side_group
from tests.lightning.rank_training import QUIET_OPTIONS

WAITING, BUSY = Post(is_waiting=True), Post()
ELSEWHERE = Post(is_waiting=True, line="train.py:3 in save")
FAILED, RAISED, STOPPED = Post("failed"), Post("error", error="KeyError"), Post("stopped")
# GPUs with work left: one has not reached the exchange in which the other waits. The host of an idle one may wait too.
BEHIND, BLOCKED = Post(reached=(5, 2), issued=(6, 1)), Post(reached=(5, 4), issued=(6, 1))
IDLE = Post(is_waiting=True, issued=(5, 4))


@pytest.mark.parametrize(
    ("posts", "silent", "has_stalled", "missing"),
    [
        ([WAITING, BUSY, WAITING], [], True, [1]),
        ([BUSY, WAITING], [], True, [0]),
        ([FAILED, BUSY, FAILED], [], True, [1]),
        ([FAILED, BUSY, FAILED], [], False, []),  # it may only be late
        ([FAILED, BUSY, BUSY], [2], False, [2]),
        ([FAILED, BUSY, BUSY], [1, 2], False, [1, 2]),
        ([FAILED, RAISED, BUSY], [2], False, [1]),
        ([FAILED, RAISED, RAISED], [], True, []),  # the program has the error
        ([WAITING, WAITING, ELSEWHERE], [], True, [2]),
        ([WAITING, ELSEWHERE], [], True, []),
        ([WAITING, WAITING, WAITING], [], True, []),
        ([BUSY, BUSY, BUSY], [], True, []),
        ([BUSY, BUSY, ELSEWHERE], [], True, []),  # the one healthy rank waits
        ([STOPPED, STOPPED, ELSEWHERE], [], True, []),
        ([BUSY, STOPPED, STOPPED], [], True, []),
        ([FAILED, FAILED, Post("stopped", step=1)], [], True, []),
        ([BLOCKED, BEHIND, BLOCKED], [], True, [1]),
        ([BLOCKED, BEHIND, BLOCKED], [], False, []),
        ([BLOCKED, BLOCKED, BLOCKED], [], True, []),
        ([BEHIND, BEHIND, BLOCKED], [], True, []),
        ([BEHIND, BLOCKED, Post(issued=(5, 3))], [], True, [2]),  # a hung host comes first
        ([IDLE, IDLE, BLOCKED], [], True, [2]),
    ],
)
def test_only_ranks_for_which_others_wait_are_missing(posts, silent, has_stalled, missing):
    assert list(find_missing_ranks(dict(enumerate(posts)), silent, has_stalled)) == missing


def test_equal_stacks_are_grouped_and_an_old_one_is_marked():
    posts = dict.fromkeys(range(3), Post(stack=("a.py:1 in f\x1b[2J",)))
    old, _, others, _ = format_stacks(posts, [1]).splitlines()
    assert old.startswith("  ranks [1]: an old stack")
    assert others.startswith("  ranks [0, 2]: step 0")
    assert "\x1b" not in format_stacks(posts, [1])


def test_the_frames_of_another_thread_end_with_the_innermost():
    has_arrived, may_return = threading.Event(), threading.Event()

    def descend(depth):
        if depth:
            return descend(depth - 1)
        has_arrived.set()
        return may_return.wait()

    training = threading.Thread(target=descend, args=[50])
    training.start()
    has_arrived.wait()
    try:
        frames = list_running_frames(training.ident)
    finally:
        may_return.set()
        training.join()
    assert [frame.code.co_name for frame in frames[2:54]] == ["run", *["descend"] * 51]
    assert gc.isenabled()


def find_delays(draw_seconds, windows=12):
    """`draw_seconds(window)` returns the seconds of (ranks, batches, parts)."""
    slow_ranks = SlowRanks("rank {}".format)
    for number in range(1, windows + 1):
        posts = {}
        for rank, table in enumerate(draw_seconds(number)):
            posts[rank] = (Window(number, number, number, *summarize_batches(table)),)
        slow_ranks.add_posts(posts)
    return slow_ranks.delays


def repeat_batches(*ranks):
    return np.repeat(np.array(ranks, float)[:, None], WINDOW_BATCHES, axis=1)


@pytest.mark.parametrize(
    ("last", "part"),
    [
        ([0, 0.3, 0.1, 0.2, 0], "data loading took 300 ms per batch, against 100"),
        ([0, 0.1, 0.1, 0.3, 0], "backward pass took 300"),
        ([0, 0.1, 0.1, 0.24, 0], None),  # within a quarter of the part
        ([0.03, 0.1, 0.1, 0.2, 0], None),  # within a tenth of the batch
        ([0, 0.0, 0.2, 0.2, 0], None),  # it is early, and waits within its forward pass
        ([0, 0.1, 0.1, 0.2, 9], None),
        ([-1e100, 0.1, -1, 0.2, 0], None),
    ],
)
def test_a_rank_is_slow_if_the_others_wait_for_one_of_its_parts(last, part):
    usual = [0, 0.1, 0.1, 0.2, 0]
    delays = find_delays(lambda _: repeat_batches(usual, usual, last))
    assert list(delays) == ([] if part is None else [2])
    assert part is None or part in delays[2]


def test_short_delays_and_batches_of_random_length_make_no_rank_slow():
    usual, slow = [0, 0.1, 0.1, 0.2, 0], [0, 0.5, 0.1, 0.2, 0]
    assert not find_delays(lambda number: repeat_batches(usual, usual, slow if number % 3 else usual))
    assert not find_delays(lambda _: repeat_batches(usual, usual, slow) / 100)
    generator = np.random.default_rng(0)
    assert not find_delays(lambda _: generator.lognormal(0, 1.5, (8, WINDOW_BATCHES, 5)), windows=200)


def catch_error(function):
    try:
        function()
    except Exception as error:
        return error


def test_an_error_is_the_groups_if_it_comes_from_a_wait():
    future = torch.futures.Future()
    failed = future.then(lambda _: 1 / 0)
    future.set_result(None)
    assert not is_group_error(catch_error(lambda: failed.wait()))  # in the user's code
    error = catch_error(lambda: exec("work.wait()", {"__name__": "torch.distributed.distributed_c10d", "work": failed}))
    assert is_group_error(error)
    wrapped = ValueError("the step has failed")
    wrapped.__cause__ = error
    assert is_group_error(wrapped)
    assert not is_group_error(catch_error(lambda: torch.ones(2) + torch.ones(3)))
    assert not is_group_error(catch_error(lambda: threading.Condition().wait()))
    options = SimpleNamespace(wait=-1)
    assert not is_group_error(catch_error(lambda: torch.ones(options.wait)))
    assert not is_group_error(RuntimeError("Application timeout"))


@pytest.mark.usefixtures("single_rank_group")
def test_the_side_group_follows_the_timeout_of_its_group():
    group, device = dist.new_group(timeout=timedelta(seconds=70)), torch.device("cpu")
    assert side_group.get_side_group(group, device).options._timeout == timedelta(seconds=70)
    dist.set_timeout(timedelta(seconds=90), group)
    assert side_group.get_side_group(group, device).options._timeout == timedelta(seconds=90)


@pytest.mark.parametrize("tool", [RobustDDP, RankWatch, RobustDDPStrategy])
@pytest.mark.parametrize("seconds", [0, -1, True, "60", float("nan"), float("inf"), timedelta(minutes=1)])
def test_an_invalid_stall_timeout_is_refused(tool, seconds):
    with pytest.raises(SpecError, match="stall_timeout must be a number of seconds"):
        tool(stall_timeout=seconds)


def test_stall_timeout_is_refused_in_a_loop_without_a_trainer():
    with pytest.raises(SpecError, match="stall_timeout=60 needs a Trainer"):
        RankWatch(stall_timeout=60).attach(torch.nn.Linear(1, 1))


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["blocks", "raises", "has invalid bytes"])
def test_a_broken_store_neither_blames_a_rank_nor_holds_the_end_of_a_training(kind, tmp_path, caplog):
    is_released, has_beaten = threading.Event(), threading.Semaphore(0)
    store = mock.Mock(wraps=dist.HashStore())
    if kind == "has invalid bytes":
        store.set("job/status", b"\xff")
    else:
        store.set.side_effect = RuntimeError if kind == "raises" else lambda *_: is_released.wait()
    steps = iter(range(10**9))

    def make_post(_):
        has_beaten.release()
        return Post(progress=next(steps))

    fault_log, last_step = FaultLog(), SimpleNamespace(paths=[], list_unfit_ranks=set)
    simulate_ranks(fault_log, 3, torch.device("cpu"))
    with mock.patch.object(member, "MIN_BEAT_S", 0.02):
        rank = member.Member(1, 3, StoreClient(store, "job", 1, 3), make_post, last_step, LocalRanks([]))
    watch = judge.Judge(rank, last_step, Reporter(rank, fault_log, tmp_path / "faults.jsonl"))
    thread = start_thread(watch.run)
    for _ in range(4 * member.ANSWER_BEATS):
        has_beaten.acquire()
    assert rank.is_isolated
    watch.note_departure("stopped")
    thread.join()
    rank.client.close(0)
    is_released.set()
    assert not caplog.records
    assert not list(tmp_path.iterdir())


GOOD, DIVERGED, EARLIER, EXCLUDED, HUNG_GPU = (7, "good"), (7, "diverged"), (6, "earlier"), None, "no answer"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("digests", "late", "missing", "saver"),
    [
        ([DIVERGED, GOOD, GOOD], [2], [2], 1),
        ([GOOD, DIVERGED, GOOD], [2], [2], 0),
        ([EXCLUDED, DIVERGED, GOOD, GOOD], [2, 3], [2, 3], 2),
        ([DIVERGED, GOOD, EARLIER], [2], [2], 2),  # one of the first two is wrong
        ([EXCLUDED, GOOD, EARLIER], [2], [2], 1),
        ([DIVERGED, GOOD, GOOD, GOOD, GOOD], [1], [], 1),  # the order of the answers does not matter
        ([GOOD, DIVERGED, HUNG_GPU], [], [2], 0),
        ([GOOD, GOOD, HUNG_GPU], [], [], 0),  # after SIGTERM, a rank that answers is not missing
        ([GOOD, HUNG_GPU], [], [], 0),
    ],
)
def test_the_saver_has_the_weights_of_most_ranks_and_is_chosen_in_time(digests, late, missing, saver):
    store, n = dist.HashStore(), len(digests)
    store.set(f"job/{n - 1}", msgspec.json.encode(Post(digest=(8, "of an earlier request"))))

    def make_post(_):
        """Also answer for the other ranks: the late ones only after the judge has read all other answers."""
        has_others = first.posts and all(post.answered for rank, post in first.posts.items() if rank not in late)
        for rank in range(1, n):
            if digests[rank] != HUNG_GPU and (has_others or rank not in late):
                store.set(f"job/{rank}", msgspec.json.encode(Post(answered=first.status.number, digest=digests[rank])))
        return Post()

    last_step = SimpleNamespace(paths=["file"], compute_digest=lambda: digests[0])
    first = member.Member(0, n, StoreClient(store, "job", 0, n), make_post, last_step, LocalRanks([]))
    first.wait_until(lambda: len(first.posts) == n, 300)
    assert judge.Judge(first, last_step, None)._choose_saver(missing, []) == saver
    first.client.close(300)
    assert first.clock_s < judge.MIN_SAVE_S  # torchrun kills the ranks so long after its SIGTERM


@pytest.mark.medium
def test_a_rank_whose_store_has_never_replied_waits_for_its_own_digest():
    store = mock.Mock(**{"set.side_effect": RuntimeError})
    last_step = SimpleNamespace(paths=["file"], compute_digest=lambda: GOOD, find_obstacle=str)
    rank = member.Member(1, 3, StoreClient(store, "job", 1, 3), lambda _: Post(), last_step, LocalRanks([]))
    assert judge.Judge(rank, last_step, None)._choose_saver([0], []) == 1
    rank.client.close(300)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_only_a_process_that_fits_its_claim_is_killed():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        name = identify_process(process.pid)
        ranks = LocalRanks([identify_process(os.getpid()), name + "0", "²", "", name])
        assert list(ranks.pids) == [0, 4]
        ranks.kill_rank(4)
        assert process.wait() == -9
        assert ranks.has_ended(4)


def test_a_closed_client_holds_no_store():
    class Store:
        pass

    store = Store()
    reference = weakref.ref(store)
    client = StoreClient(store, "job", 0, 1)
    del store
    client.close(300)
    assert reference() is None


def test_two_callbacks_skip_the_checkpoint_of_only_one_error(tmp_path):
    callback = pl.callbacks.OnExceptionCheckpoint(tmp_path)
    trainer = pl.Trainer(accelerator="cpu", callbacks=[callback], **QUIET_OPTIONS | {"enable_checkpointing": True})
    with mock.patch.object(trainer, "save_checkpoint") as save:
        skip_exception_checkpoints(trainer)
        skip_exception_checkpoints(trainer)
        callback.on_exception(trainer, None, KeyError())
        save.assert_not_called()
        callback.on_exception(trainer, None, KeyError())
        save.assert_called_once()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
@pytest.mark.filterwarnings("ignore:.*fork")
def test_the_probe_hears_sigterm_of_this_process_alone():
    handler = signal.signal(signal.SIGTERM, lambda *_: None)
    probe = SignalProbe()
    try:
        if not (pid := os.fork()):
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        os.waitpid(pid, 0)
        assert not probe.has_sigterm()
        signal.raise_signal(signal.SIGTERM)
        assert probe.has_sigterm()
    finally:
        probe.close()
        signal.signal(signal.SIGTERM, handler)
    assert signal.set_wakeup_fd(-1) == -1


def test_a_copy_of_a_state_keeps_its_values_and_ties_and_reuses_its_memory():
    weights, history, copy = torch.ones(2, 3).T, [np.zeros(1)], StateCopy(torch.device("cpu"))
    state = {"tied": (weights, weights.detach()), "history": history, "sparse": weights.to_sparse()}
    assert copy.read() is None
    addresses = []
    for value in (2, 3):
        weights.fill_(value)
        copy.renew(state, has_trained=True)
        addresses.append(copy.read(lambda state: state["tied"][0].data_ptr()))
    weights.zero_()
    history[0] += 1
    saved = copy.read()
    assert addresses[0] == addresses[1]
    assert saved["tied"][0] is saved["tied"][1]
    assert saved["tied"][0].equal(torch.full((3, 2), 3.0))
    assert saved["history"] == [0]
    assert saved["sparse"].to_dense().all()
