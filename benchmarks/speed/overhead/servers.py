"""`RobustServer` and `Federation`."""

import asyncio
import time
from collections.abc import Iterator
from functools import partial

import torch

from benchmarks.speed.gossip import Shrinking
from benchmarks.speed.overhead.timing import Row, Size
from byzflow import RobustServer
from byzflow.federation.federation import Federation
from byzflow.federation.round_report import Reports

STEP = 0.01  # the scale of an update, beside weights of scale 1
BIAS_NUMBERS = 10


class LayeredNode(Shrinking):
    """Its vector has a weight and a bias, which "auto" clips one by one."""

    def describe_layers(self) -> dict[str, tuple[int, ...]]:
        return {"weight": (len(self.x) - BIAS_NUMBERS,), "bias": (BIAS_NUMBERS,)}


def time_server(size: Size, f: int | None = None) -> Iterator[float]:
    """Yield the seconds of each `aggregate`. An update is a direction that its round shares, plus noise of its own."""
    generator = torch.Generator().manual_seed(0)
    server = RobustServer(f=f)
    model = {"weight": torch.randn(size.numbers, generator=generator)}
    for _ in range(size.rounds):
        common = model["weight"] + STEP * torch.randn(size.numbers, generator=generator)
        models = {
            sender: {"weight": common + STEP * torch.randn(size.numbers, generator=generator)}
            for sender in range(size.clients)
        }
        start = time.process_time()
        model = server.aggregate(models, start=model).value
        yield time.process_time() - start


def time_mesh(size: Size, f: int | None = None) -> list[float]:
    """Return the seconds of each round of a mesh whose nodes' steps cost next to nothing."""

    async def run_rounds() -> list[float]:
        nodes = [LayeredNode(size.numbers, seed) for seed in range(size.clients)]
        seconds = []
        async with Federation(nodes, "mesh", f=f, begin="own", reports=Reports(evaluate_every=0)) as federation:
            for _ in range(size.rounds):
                start = time.process_time()
                await federation.round()
                seconds.append(time.process_time() - start)
        return seconds

    return asyncio.run(run_rounds())


_SERVER = time_server, "`f=0`", partial(time_server, f=0)
ROWS = (
    Row("`RobustServer`, few senders", *_SERVER, Size(6, 40, 12_000), Size(6, 8, 12_000), axes=()),
    Row("`RobustServer`, many senders", *_SERVER, Size(120, 24, 12_000), Size(100, 10, 12_000)),
    Row(
        "`Federation`, a mesh", time_mesh, "`f=0`", partial(time_mesh, f=0), Size(36, 8, 1_500), Size(8, 5, 1_500), 2.5
    ),
)
