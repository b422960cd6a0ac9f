"""`python -m benchmarks.speed.gossip`: thousands of nodes that gossip in one process.

mixing    nodes whose step costs next to nothing: the cost of a round itself, with the aggregator `cs_plus`
ios, auto the same with these aggregators
digits    nodes that learn digits, each a softmax of 650 parameters on 60 images
gossipy   the same nodes in gossipy, if it is installed; a node sends to one other in a round there, and takes the mean

Messages are model vectors that a node receives and aggregates. All of it on one thread.
"""

import asyncio
import json
import subprocess
import sys
import time
from importlib.util import find_spec
from statistics import median
from typing import Any

import click
import torch
from torch import Tensor

from benchmarks.speed.messages import resident
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import HonestNode, LearnerNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.schedule import Rounds
from byzflow.learning import datasets
from byzflow.learning.models import make_model

NEIGHBOURS, IMAGES = 10, 60
FEW = 20  # nodes
ROUNDS = 7  # the first two are not counted
WORKLOADS: dict[str, tuple[Any, ...]] = {
    "mixing 1,000 x 1,000": (1_000, 1_000),
    "mixing 10,000 x 1,000": (10_000, 1_000),
    "ios 10,000 x 1,000": (10_000, 1_000, "ios"),
    "auto 10,000 x 1,000": (10_000, 1_000, "auto"),
    "mixing 1,000 x 10,000": (1_000, 10_000),
    "digits 1,000": (1_000, 0),
    "gossipy digits 1,000": (1_000, 0),
}


class Shrinking(HonestNode):
    """Has a random model, and makes it a little smaller in each step."""

    def __init__(self, d: int, seed: int) -> None:
        self.x = torch.randn(d, generator=torch.Generator().manual_seed(seed))

    def next_batch(self) -> tuple[Tensor, Tensor]:
        return self.x, self.x

    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        return self.x

    def half_step(self) -> Tensor:
        return self.x * 0.99

    def get_parameters(self) -> Tensor:
        return self.x.clone()

    def apply_server_gradient(self, gradient: Tensor) -> None:
        pass

    def adopt(self, model: Tensor) -> None:
        self.x.copy_(model)


def learners(n: int) -> list[LearnerNode]:
    """Nodes that learn digits, each from random images."""
    split, generator = datasets.load("digits", seed=0), torch.Generator().manual_seed(0)
    parts = torch.randint(0, len(split.train_y), (n, IMAGES), generator=generator)
    return [
        LearnerNode(
            make_model("softmax", split.shape, split.classes, 0), (split.train_x[p], split.train_y[p]), lr=0.5, seed=k
        )
        for k, p in enumerate(parts)
    ]


async def ours(n: int, d: int, aggregator: str = "cs_plus") -> dict[str, float]:
    """Seconds and messages of a round, and how far memory grows, in sizes of all models."""
    if n > FEW:
        await ours(FEW, d, aggregator)  # loads all libraries, whose memory does not count
    before = resident()
    nodes = [Shrinking(d, k) for k in range(n)] if d else learners(n)
    federation = Federation(
        nodes,
        f"random_regular:{NEIGHBOURS}",
        aggregator,
        f=2,
        begin="own",
        rounds=Rounds(lockstep=True),
        reports=Reports(evaluate_every=0),
    )
    wall, cpu = [], []
    async with federation:
        for _ in range(ROUNDS):
            began, used = time.perf_counter(), time.process_time()
            await federation.round()
            wall.append(time.perf_counter() - began)
            cpu.append(time.process_time() - used)
    seconds = {"wall": median(wall[2:]), "cpu": median(cpu[2:])}
    grown = {"memory": (resident() - before) / (4 * n * d)} if d else {}
    return seconds | {"messages": n * NEIGHBOURS / seconds["cpu"]} | grown


def gossipy(n: int) -> dict[str, float]:
    """Seconds and messages of a round of gossipy's simulator, evaluation aside."""
    from gossipy.core import AntiEntropyProtocol, StaticP2PNetwork  # type: ignore[import-not-found]
    from gossipy.data import DataDispatcher  # type: ignore[import-not-found]
    from gossipy.data.handler import ClassificationDataHandler  # type: ignore[import-not-found]
    from gossipy.model.handler import TorchModelHandler  # type: ignore[import-not-found]
    from gossipy.model.nn import LogisticRegression  # type: ignore[import-not-found]
    from gossipy.node import GossipNode  # type: ignore[import-not-found]
    from gossipy.simul import GossipSimulator  # type: ignore[import-not-found]

    split, generator = datasets.load("digits", seed=0), torch.Generator().manual_seed(0)
    drawn = torch.randint(0, len(split.train_y), (n * IMAGES,), generator=generator)
    x, y = split.train_x[drawn].flatten(1), split.train_y[drawn]
    data = DataDispatcher(ClassificationDataHandler(x, y, test_size=0.0), n, eval_on_user=False)
    handler = TorchModelHandler(
        LogisticRegression(x.shape[1], split.classes), torch.optim.SGD, {"lr": 0.5}, torch.nn.CrossEntropyLoss()
    )
    nodes = GossipNode.generate(data, StaticP2PNetwork(n), handler, round_len=100, sync=True)
    simulator = GossipSimulator(nodes, data, delta=100, protocol=AntiEntropyProtocol.PUSH)
    simulator.init_nodes(seed=0)
    began, used = time.perf_counter(), time.process_time()
    simulator.start(n_rounds=2)
    wall, cpu = (time.perf_counter() - began) / 2, (time.process_time() - used) / 2
    return {"wall": wall, "cpu": cpu, "messages": n / cpu}


def table(found: dict[str, dict[str, float]]) -> str:
    """Markdown."""
    lines = [
        "| nodes x parameters | s a round | CPU s a round | messages per CPU s | memory |",
        "|---|---|---|---|---|",
    ]
    for name, each in found.items():
        memory = f"{each['memory']:.1f} x all models" if "memory" in each else ""
        lines.append(f"| {name} | {each['wall']:.2f} | {each['cpu']:.2f} | {each['messages']:,.0f} | {memory} |")
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(list(WORKLOADS)), help="One workload, in this process; JSON.")
def main(only: str | None) -> None:
    """Measure."""
    torch.set_num_threads(1)
    if only is not None:
        found: Any = gossipy(WORKLOADS[only][0]) if only.startswith("gossipy") else asyncio.run(ours(*WORKLOADS[only]))
        click.echo(json.dumps(found))
        return
    names = [name for name in WORKLOADS if not name.startswith("gossipy") or find_spec("gossipy") is not None]
    asked, measured = [sys.executable, "-m", "benchmarks.speed.gossip", "--only"], {}
    for name in names:
        run = subprocess.run([*asked, name], check=False, capture_output=True, text=True)
        if run.returncode:
            click.echo(f"{name} failed: {run.stderr.splitlines()[-1]}", err=True)
        else:
            measured[name] = json.loads(run.stdout.splitlines()[-1])
    click.echo(table(measured))


if __name__ == "__main__":
    main()
