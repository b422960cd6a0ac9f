"""Start, cancellation and shutdown of a pool in any order, and ambiguous configurations."""

import asyncio
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, calls
from byzflow.actors.conformance import doze, echo
from byzflow.actors.host import Route
from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError, WorkerDied
from tests.transport.hub_links import wait_until


class SlowStartBackend(ThreadBackend):
    """Its second worker does not start while `is_blocked`. It counts the live workers."""

    live_count = 0
    is_blocked = False

    async def start(self, name: str, route: Route | None = None) -> None:
        while name.endswith("1") and SlowStartBackend.is_blocked:
            await asyncio.sleep(0.01)
        await super().start(name, route)
        SlowStartBackend.live_count += 1

    async def close(self) -> None:
        if self._host is not None:
            SlowStartBackend.live_count -= 1
        await super().close()


@pytest.fixture(autouse=True)
def _worker_leak_check() -> Any:
    SlowStartBackend.live_count, SlowStartBackend.is_blocked = 0, True
    yield
    assert SlowStartBackend.live_count == 0


def test_shutting_down_while_the_pool_starts_leaves_no_worker() -> None:
    async def main() -> None:
        pool = ActorPool(ActorPoolConfig(SlowStartBackend, 2))
        calls = [asyncio.create_task(pool.run_subtask(SubTask(echo, (k,)))) for k in range(3)]
        await wait_until(lambda: SlowStartBackend.live_count == 1)
        await pool.shutdown()
        assert SlowStartBackend.live_count == 0
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [WorkerDied] * 3
        with pytest.raises(ActorError, match="pool was shut down"):
            await pool.start()

    asyncio.run(asyncio.wait_for(main(), 300))


def test_a_start_that_is_cancelled_leaves_no_worker_and_may_be_made_again() -> None:
    async def main() -> None:
        pool = ActorPool(ActorPoolConfig(SlowStartBackend, 2))
        first = asyncio.create_task(pool.run_subtask(SubTask(echo, (1,))))
        await wait_until(lambda: SlowStartBackend.live_count == 1)
        second = asyncio.create_task(pool.run_subtask(SubTask(echo, (2,))))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        assert first.cancelled()
        SlowStartBackend.is_blocked = False
        assert await second == 2  # who waited for the start as well begins anew
        assert SlowStartBackend.live_count == 2
        await pool.shutdown()
        SlowStartBackend.is_blocked = True
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), ActorPool(ActorPoolConfig(SlowStartBackend, 2)):
                pass
        assert SlowStartBackend.live_count == 0

    asyncio.run(asyncio.wait_for(main(), 300))


def test_a_call_that_gets_its_worker_during_shutdown_raises() -> None:
    async def main() -> None:
        pool = ActorPool(ActorPoolConfig("thread:"))
        await pool.start()
        begun = threading.Event()
        end = threading.Event()

        async def call_then_shut_down() -> None:
            await pool.run_subtask(SubTask(lambda: begun.set() or end.wait()))
            await pool.shutdown()

        first = asyncio.create_task(call_then_shut_down())
        await wait_until(begun.is_set)
        asyncio.get_running_loop().call_soon(end.set)  # once the next call waits
        with pytest.raises(WorkerDied, match=r"no worker.*echo.*shut down"):
            await pool.run_subtask(SubTask(echo, (1,)))
        await first

    asyncio.run(asyncio.wait_for(main(), 300))


def test_a_shutdown_that_is_cancelled_still_ends_the_workers() -> None:
    is_closing = asyncio.Event()
    may_close = asyncio.Event()

    class SlowCloseBackend(SlowStartBackend):
        async def close(self) -> None:
            is_closing.set()
            await may_close.wait()
            await super().close()

    async def main() -> None:
        SlowStartBackend.is_blocked = False
        pool = ActorPool(ActorPoolConfig(SlowCloseBackend, 2))
        await pool.start()
        ending = asyncio.create_task(pool.shutdown())
        await is_closing.wait()
        ending.cancel()
        asyncio.get_running_loop().call_soon(may_close.set)
        await asyncio.wait([ending])
        await pool.shutdown()  # waits for the same end
        assert SlowStartBackend.live_count == 0

    asyncio.run(asyncio.wait_for(main(), 300))


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("moment", range(12))
def test_calls_that_are_cancelled_at_any_moment_leave_their_worker_to_others(moment: int) -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            calls = [asyncio.create_task(pool.run_subtask(SubTask(doze, (0.01,)))) for _ in range(4)]
            for _ in range(moment):
                await asyncio.sleep(0 if moment < 8 else 0.002)
            for call in calls[::2]:
                call.cancel()
            await asyncio.wait(calls)
            assert all(call.cancelled() or call.result() == 0.01 for call in calls)
            assert await pool.run_many([SubTask(echo, (k,)) for k in range(8)]) == list(range(8))

    asyncio.run(asyncio.wait_for(main(), 300))


def test_ambiguous_configurations_are_refused() -> None:
    with pytest.raises(ActorError, match=r"capabilities .* got 'gpu'; write \['gpu'\]"):
        ActorPoolConfig("thread:", capabilities="gpu")
    with pytest.raises(ActorError, match=r"ThreadBackend.*2 workers"):
        ActorPoolConfig(ThreadBackend(), 2)


def test_sixty_four_workers_work_at_once() -> None:
    all_at_work = threading.Barrier(64, timeout=300)

    async def main() -> None:
        async with ActorPool(ActorPoolConfig("thread:", 64)) as pool:
            await pool.run_many([SubTask(all_at_work.wait) for _ in range(128)])

    asyncio.run(main())


def block_until_file_exists(started: str, end: str) -> None:
    """Be busy until there is a file. This is a plain function, which hears no cancellation."""
    Path(started).touch()
    while not Path(end).exists():
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["thread:", "process:"])
def test_a_cancelled_call_does_not_wait_for_ever_for_a_busy_worker(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "CANCEL_WAIT_S", 0.1)
    started, end = tmp_path / "started", tmp_path / "end"

    async def main() -> None:
        async with ActorPool(ActorPoolConfig(kind, 2)) as pool:
            call = asyncio.create_task(pool.run_subtask(SubTask(block_until_file_exists, (str(started), str(end)))))
            while not started.exists():
                await asyncio.sleep(0.01)
            call.cancel()
            await asyncio.wait([call])
            assert call.cancelled()
            assert await pool.run_many([SubTask(echo, (k,)) for k in range(4)]) == [*range(4)]  # on the other worker
            pinned_task = SubTask(echo, (1,), affinity=f"{kind[:-1]}-0", require=True)
            waiting = asyncio.create_task(pool.run_subtask(pinned_task))
            await asyncio.sleep(0.05)
            assert not waiting.done()
            end.touch()
            assert await waiting == 1
            assert [worker.restarts for worker in pool.workers.values()] == [0, 0]

    asyncio.run(asyncio.wait_for(main(), 300))


@pytest.mark.slow
def test_a_pool_ends_while_a_cancelled_call_still_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "CANCEL_WAIT_S", 0.1)
    started = tmp_path / "started"

    async def main() -> None:
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            call = asyncio.create_task(
                pool.run_subtask(SubTask(block_until_file_exists, (str(started), str(tmp_path / "never"))))
            )
            while not started.exists():
                await asyncio.sleep(0.01)
            call.cancel()
            await asyncio.wait([call])

    asyncio.run(asyncio.wait_for(main(), 300))


@pytest.mark.parametrize("kind", ["thread:", pytest.param("process:", marks=pytest.mark.slow)])
def test_the_wait_for_cancelled_calls_is_logged_once(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(calls, "SILENT_WAIT_S", 0.0)
    starts = [tmp_path / "first", tmp_path / "second"]
    end = tmp_path / "end"

    async def main() -> None:
        async with ActorPool(ActorPoolConfig(kind, 2)) as pool:
            work = asyncio.create_task(
                pool.run_many(SubTask(block_until_file_exists, (str(start), str(end))) for start in starts)
            )
            while not all(start.exists() for start in starts):
                await asyncio.sleep(0.01)
            work.cancel()
            while not caplog.text and not work.done():
                await asyncio.sleep(0.01)
            end.touch()
            await asyncio.wait([work])

    asyncio.run(asyncio.wait_for(main(), 300))
    assert caplog.text.count("cancelled call") == 1
