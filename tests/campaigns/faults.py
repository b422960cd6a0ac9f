"""Inject faults of workers and connections repeatedly, and check for failed calls and leaked resources.

python -m tests.campaigns.faults --repeats 100
"""

import argparse
import asyncio
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
from byzflow.actors.conformance import NAMED, doze, echo
from byzflow.actors.process import ProcessBackend
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import WorkerDied
from byzflow.graph import CallableOp, ComputationGraph, GraphNode, NodeScheduler
from tests.campaigns.proxy import FaultInjectingProxy
from tests.forked import list_children, list_forks, start_templates
from tests.ports import free_port

ALLOWLIST = tuple(NAMED.values())
MAX_RESTARTS = 10**6  # restarts: the campaign kills one worker after the other
FAULT_TIMEOUT_S = 600.0  # only for hangs
FaultTrial = Callable[[Random], Awaitable[None]]


async def check_echo_calls(pool: ActorPool, count: int, **options: Any) -> None:
    """So many calls, each with its own answer."""
    tasks = [SubTask(echo, (k,), **options) for k in range(count)]
    assert await pool.run_many(tasks) == list(range(count))


async def check_calls_during_fault(pool: ActorPool, random: Random, fault: Callable[[], Awaitable[None]]) -> None:
    """A hundred calls, among which the fault happens; all are answered, and so are those after them."""
    async with asyncio.TaskGroup() as group:
        running = group.create_task(pool.run_many([SubTask(doze, (0.002,), max_retries=20) for _ in range(100)]))
        await asyncio.sleep(random.uniform(0, 0.08))
        await fault()
    assert running.result() == [0.002] * 100
    await check_echo_calls(pool, 20, max_retries=1)  # a call that was under way when a worker died costs one


@asynccontextmanager
async def prepare_busy_worker_kill() -> AsyncIterator[FaultTrial]:
    """kill -9 of one of two worker processes in the middle of a hundred calls."""
    async with ActorPool([ActorPoolConfig("process:", 2)], max_restarts=MAX_RESTARTS) as pool:

        async def inject_fault_and_check(random: Random) -> None:
            async def kill_random_worker() -> None:
                alive = [
                    worker.backend for worker in pool.workers.values() if isinstance(worker.backend, ProcessBackend)
                ]
                pid = random.choice(alive).pid
                assert pid is not None
                os.kill(pid, signal.SIGKILL)

            await check_calls_during_fault(pool, random, kill_random_worker)

        yield inject_fault_and_check


@asynccontextmanager
async def prepare_idle_worker_kill() -> AsyncIterator[FaultTrial]:
    """kill -9 of a worker process that has nothing to do: no later call may hear of it."""
    async with ActorPool([ActorPoolConfig("process:", 2)], max_restarts=MAX_RESTARTS) as pool:

        async def inject_fault_and_check(random: Random) -> None:
            worker = random.choice(list(pool.workers.values())).backend
            assert isinstance(worker, ProcessBackend)
            assert worker.pid is not None
            assert worker._running is not None
            os.kill(worker.pid, signal.SIGKILL)
            await asyncio.wait([worker._running])  # its end has been noticed
            await check_echo_calls(pool, 20)

        yield inject_fault_and_check


@asynccontextmanager
async def prepare_worker_hang() -> AsyncIterator[FaultTrial]:
    """A call that does not come back ends its worker after its timeout; the others go on."""
    async with ActorPool([ActorPoolConfig("process:", 2)], max_restarts=MAX_RESTARTS) as pool:

        async def inject_fault_and_check(random: Random) -> None:
            silent = SubTask(doze, (3600.0,), timeout=random.uniform(0.02, 0.2))
            hung = asyncio.create_task(pool.run_subtask(silent))
            await check_echo_calls(pool, 20)
            outcome = (await asyncio.gather(hung, return_exceptions=True))[0]
            assert isinstance(outcome, WorkerDied), outcome
            assert "no answer within" in str(outcome)
            await check_echo_calls(pool, 20)

        yield inject_fault_and_check


@asynccontextmanager
async def prepare_server_kill() -> AsyncIterator[FaultTrial]:
    """kill -9 of a server's process in the middle of a hundred calls; another comes up at its address."""
    port = free_port()
    server = await _start_server_process(port)
    pool = ActorPool([ActorPoolConfig(f"tcp://127.0.0.1:{port}", 2)], max_restarts=MAX_RESTARTS)
    await pool.start()

    async def inject_fault_and_check(random: Random) -> None:
        async def kill_and_restart_server() -> None:
            nonlocal server
            server.kill()
            await server.communicate()  # this closes its pipe too
            server = await _start_server_process(port)

        await check_calls_during_fault(pool, random, kill_and_restart_server)

    try:
        yield inject_fault_and_check
    finally:
        await pool.shutdown()
        server.kill()
        await server.communicate()  # this closes its pipe too


async def _start_server_process(port: int) -> asyncio.subprocess.Process:
    code = f"import asyncio; from tests.campaigns.faults import run_actor_server; asyncio.run(run_actor_server({port}))"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, stdout=asyncio.subprocess.PIPE, env=environment
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"ready\n"
    return process


async def run_actor_server(port: int) -> None:
    """Be the server that is killed."""
    async with ActorServer(f"tcp://127.0.0.1:{port}", allow=ALLOWLIST):
        print("ready", flush=True)
        await asyncio.sleep(3600)


@asynccontextmanager
async def prepare_server_restart() -> AsyncIterator[FaultTrial]:
    """A server ends in good order, and another begins at its address, while calls go on."""
    server = await ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST).__aenter__()
    pool = ActorPool([ActorPoolConfig(server.url, 2)], max_restarts=MAX_RESTARTS)
    await pool.start()

    async def inject_fault_and_check(random: Random) -> None:
        async def restart_server() -> None:
            nonlocal server
            await server.__aexit__(None, None, None)
            await asyncio.sleep(random.uniform(0, 0.3))
            server = await ActorServer(server.url, allow=ALLOWLIST).__aenter__()

        await check_calls_during_fault(pool, random, restart_server)

    try:
        yield inject_fault_and_check
    finally:
        await pool.shutdown()
        await server.__aexit__(None, None, None)


@asynccontextmanager
async def prepare_connection_cut() -> AsyncIterator[FaultTrial]:
    """The connections break within a frame, in whichever direction; the calls are made again."""
    async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST) as server, FaultInjectingProxy(server.port) as proxy:
        config = ActorPoolConfig(lambda: TcpBackend("127.0.0.1", proxy.port), 2)
        async with ActorPool([config], max_restarts=MAX_RESTARTS) as pool:

            async def inject_fault_and_check(random: Random) -> None:
                before, proxy.cut = proxy.cuts, random.randint(1, 1_000_000)
                sent = [torch.full((random.randint(1, 20_000),), float(k)) for k in range(20)]
                received = await pool.run_many([SubTask(echo, (x,), max_retries=10) for x in sent])
                assert all(torch.equal(original, copy) for original, copy in zip(sent, received, strict=True))
                if proxy.cuts == before:  # it was too far away to be reached
                    proxy.cut = None
                await check_echo_calls(pool, 5, max_retries=1)
                assert len(server.refused) <= 1001

            yield inject_fault_and_check


@asynccontextmanager
async def prepare_run_cancellation() -> AsyncIterator[FaultTrial]:
    """A graph over threads, a process and a server is cancelled anywhere: no task, call or message of it is left."""

    async def wait_forever() -> None:
        await asyncio.sleep(3600)

    async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST) as server:
        configs = [ActorPoolConfig("thread:"), ActorPoolConfig("process:"), ActorPoolConfig(server.url)]
        async with ActorPool(configs) as pool:
            await check_echo_calls(pool, 30)
            workers = {name: worker.backend for name, worker in pool.workers.items()}

            async def run_many_subtasks() -> None:
                await pool.run_many([SubTask(doze, (0.004,)) for _ in range(200)])

            graph = ComputationGraph(
                [GraphNode("many", CallableOp(run_many_subtasks)), GraphNode("waits", CallableOp(wait_forever))],
                outputs=["many", "waits"],
            )

            async def inject_fault_and_check(random: Random) -> None:
                before = asyncio.all_tasks()
                run = asyncio.create_task(NodeScheduler(graph, pool=pool).run())
                await asyncio.sleep(random.uniform(0, 0.1))
                run.cancel()
                outcome = (await asyncio.gather(run, return_exceptions=True))[0]
                assert isinstance(outcome, asyncio.CancelledError), outcome
                assert not (left := asyncio.all_tasks() - before - {run}), left
                assert len(pool._queue._idle) == pool.size
                assert not pool._queue._waiting
                await check_echo_calls(pool, 9)
                assert workers == {name: worker.backend for name, worker in pool.workers.items()}

            yield inject_fault_and_check


FAULTS: dict[str, Callable[[], AbstractAsyncContextManager[FaultTrial]]] = {
    "a_process_is_killed": prepare_busy_worker_kill,
    "an_idle_process_is_killed": prepare_idle_worker_kill,
    "a_worker_never_answers": prepare_worker_hang,
    "a_server_is_killed": prepare_server_kill,
    "a_server_restarts": prepare_server_restart,
    "a_connection_is_cut": prepare_connection_cut,
    "a_run_is_cancelled": prepare_run_cancellation,
}


@dataclass
class FaultRecord:
    """How one fault's repeats went."""

    seconds: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    left: list[str] = field(default_factory=list)  # what was not there before


def count_held_resources() -> dict[str, int]:
    """What this process holds that a fault might leave behind."""
    free_port()  # the first call opens a socket that stays
    gc.collect()
    children = list_forks() | list_children(os.getpid())
    segments = sum("memfd:byzflow" in line for line in Path("/proc/self/maps").read_text().splitlines())
    return {
        "open files": len(os.listdir("/proc/self/fd")),
        "threads": threading.active_count(),
        "children": len(children),
        "shared segments": segments,
        "abandoned names in /dev/shm": len(list_abandoned_shared_memory()),
    }


def list_abandoned_shared_memory() -> set[str]:
    """Names in /dev/shm that no living process has open or mapped: others' tests may have some of their own there."""
    names = {f"/dev/shm/{name}" for name in os.listdir("/dev/shm")}
    for process in Path("/proc").glob("[0-9]*"):
        if not names:
            break
        with suppress(OSError):  # it ended meanwhile
            names -= {line.split(maxsplit=5)[-1] for line in (process / "maps").read_text().splitlines()}
            names -= {os.readlink(descriptor) for descriptor in (process / "fd").iterdir()}
    return names


def repeat_fault(
    name: str, repeats: int, seed: int = 0, on_progress: Callable[[], object] = lambda: None
) -> FaultRecord:
    """One fault, so many times."""
    record = FaultRecord()
    start_templates()
    before = count_held_resources()
    asyncio.run(_record_trials(record, name, repeats, seed, on_progress))
    deadline = time.monotonic() + 5  # what was told to end needs a moment
    while (after := count_held_resources()) != before and time.monotonic() < deadline:
        time.sleep(0.05)
    record.left += [
        f"{after[resource] - count:+d} {resource}" for resource, count in before.items() if after[resource] > count
    ]
    return record


async def _record_trials(
    record: FaultRecord, name: str, repeats: int, seed: int, on_progress: Callable[[], object]
) -> None:
    async with FAULTS[name]() as inject_fault_and_check:
        for k in range(repeats):
            began = time.perf_counter()
            try:
                async with asyncio.timeout(FAULT_TIMEOUT_S):
                    await inject_fault_and_check(Random(seed * 1_000_003 + k))
            except Exception as error:
                record.failures.append(f"repeat {k}: {type(error).__name__}: {error}")
            record.seconds.append(time.perf_counter() - began)
            on_progress()
    if len(tasks := asyncio.all_tasks()) > 1:
        record.left.append(f"{len(tasks) - 1} tasks")


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if anything failed, or was left behind."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.faults", description="Faults, again and again.")
    parser.add_argument("--repeats", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", choices=sorted(FAULTS), nargs="*", default=list(FAULTS))
    options = parser.parse_args(arguments)
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress, TimeElapsedColumn
    from rich.table import Table

    result = Table("fault", "repeats", "failed", "left behind", "median s", "worst s")
    problems: list[str] = []
    with Progress(*Progress.get_default_columns(), MofNCompleteColumn(), TimeElapsedColumn()) as progress:
        for name in options.only:
            task = progress.add_task(name, total=options.repeats)
            record = repeat_fault(name, options.repeats, options.seed, lambda task=task: progress.advance(task))
            seconds = sorted(record.seconds) or [0.0]
            cells = (len(record.seconds), len(record.failures), ", ".join(record.left) or "nothing")
            times = (f"{seconds[len(seconds) // 2]:.2f}", f"{seconds[-1]:.2f}")
            result.add_row(name, *map(str, cells), *times)
            problems += [f"{name}: {problem}" for problem in (*record.failures, *record.left)]
    console = Console()
    console.print(result)
    for problem in problems[:40]:
        console.print(problem, highlight=False, markup=False)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
