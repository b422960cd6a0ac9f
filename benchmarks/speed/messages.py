"""`python -m benchmarks.speed.messages`: what federations cost that compute nothing.

virtual nodes   10 000 made, in a process of its own: seconds, and growth of its resident memory
rounds          messages/s of 100 nodes that send a constant vector, in rounds of a federation under the mean
network         the same messages without rounds or rules: sent, checked at both ends, taken
--dtype         in place of these: a star of 11 nodes under the default aggregator, for each dtype and for bits = 16
"""

import asyncio
import ctypes
import gc
import json
import resource
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import click
import torch
from torch import Tensor

from byzflow.actors.mailbox import Message
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import HonestNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.runtime.members import VirtualNode
from byzflow.peers.network.local import LocalNetwork, NodeMailbox
from byzflow.peers.network.protocol import Contract
from byzflow.topology.topology import Topology, topology

N, VIRTUAL = 100, 10_000
SHAPES = ("star", "ring", "mesh")
SIZES = (10, 10_000)
STAR_NODES, STAR_F, STAR_D = 11, 2, 2_000_000
PRECISIONS = {
    "float32": (torch.float32, None),
    "bits=16": (torch.float32, 16),
    "bfloat16": (torch.bfloat16, None),
    "float16": (torch.float16, None),
}
REPEATS = 5
SHORT = 0.5  # seconds that a repeat takes at least


class Constant(HonestNode):
    """Sends the same vector in each round, and learns nothing."""

    def __init__(self, d: int) -> None:
        self.x = torch.zeros(d)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        return self.x, self.x

    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        return self.x

    def honest_gradient_for_next_batch(self) -> Tensor:
        return self.x

    def half_step(self) -> Tensor:
        return self.x

    def apply_server_gradient(self, gradient: Tensor) -> None:
        pass

    def adopt(self, model: Tensor) -> None:
        pass


def virtual() -> dict[str, float]:
    """In this process: make them."""
    before = resident()
    began = time.perf_counter()
    nodes = [VirtualNode(Constant, f"client_{k}", "train", args=(10,)) for k in range(VIRTUAL)]
    seconds = time.perf_counter() - began
    return {"nodes": len(nodes), "seconds": seconds, "mebibytes": (resident() - before) / 2**20}


def resident() -> int:
    """Bytes of this process that are in memory."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def virtual_apart() -> dict[str, float]:
    """In a process of its own."""
    asked = [sys.executable, "-m", "benchmarks.speed.messages", "--virtual"]
    found: dict[str, float] = json.loads(subprocess.run(asked, check=True, capture_output=True, text=True).stdout)
    return found


async def rounds(shape: str, d: int, count: int) -> tuple[int, float]:
    """Messages delivered and seconds of so many rounds, after one that is not counted."""
    nodes = [Constant(d) for _ in range(N)]
    async with Federation(nodes, shape, "mean", reports=Reports(evaluate_every=0, compare_digests=False)) as federation:
        await federation.round()
        before, began = federation.network.traffic.delivered, time.perf_counter()
        await federation.run(count)
        return federation.network.traffic.delivered - before, time.perf_counter() - began


async def network(shape: str, d: int, count: int) -> tuple[int, float]:
    """Messages taken and seconds: each node sends to all its neighbours, and then takes what came."""
    graph = topology(shape, N)
    assert isinstance(graph, Topology)
    net, x = LocalNetwork(graph), torch.zeros(d)
    began = time.perf_counter()
    for _ in range(count):
        for node in graph.nodes:
            await net.send(node, graph.neighbours(node), "x", x, None)
        for node in graph.nodes:
            for _ in graph.in_neighbours(node):
                await net.mailbox(node).take("x")
    return net.traffic.delivered, time.perf_counter() - began


def rates(run: Callable[[int], tuple[int, float]]) -> dict[str, float]:
    """Messages/s: median, least and most of the repeats, after a run that finds how long one is."""
    count = 1
    while run(count)[1] < SHORT and count < 4096:
        count *= 2
    found = sorted(messages / seconds for messages, seconds in (run(count) for _ in range(REPEATS)))
    return {"median": median(found), "least": found[0], "most": found[-1], "rounds": count}


def measure() -> list[dict[str, Any]]:
    """All rates."""
    torch.set_num_threads(1)
    ways = {"rounds": rounds, "network": network}
    return [
        {"way": name, "shape": shape, "d": d}
        | rates(lambda count, way=way, shape=shape, d=d: asyncio.run(way(shape, d, count)))  # type: ignore[misc]
        for name, way in ways.items()
        for shape in SHAPES
        for d in SIZES
    ]


class Noisy(Constant):
    """Sends a new copy of one random vector in each round, as a node that computes a gradient does."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.x = torch.randn(STAR_D, dtype=dtype)

    def honest_gradient_for_next_batch(self) -> Tensor:
        return self.x.clone()


def make_server_round(nodes: list[Noisy], bits: int | None) -> Callable[[], Awaitable[Any]]:
    """Return the work of a remote server in a round, without sockets: from new frames to the aggregate."""
    contract = Contract("run", "schema", STAR_D, nodes[0].x.dtype, bits=bits)
    sent = [node.x.bfloat16() if bits else node.x for node in nodes]
    aggregator = NodeAggregator(resolve_aggregator("arc | caf", STAR_F), STAR_F)

    async def run_round() -> None:
        mailbox = NodeMailbox()
        for sender, vector in enumerate(sent):
            type, value, round, _ = contract.parse_message(contract.message("update", vector.clone(), 0, 0))
            mailbox.deliver(Message(type, value, sender, round))
        outcome = aggregator.aggregate(await mailbox.collect("update", 0, range(len(sent)), len(sent)))
        assert outcome.value is not None

    return run_round


async def measure_peak_bytes(run_round: Callable[[], Awaitable[Any]]) -> int:
    """Return the growth of resident memory at the peak of a round."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    before = resident()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    await run_round()
    return (int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) << 10) - before


async def measure_precisions(names: Sequence[str]) -> list[dict[str, Any]]:
    """Return the median time and the peak memory of a round for each precision. The cases take turns."""
    torch.set_num_threads(1)
    cases: dict[tuple[str, str], Callable[[], Awaitable[Any]]] = {}
    async with AsyncExitStack() as stack:
        for name in names:
            dtype, bits = PRECISIONS[name]
            nodes, reports = [Noisy(dtype) for _ in range(STAR_NODES)], Reports(evaluate_every=0, compare_digests=False)
            federation = Federation(nodes, "star", "arc | caf", f=STAR_F, reports=reports, bits=bits)
            cases["all nodes in one process", name] = (await stack.enter_async_context(federation)).round
            cases["remote server", name] = make_server_round(nodes, bits)
        seconds: dict[tuple[str, str], list[float]] = {case: [] for case in cases}
        for _ in range(1 + 2 * REPEATS):
            for case, run_round in cases.items():
                began = time.perf_counter()
                await run_round()
                seconds[case].append(time.perf_counter() - began)
        return [
            {
                "way": way,
                "dtype": name,
                "seconds": median(seconds[way, name][1:]),
                "bytes": await measure_peak_bytes(run_round),
            }
            for (way, name), run_round in sorted(cases.items(), key=lambda item: item[0][0])
        ]


def format_precisions(found: list[dict[str, Any]]) -> str:
    """Return a Markdown table."""
    lines = [f"| a round of {STAR_NODES} x {STAR_D:,} | dtype | ms | extra MB |", "|---|---|---:|---:|"]
    lines += [f"| {x['way']} | {x['dtype']} | {x['seconds'] * 1e3:.1f} | {x['bytes'] / 1e6:.0f} |" for x in found]
    return "\n".join(lines)


def table(made: dict[str, float], found: list[dict[str, Any]]) -> str:
    """Markdown."""
    lines = [
        f"{made['nodes']:,.0f} virtual nodes: {made['seconds']:.3f} s, {made['mebibytes']:.1f} MiB.",
        "",
        "| messages/s, 100 nodes | star | ring | mesh |",
        "|---|---|---|---|",
    ]
    for way in ("rounds", "network"):
        for d in SIZES:
            row = {each["shape"]: each for each in found if (each["way"], each["d"]) == (way, d)}
            cells = (f"{row[s]['median']:,.0f} ({row[s]['least']:,.0f} to {row[s]['most']:,.0f})" for s in SHAPES)
            lines.append(f"| {way}, d = {d:,} | {' | '.join(cells)} |")
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="All figures as one JSON object, with the machine.")
@click.option("--virtual", "only_virtual", is_flag=True, help="Only the virtual nodes, in this process; JSON.")
@click.option("--dtype", "dtypes", multiple=True, type=click.Choice(list(PRECISIONS)), help="Repeat it to compare.")
def main(as_json: bool, only_virtual: bool, dtypes: tuple[str, ...]) -> None:
    """Measure and print."""
    if dtypes:
        found = asyncio.run(measure_precisions(dtypes))
        click.echo(json.dumps(found, indent=1) if as_json else format_precisions(found))
        return
    if only_virtual:
        click.echo(json.dumps(virtual()))
        return
    made, found = virtual_apart(), measure()
    if as_json:
        from benchmarks.speed.machine import describe

        click.echo(json.dumps({"machine": describe(1), "virtual": made, "rates": found}, indent=1))
    else:
        click.echo(table(made, found))


if __name__ == "__main__":
    main()
