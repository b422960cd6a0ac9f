"""Workers in processes: tensors are shared, and a kill leaves nothing behind."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, spawn
from byzflow.actors.conformance import doze, echo
from byzflow.actors.process import ProcessBackend
from byzflow.errors import ActorError, WorkerDied
from tests.campaigns.faults import list_abandoned_shared_memory
from tests.forked import start_templates

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory file descriptors are Linux's")


def find_memory_mapping(tensor: torch.Tensor) -> str:
    """What the memory of a tensor is a mapping of."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        low, _, high = line.split()[0].partition("-")
        if int(low, 16) <= tensor.data_ptr() < int(high, 16):
            return line.split(maxsplit=5)[5] if len(line.split()) > 5 else ""
    return ""


def read_process_state(pid: int) -> str:
    """The letter that Linux has for what a process does; none once it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def count_open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


async def start_process_worker(**options: Any) -> ProcessBackend:
    worker = ProcessBackend(**options)
    await worker.start("w")
    return worker


async def wait_for_pending_call(worker: ProcessBackend) -> None:
    """Until a call is on its way to the worker."""
    while worker._rpc is None or not worker._rpc._pending_answers:
        await asyncio.sleep(0)


@pytest.mark.slow
def test_tensors_use_shared_memory_and_slots_are_reused() -> None:
    async def main() -> None:
        worker = await start_process_worker()
        x = torch.randn(300_000)
        assert "memfd:byzflow" in await worker.call(find_memory_mapping, (x,))
        for _ in range(20):
            result = await worker.call(echo, (x,))
            assert torch.equal(result, x)
            assert "memfd:byzflow" in find_memory_mapping(result)
            del result
            gc.collect()
            await asyncio.sleep(0.01)
        assert worker._rpc is not None
        assert len(worker._rpc.link._arena.slots) <= 2  # type: ignore[attr-defined]
        results = [
            await worker.call(echo, (x + k,)) for k in range(5)
        ]  # as long as they are held they stay as they are
        assert all(torch.equal(tensor, x + k) for k, tensor in enumerate(results))
        await worker.close()
        assert all(torch.equal(tensor, x + k) for k, tensor in enumerate(results))

    asyncio.run(main())


@pytest.mark.slow
def test_lambdas_closures_and_local_classes_can_be_sent() -> None:
    factor = 3

    class Adder:
        def add_factor(self, x: int) -> int:
            return x + factor

    async def main() -> None:
        worker = await start_process_worker()
        assert await worker.call(lambda x: x * factor, (2,)) == 6
        async with await spawn(Adder, backend=worker) as adder:
            assert await adder.add_factor(1) == 4
        with pytest.raises(TypeError):
            await worker.call(echo, (open,), {"lock": asyncio.Lock().__class__, "f": (x for x in ())})
        assert await worker.call(echo, (1,)) == 1
        assert (await worker.call(lambda: torch.get_num_threads())) == 1
        await worker.close()

    asyncio.run(main())


class OwnError(Exception):
    def __init__(self, a: int, b: int) -> None:
        super().__init__(a, b)


@pytest.mark.smoke
def test_errors_keep_their_own_type() -> None:
    def raise_own_error() -> None:
        raise OwnError(1, 2)

    async def main() -> None:
        worker = await start_process_worker()
        with pytest.raises(Exception, match=r"\(1, 2\)") as caught:
            await worker.call(raise_own_error)
        assert type(caught.value).__name__ == "OwnError"
        await worker.close()

    asyncio.run(main())


@pytest.mark.slow
def test_killing_workers_among_a_hundred_calls_costs_none(tmp_path: Path) -> None:
    async def main() -> None:
        async with ActorPool([ActorPoolConfig("process:", 2)], max_restarts=10) as pool:
            tasks = [SubTask(square_or_die, (k, str(tmp_path)), max_retries=5) for k in range(100)]
            assert await pool.run_many(tasks) == [k * k for k in range(100)]
            assert sum(worker.restarts for worker in pool.workers.values()) == 2

    start_templates()
    before, names = count_open_files(), list_abandoned_shared_memory()
    asyncio.run(asyncio.wait_for(main(), 300))
    gc.collect()
    assert count_open_files() <= before
    assert list_abandoned_shared_memory() <= names


def square_or_die(k: int, folder: str) -> int:
    """Two of the calls kill their worker at their first try."""
    mark = Path(folder, str(k))
    if k in (30, 60) and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return k * k


@pytest.mark.slow
def test_a_killed_worker_raises_worker_died() -> None:
    async def main() -> None:
        worker = await start_process_worker()
        running = asyncio.create_task(worker.call(doze, (3600.0,)))
        await wait_for_pending_call(worker)
        assert worker.pid is not None
        os.kill(worker.pid, signal.SIGKILL)
        with pytest.raises(WorkerDied, match=rf"worker 'w' \(pid {worker.pid}\) is gone"):
            await running
        await worker.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_worker_that_never_answers_is_ended() -> None:
    async def main() -> None:
        worker = await start_process_worker()
        running = asyncio.create_task(worker.call(doze, (3600.0,)))
        await wait_for_pending_call(worker)
        await worker.close()
        with pytest.raises(WorkerDied):
            await running

    asyncio.run(main())


@pytest.mark.slow
def test_workers_end_with_their_owner() -> None:
    code = """
import asyncio
from byzflow.actors.process import ProcessBackend
async def main():
    worker = ProcessBackend()
    await worker.start("w")
    await worker.call(abs, (1,))
    print(worker.pid, flush=True)
    await asyncio.sleep(60)
asyncio.run(main())
"""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, env=environment) as owner:
        assert owner.stdout is not None
        pid = int(owner.stdout.readline())
        owner.kill()
    deadline = time.monotonic() + 300
    while read_process_state(pid) not in ("", "Z"):  # Z: ended, and its adopter has not looked yet
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_wrong_options_are_refused() -> None:
    with pytest.raises(ActorError, match="threads >= 1, got 0"):
        ProcessBackend(threads=0)
    with pytest.raises(ActorError, match="option threads"):
        ProcessBackend.from_url("process:7")
