"""A pool recovers from outages, timeouts and cancellations, and a caller waits for room."""

import asyncio
import os
import pickle
import time
from contextlib import AsyncExitStack
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

import pytest

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, calls, here, remote, run_blocking, spawn, tcp
from byzflow.actors.conformance import doze, echo
from byzflow.actors.round_pool import RoundPool
from byzflow.actors.tcp import ActorServer
from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError, WorkerDied, WorkerGone
from tests.actors.validated_rounds import REMOTE_LOSS, compute_remote_loss, make_net, train_site
from tests.transport.hub_links import wait_until
from tests.virtual_time import run_in_virtual_time

KINDS = ["thread:", pytest.param("process:", marks=pytest.mark.slow)]


async def succeed():
    return 1


async def hang():
    await asyncio.Event().wait()


async def time_out(pool):
    with pytest.raises(WorkerDied, match="no answer within 1 s"):
        await pool.run_subtask(SubTask(hang, timeout=1))


def test_by_default_only_failures_in_a_row_retire_a_worker(caplog):
    async def main():
        async with ActorPool(ActorPoolConfig("thread:")) as pool:
            assert pool.max_restarts == 3
            for _ in range(5):
                for _ in range(3):
                    await time_out(pool)
                assert await pool.run_subtask(SubTask(succeed)) == 1
            assert not caplog.messages
            for _ in range(4):
                await time_out(pool)
            with pytest.raises(WorkerDied, match="replaced too often"):
                await pool.run_subtask(SubTask(succeed))

    run_in_virtual_time(main())
    assert ["'thread-0' is retired" in message for message in caplog.messages] == [True]


def test_workers_that_end_while_idle_are_never_retired():
    async def main():
        async with ActorPool(ActorPoolConfig("thread:", 8)) as pool:
            for _ in range(10):
                for worker in pool.workers.values():
                    await worker.backend.close()  # as the restart of their server does
                assert await pool.run_subtask(SubTask(succeed)) == 1
            assert (
                await pool.run_many(SubTask(succeed, affinity=name, require=True) for name in pool.workers) == [1] * 8
            )

    run_in_virtual_time(main())


def test_a_worker_that_is_always_gone_is_retired():
    class GoneBackend(ThreadBackend):
        async def call(self, *args):
            raise WorkerGone("it has ended")

    async def main():
        async with ActorPool(ActorPoolConfig(GoneBackend)) as pool:
            with pytest.raises(WorkerDied, match="replaced too often"):
                await pool.run_subtask(SubTask(succeed))

    run_in_virtual_time(main())


def test_a_free_worker_does_not_look_at_the_calls_for_another():
    class CountingName(str):
        uses = 0

        def __eq__(self, other):
            CountingName.uses += 1
            return str.__eq__(self, other)

        __hash__ = str.__hash__

    async def main():
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            async with pool.together(["thread-0"], "a test"):
                blocked = SubTask(succeed, affinity=CountingName("thread-0"), require=True)
                waiting = asyncio.gather(*(pool.run_subtask(blocked) for _ in range(100)))
                await pool.run_many([SubTask(succeed)] * 100)
            await waiting

    run_in_virtual_time(main())
    assert CountingName.uses < 2000


def test_a_given_max_restarts_counts_all_replacements():
    async def main():
        async with ActorPool(ActorPoolConfig("thread:"), max_restarts=3) as pool:
            for _ in range(4):
                assert await pool.run_subtask(SubTask(succeed)) == 1
                await time_out(pool)
            with pytest.raises(WorkerDied, match="replaced too often"):
                await pool.run_subtask(SubTask(succeed))

    run_in_virtual_time(main())


@pytest.mark.parametrize("options", [{}, {"max_restarts": 3}])
def test_a_pickled_pool_of_a_server_keeps_its_kind_of_limit(options):
    pool = ActorPool(ActorPoolConfig("thread:"), **options)
    copy = pickle.loads(pickle.dumps(RoundPool(pool, byzflow.parse("mean"))))
    assert copy._pool.max_restarts is pool.max_restarts


class Site:
    """Makes workers that start only while it is up."""

    def __init__(self):
        self.is_up = True
        self.dial_times = []

    def make_backend(self):
        self.dial_times.append(asyncio.get_running_loop().time())
        if not self.is_up:
            raise ActorError("the site is down")
        return ThreadBackend()


@pytest.mark.parametrize("options", [{}, {"max_restarts": 1}])
def test_later_calls_dial_again_with_growing_pauses(options):
    async def main():
        site = Site()
        async with ActorPool(ActorPoolConfig(site.make_backend), **options) as pool:
            site.is_up = False
            await time_out(pool)
            del site.dial_times[:-1]
            for _ in range(7):
                errors = await asyncio.gather(
                    *(pool.run_subtask(SubTask(succeed)) for _ in range(9)), return_exceptions=True
                )
                assert all(isinstance(error, WorkerDied) and "the site is down" in str(error) for error in errors)
            pauses = [later - earlier for earlier, later in pairwise(site.dial_times)]
            assert pauses == pytest.approx([0.25, 0.5, 1, 2, 4, 8, 8], abs=0.05)
            site.is_up = True
            async with pool.together(pool.workers, "a test") as (worker,):
                assert worker.restarts == 1

    run_in_virtual_time(main())


def test_the_time_between_two_calls_counts_as_the_pause():
    async def main():
        site = Site()
        loop = asyncio.get_running_loop()
        async with ActorPool(ActorPoolConfig(site.make_backend)) as pool:
            site.is_up = False
            await time_out(pool)
            for _ in range(7):
                await asyncio.sleep(10)
                start = loop.time()
                with pytest.raises(WorkerDied, match="the site is down"):
                    await pool.run_subtask(SubTask(succeed))
                assert loop.time() - start < 0.1

    run_in_virtual_time(main())


def test_an_unreachable_worker_delays_neither_other_calls_nor_the_shutdown():
    async def main():
        site = Site()
        loop = asyncio.get_running_loop()
        async with ActorPool([ActorPoolConfig(site.make_backend), ActorPoolConfig("thread:")]) as pool:
            site.is_up = False
            await time_out(pool)
            start = loop.time()
            assert await pool.run_many([SubTask(succeed)] * 5) == [1] * 5
        assert loop.time() - start < 0.1
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run_in_virtual_time(main())


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["tcp", pytest.param("ucx", marks=pytest.mark.weekly)])
def test_a_server_keeps_its_validation_pool_over_an_outage(scheme, monkeypatch):
    if scheme == "ucx" and find_spec("ucxx") is None:
        pytest.skip("ucxx is not installed")
    monkeypatch.setattr(tcp, "DIAL_ATTEMPTS", 1)
    fabric = {"trusted_fabric": True} if scheme == "ucx" else {}
    options = {"allow": [compute_remote_loss], "data_folders": [], "ucx": scheme == "ucx", **fabric}
    start = make_net().state_dict()
    models = {site: train_site(start, site) for site in range(5)}

    async def main():
        async with AsyncExitStack() as stack:
            url = (await stack.enter_async_context(ActorServer("tcp://127.0.0.1:0", **options))).url
            async with ActorPool(ActorPoolConfig(url.replace("tcp", scheme), options=fabric)) as pool:
                server = byzflow.RobustServer(server_loss=REMOTE_LOSS, pool=pool)
                await asyncio.to_thread(server.aggregate, models, start=start)
                await stack.aclose()
                with pytest.raises(WorkerDied, match="cannot be reached"):
                    await asyncio.to_thread(server.aggregate, models, start=start)
                async with ActorServer(url, **options):
                    outcome = await asyncio.to_thread(server.aggregate, models, start=start)
                    assert outcome.value.keys() == start.keys()

    asyncio.run(main())


def block_while_file_exists(path):
    Path(path).touch()
    while Path(path).exists():
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("cancellations", [1, 2])
@pytest.mark.parametrize("kind", ["thread:", "process:", "tcp"])
def test_a_cancelled_call_keeps_its_timeout(kind, cancellations, tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "CANCEL_WAIT_S", 0.01 if cancellations == 1 else 600)
    path = tmp_path / "running"

    async def main():
        async with (
            ActorServer("tcp://127.0.0.1:0", allow=[block_while_file_exists, echo], data_folders=[]) as server,
            ActorPool(ActorPoolConfig(server.url if kind == "tcp" else kind)) as pool,
        ):
            await pool.run_subtask(SubTask(echo, (0,)))
            call = asyncio.create_task(pool.run_subtask(SubTask(block_while_file_exists, (str(path),), timeout=1)))
            await wait_until(lambda: path.exists() or call.done())
            for _ in range(cancellations):
                call.cancel()
                await asyncio.sleep(0)
            await asyncio.gather(call, return_exceptions=True)
            assert await pool.run_subtask(SubTask(echo, (1,))) == 1
            assert [worker.restarts for worker in pool.workers.values()] == [1]

    try:
        asyncio.run(asyncio.wait_for(main(), 300))
    finally:
        path.unlink(missing_ok=True)


class Recorder:
    remote_methods = ("add",)

    def __init__(self):
        self.values = []
        self.gate = asyncio.Event()

    def add(self, value):
        doze(0.3 if value == 0 else 0)  # so that the others queue up
        self.values.append(value)
        return len(self.values)

    async def wait(self):
        return await self.gate.wait()

    async def open(self):
        self.gate.set()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["process:", "tcp"])
def test_gathered_calls_wait_for_room_and_keep_their_order(kind):
    async def main():
        async with (
            ActorServer("tcp://127.0.0.1:0", allow=[Recorder], data_folders=[]) as server,
            await spawn(Recorder, backend=server.url if kind == "tcp" else kind) as recorder,
        ):
            gathered = asyncio.gather(*map(recorder.add, range(3000)))
            while not gathered.done():
                assert len(recorder._backend._rpc._pending_answers) <= remote.MAX_OPEN_REQUESTS
                await asyncio.sleep(0.01)
            assert gathered.result() == list(range(1, 3001))

    asyncio.run(main())


@pytest.mark.slow
def test_waiting_coroutines_leave_room_for_the_call_that_wakes_them():
    async def main():
        async with await spawn(Recorder, backend="process:") as recorder:
            assert await asyncio.gather(*(recorder.wait() for _ in range(1100)), recorder.open()) == [True] * 1100 + [
                None
            ]

    asyncio.run(asyncio.wait_for(main(), 300))


def swap_pids(other):
    run_blocking(here().send(other, "pids", os.getpid()))
    return run_blocking(here().receive("pids")).value, os.getpid()


async def send_from_paused_loop():
    run_blocking(here().send(here().name, "pids", 0))


@pytest.mark.parametrize("kind", KINDS)
def test_plain_functions_use_channels_through_run_blocking(kind):
    async def main():
        async with ActorPool(ActorPoolConfig(kind, 2, name="w")) as pool:
            tasks = [SubTask(swap_pids, (f"w-{1 - k}",), affinity=f"w-{k}", require=True) for k in range(2)]
            for _ in range(3):
                first, second = await pool.run_many(tasks)
                assert first == second[::-1]
            with pytest.raises(ActorError, match=r"run_blocking.*use await"):
                await pool.run_subtask(SubTask(send_from_paused_loop))

    asyncio.run(asyncio.wait_for(main(), 300))
