"""A graph's step and a DDP step."""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

from benchmarks.speed.overhead.timing import Row, Size
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.graph import CallableOp, ComputationGraph, GraphNode, NodeScheduler


def do_nothing(before: None = None) -> None:
    """An empty step."""


async def time_runs(run: Callable[[], Awaitable[object]], rounds: int) -> list[float]:
    seconds = []
    for _ in range(rounds):
        start = time.process_time()
        await run()
        seconds.append(time.process_time() - start)
    return seconds


def time_graph(size: Size, is_chain: bool, on_pool: bool = False) -> list[float]:
    """Return the seconds of each run of a graph with an empty step for each client."""
    step = CallableOp(do_nothing, on_pool=on_pool)
    nodes = [GraphNode(str(k), step, {"before": str(k - 1)} if k and is_chain else {}) for k in range(size.clients)]
    graph = ComputationGraph(nodes, outputs=nodes[-1:] if is_chain else nodes)

    async def run_graphs() -> list[float]:
        async with ActorPool(ActorPoolConfig("thread:", count=2)) as pool:
            return await time_runs(NodeScheduler(graph, pool=pool).run, size.rounds)

    return asyncio.run(run_graphs())


def time_executor(size: Size, is_chain: bool) -> list[float]:
    async def run_calls() -> None:
        submit = partial(asyncio.get_running_loop().run_in_executor, None, do_nothing)
        if is_chain:
            for _ in range(size.clients):
                await submit()
        else:
            await asyncio.gather(*(submit() for _ in range(size.clients)))

    return asyncio.run(time_runs(run_calls, size.rounds))


def time_ranks(size: Size, is_robust: bool = True) -> list[float]:
    """Return the seconds of each step of a Trainer, as the mean of its ranks."""
    arguments = map(str, (size.clients, size.rounds, size.numbers, int(is_robust)))
    command = [sys.executable, "-m", "benchmarks.speed.overhead.ranks", *arguments]
    seconds: list[float] = json.loads(subprocess.check_output(command))
    return seconds


def _make_graph_row(name: str, is_chain: bool, on_pool: bool = False) -> Row:
    job = partial(time_graph, is_chain=is_chain, on_pool=on_pool)
    baseline = partial(time_executor, is_chain=is_chain)
    return Row(name, job, "`run_in_executor`", baseline, Size(600, 8, 0), Size(100, 4, 0), 3, ("clients", "rounds"))


ROWS = (
    _make_graph_row("empty graph steps, in a chain", is_chain=True),
    _make_graph_row("empty graph steps, side by side", is_chain=False),
    _make_graph_row("empty graph steps, on a pool of two threads", is_chain=False, on_pool=True),
    Row(
        "`RobustDDP`, a step",
        time_ranks,
        "DDP",
        partial(time_ranks, is_robust=False),
        Size(3, 200, 1_500),
        Size(3, 4, 1_500),
        1.5,
        axes=(),  # its ranks are other processes, whose memory this one cannot measure
    ),
)
