"""A checkpoint's lock keeps out a second run, and never its own successor."""

import asyncio
import errno
import os
import threading
from contextlib import ExitStack

import pytest
import torch

from byzflow import Federation, LearnerNode
from byzflow.checkpoints.lock import RunLock
from byzflow.errors import FederationError
from byzflow.federation import Checkpoint

DATA = torch.randn(8, 2, generator=torch.Generator().manual_seed(0)), torch.arange(8) % 2


def make_federation(folder):
    node = LearnerNode(torch.nn.Linear(2, 2), DATA)
    return Federation([node], "star", "mean", checkpoint=Checkpoint(folder, resume=True))


def test_a_round_holds_the_lock_only_while_it_runs(tmp_path):
    is_locked_in_step = []

    def is_locked():
        try:
            with RunLock(Checkpoint(tmp_path).file, print):
                return False
        except FederationError:
            return True

    async def run_cells():
        first, second = make_federation(tmp_path), make_federation(tmp_path)
        first[0].learner.module.register_forward_hook(lambda *_: is_locked_in_step.append(is_locked()))
        await first.start()
        for _ in range(2):
            assert not is_locked()
            await first.round()
        async with second:
            await second.round()
            assert is_locked()
        with pytest.raises(FederationError, match="taken over"):
            await first.round()
        assert not is_locked()
        await first.stop()
        return len(second.history)

    assert asyncio.run(run_cells()) == 3
    assert is_locked_in_step == [True, True]


def test_the_lock_stays_held_until_the_last_of_overlapping_calls_ends(tmp_path):
    lock, other = RunLock(tmp_path / "run", print), RunLock(tmp_path / "run", print)
    with ExitStack() as second_call:
        with lock:
            second_call.enter_context(lock)
        with pytest.raises(FederationError, match="in use"):
            other.acquire()
    with other:
        pass


def test_a_round_that_is_cancelled_while_it_saves_does_not_lock_out_its_run(tmp_path, monkeypatch):
    async def interrupt_cell():
        federation, loop = make_federation(tmp_path), asyncio.get_running_loop()
        await federation.round()
        folder, is_cancelled, is_written = federation._saver.folder, threading.Event(), asyncio.Event()

        def cancel_and_save(*arguments, save=folder.save):
            loop.call_soon_threadsafe(cell.cancel)
            is_cancelled.wait()
            save(*arguments)
            loop.call_soon_threadsafe(is_written.set)

        with monkeypatch.context() as patch:
            patch.setattr(folder, "save", cancel_and_save)
            cell = asyncio.create_task(federation.round())
            while not cell.cancelling() and not cell.done():
                await asyncio.sleep(0)
            await asyncio.sleep(0)  # the cell handles it
            is_cancelled.set()
            await is_written.wait()
        with pytest.raises(asyncio.CancelledError):
            await cell
        await federation.round()
        await federation.stop()
        return len(federation.history)

    assert asyncio.run(interrupt_cell()) == 3


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_a_file_system_without_locks_gives_one_warning(tmp_path, monkeypatch, code):
    def refuse_lock(*arguments):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(pytest.importorskip("fcntl"), "flock", refuse_lock)
    warnings = []
    killed, lock = RunLock(tmp_path / "run", print), RunLock(tmp_path / "run", warnings.append)
    killed.acquire()
    for _ in range(2):
        with lock:
            pass
    (warning,) = warnings
    assert "has no locks" in warning


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_keep_the_lock_of_a_killed_run(tmp_path):
    """The child, such as a loader's worker, lives until the test closes a pipe."""
    (started, tell_started), (released, release) = os.pipe(), os.pipe()
    run = os.fork()
    if not run:
        try:
            lock = RunLock(tmp_path / "run", print)
            lock.acquire()
            if not os.fork():
                os.close(release)
                os.write(tell_started, b"1")
                os.read(released, 1)
        finally:
            os._exit(0)
    try:
        os.close(tell_started)
        assert os.read(started, 1) == b"1"
        os.waitpid(run, 0)
        with RunLock(tmp_path / "run", print):
            pass
    finally:
        for end in (started, released, release):
            os.close(end)
