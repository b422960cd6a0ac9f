"""`python -m benchmarks.accuracy.gossip_drift PART`: gossip with and without the drift test."""

import asyncio
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from statistics import median
from unittest.mock import patch

import click
import torch
from torch import Tensor

from benchmarks.speed.gossip import NEIGHBOURS, Shrinking, learners
from byzflow.benchmark.drawn.attackers import Attacker
from byzflow.benchmark.drawn.cases import NO_ATTACK
from byzflow.benchmark.drawn.receivers import Receiver, Vectors
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_tasks
from byzflow.federation.federation import Federation
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.schedule import Rounds
from byzflow_gossip.steps.drift import DRIFT_DECAY

RULES = "screened_gossip", "auto"
WARM_UP_ROUNDS = 2
TIMED_ROUNDS = 11


class DriftAvoider(Attacker):
    """Removes the part of its shift that lies along the receiver's drift."""

    _origin: Tensor | None = None

    def compute_vectors(self, receiver: Receiver, attackers: list[int]) -> Vectors:
        drift = receiver.start - (receiver.start if self._origin is None else self._origin)
        self._origin = receiver.start - DRIFT_DECAY * drift
        direction = torch.nn.functional.normalize(drift, dim=0)
        mean = torch.stack([vector for node, vector in receiver.vectors.items() if node not in attackers]).mean(0)
        vectors = super().compute_vectors(receiver, attackers)
        return {node: vector - (vector - mean).dot(direction) * direction for node, vector in vectors.items()}


def print_scores(title: str, task: Task, case: str, *baselines: str) -> None:
    runs = {rule: run_cell(task, rule, case) for rule in (*baselines, *RULES)}
    print(title, *(f"{rule} {run.score} / {run.worst_site}" for rule, run in runs.items()), sep="; ", flush=True)


def measure_healthy(seed: int) -> None:
    tasks = {task.scenario: task for task in draw_tasks("gossip", seed)}
    tasks["skewed clusters"] = replace(tasks["gossip clusters"], alpha=0.1)
    tasks["unequal sites"] = replace(tasks["gossip complete"], is_unequal=True, alpha=0.3)
    for title, task in tasks.items():
        print_scores(title, task, NO_ATTACK, "gossip")


def measure_attacks(seed: int) -> None:
    task = draw_tasks("gossip", seed)[-1]
    for case in "noisy min_max", "noisy mirrored min_max", "noisy alie", "noisy mirrored alie":
        print_scores(case, task, case, "ios", "nnm | trimmed_mean")
    with patch("byzflow.benchmark.drawn.runner.Attacker", DriftAvoider):
        print_scores("avoids the drift", task, "noisy min_max", "ios", "nnm | trimmed_mean")


async def time_rounds(n: int, d: int, lockstep: bool) -> None:
    """Print the CPU time of a round. The rules take turns, so that both meet the same load."""
    seconds: dict[str, list[float]] = {rule: [] for rule in RULES}
    async with AsyncExitStack() as stack:
        federations = {}
        for rule in RULES:
            nodes = [Shrinking(d, k) for k in range(n)] if d else learners(n)
            graph = f"random_regular:{NEIGHBOURS}"
            federations[rule] = Federation(
                nodes,
                graph,
                rule,
                f=2,
                begin="own",
                rounds=Rounds(lockstep=lockstep),
                reports=Reports(evaluate_every=0),
            )
            await stack.enter_async_context(federations[rule])
        for _ in range(WARM_UP_ROUNDS + TIMED_ROUNDS):
            for rule, federation in federations.items():
                start = time.process_time()
                await federation.round()
                seconds[rule].append(time.process_time() - start)
    cells = [f"{rule} {1000 * median(seconds[rule][WARM_UP_ROUNDS:]):.0f} ms" for rule in RULES]
    print(f"{n} x {d or 'digits'}, {lockstep=}", *cells, sep="; ", flush=True)


@click.command(help=__doc__)
@click.argument("part", type=click.Choice(["healthy", "attacks", "time"]))
@click.option("--seed", default=7319, show_default=True, help="Seed of the drawn tasks.")
def main(part: str, seed: int) -> None:
    torch.set_num_threads(1)
    if part == "healthy":
        measure_healthy(seed)
    elif part == "attacks":
        measure_attacks(seed)
    else:
        for workload in (12, 1_000_000, False), (12, 0, False), (300, 0, True), (1000, 1000, True):
            asyncio.run(time_rounds(*workload))


if __name__ == "__main__":
    main()
