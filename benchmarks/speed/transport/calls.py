"""Empty calls on one process worker: byzflow's pool and scheduler beside ByzPy and concurrent.futures.

    python -m benchmarks.speed.transport.calls --rounds 5

Each task is awaited before the next one. A graph's steps are independent, and its time includes building it.
concurrent.futures has no graphs, so all steps are submitted at once. The libraries take turns in each round.
The table has the medians of wall time and, in brackets, of the CPU time of both processes, in µs per call.
"""

import argparse
import asyncio
import gc
import multiprocessing
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

from benchmarks.speed.transport.echo import cpu_seconds
from tests.operators import peers

TASKS = 500  # in one turn


class Library(NamedTuple):
    run_task: Callable[[Any], Awaitable[Any]]
    run_graph: Callable[[int], Awaitable[Any]]


def do_nothing() -> None:
    """As a function of the script, this is sent with its code. Only ByzPy keeps that pickle for later calls."""


@asynccontextmanager
async def start_byzflow() -> AsyncIterator[Library]:
    from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
    from byzflow.graph import CallableOp, GraphBuilder, NodeScheduler

    async def run_graph(steps: int) -> Any:
        builder = GraphBuilder()
        nodes = [builder.node(CallableOp(do_nothing, on_pool=True)) for _ in range(steps)]
        return await NodeScheduler(builder.build(*nodes), pool=pool).run()

    async with ActorPool(ActorPoolConfig("process:")) as pool:
        yield Library(lambda fn: pool.run_subtask(SubTask(fn)), run_graph)


@asynccontextmanager
async def start_byzpy() -> AsyncIterator[Library]:
    sys.path.append(str(peers.FOLDER))  # its worker imports it too
    from byzpy.engine.graph.graph import ComputationGraph, GraphNode
    from byzpy.engine.graph.operator import Operator
    from byzpy.engine.graph.pool import ActorPool, ActorPoolConfig
    from byzpy.engine.graph.scheduler import NodeScheduler
    from byzpy.engine.graph.subtask import SubTask

    class Step(Operator):  # its RemoteCallableOp does not use a pool of one worker
        async def run(self, inputs: Any, *, context: Any, pool: Any) -> Any:
            return await pool.run_subtask(SubTask(do_nothing))

    async def run_graph(steps: int) -> Any:
        nodes = [GraphNode(str(k), Step(), {}) for k in range(steps)]
        return await NodeScheduler(ComputationGraph(nodes, outputs=[node.name for node in nodes]), pool=pool).run({})

    pool = ActorPool([ActorPoolConfig("process")])
    await pool.start()
    try:
        yield Library(lambda fn: pool.run_subtask(SubTask(fn)), run_graph)
    finally:
        await pool.shutdown()


@asynccontextmanager
async def start_futures() -> AsyncIterator[Library]:
    async def run_task(fn: Any) -> Any:
        return executor.submit(fn).result()

    async def run_graph(steps: int) -> Any:
        return [future.result() for future in [executor.submit(do_nothing) for _ in range(steps)]]

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        yield Library(run_task, run_graph)


async def run_tasks(fn: Any, library: Library, count: int) -> None:
    for _ in range(count):
        await library.run_task(fn)


async def run_graph(library: Library, count: int) -> None:
    assert len(await library.run_graph(count)) == count


CASES = {
    "imported function": (partial(run_tasks, os.getpid), TASKS),
    "script's function": (partial(run_tasks, do_nothing), TASKS),
    "1,000 steps": (run_graph, 1000),
    "10,000 steps": (run_graph, 10_000),
}
STARTERS = {"byzflow": start_byzflow, "ByzPy": start_byzpy, "`concurrent.futures`": start_futures}


async def measure(rounds: int) -> dict[tuple[str, str], list[tuple[float, float]]]:
    """Return the wall and CPU seconds per call of each turn, by case and library."""
    samples = defaultdict(list)
    async with AsyncExitStack() as stack:
        libraries = {name: await stack.enter_async_context(start()) for name, start in STARTERS.items()}
        pids = {name: (await library.run_task(os.getpid),) for name, library in libraries.items()}
        gc.freeze()  # or the library whose turn it is pays for a collection that scans all imported modules
        stack.callback(gc.unfreeze)
        for _ in range(rounds):
            for case, (run, count) in CASES.items():
                for name, library in libraries.items():
                    await run(library, 20)
                    cpu, start = cpu_seconds(pids[name]), time.perf_counter()
                    await run(library, count)
                    wall = time.perf_counter() - start
                    samples[case, name].append((wall / count, (cpu_seconds(pids[name]) - cpu) / count))
    return samples


def format_table(samples: dict[tuple[str, str], list[tuple[float, float]]]) -> str:
    lines = [f"| µs per call (CPU) | {' | '.join(STARTERS)} | byzflow/ByzPy |", "|---|" + "---:|" * 4]
    for case in CASES:
        medians = [tuple(map(statistics.median, zip(*samples[case, name], strict=True))) for name in STARTERS]
        cells = [f"{1e6 * wall:.0f} ({1e6 * cpu:.0f})" for wall, cpu in medians]
        (wall, cpu), (other_wall, other_cpu), _ = medians
        lines.append(f"| {case} | {' | '.join(cells)} | {wall / other_wall:.2f} ({cpu / other_cpu:.2f}) |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="turns of each library")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("--rounds must be at least 1")
    if missing := peers.describe_missing_libraries():
        parser.error(missing)
    print(format_table(asyncio.run(measure(rounds))))


if __name__ == "__main__":
    main()
