"""False suspects and hits of the verdict with "auto", on drawn tasks.

python -m benchmarks.accuracy.verdicts SEED [SEED ...]

Each seed gives 34 healthy runs. The tasks of the first one also meet ordinary faults. Then honest forecasters
report their losses, whose levels differ widely.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from statistics import fmean
from typing import Any

import numpy as np

from byzflow.aggregation.suspects import judge_updates, list_suspects
from byzflow.benchmark.drawn.cases import BEYOND_F, NO_ATTACK, list_faults
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_task

TASKS = (0, 1, 2, 3, 5, 7, 8, 9, 12, 13, 14, 16, 17, 18, 19, 20, 21)  # the quickest ones with a server
LEVEL_SPREADS = 0.5, 1.0, 1.5, 2.0
"""Standard deviations of the logarithm of a forecaster's level."""
FORECASTS = 40


def choose_faults(task: Task) -> dict[str, str]:
    """Return the group of each case. Successive tasks rotate through the faults."""
    faults = list_faults(task)
    cases = {faults[(task.index + offset) % len(faults)]: "f faulty" for offset in (0, 2)}
    if 2 * (task.f + 1) < (task.sampled or task.clients):
        cases[faults[task.index % 3] + BEYOND_F] = "f + 1 faulty"
    return cases


def print_rates(seeds: list[int], validation: bool | str) -> None:
    series = defaultdict[str, list[float]](list)
    for task in (draw_task(seed, index) for seed in seeds for index in TASKS):
        healthy = run_cell(task, "auto", NO_ATTACK, validation)
        series["healthy: with a suspect"].append(healthy.false_alarms > 0)
        if task.seed != seeds[0]:
            continue
        for case, group in choose_faults(task).items():
            figures = run_cell(task, "auto", case, validation)
            series[f"{group}: hits"].append(figures.hits)
            series[f"{group}: with an honest suspect"].append(figures.false_alarms > 0)
    print("with validation, without f" if validation else "without validation")
    for name, values in sorted(series.items()):
        print(f"  {name}: {fmean(values):.1%} of {len(values)} runs", flush=True)


def has_loss_suspect(levels: np.ndarray, random: np.random.Generator) -> bool:
    """Train a linear forecast of raw loads with normalized steps. Return whether a loss makes a site suspect."""
    hours = random.integers(24, size=(len(levels), 100, 1)) + np.arange(25)
    loads = levels[:, None, None] * random.normal(1 + 0.5 * np.sin(hours * np.pi / 12), 0.1)
    x, y = loads[..., :-1], loads[..., -1]
    model = np.zeros(24)
    evidence: dict[Any, Any] = {}
    for _ in range(10):
        errors = x @ model - y
        updates = -np.einsum("ksi,ks->ki", x, errors)
        updates *= 0.02 / np.linalg.norm(updates, axis=1, keepdims=True)
        evidence = judge_updates(updates, range(len(levels)), evidence, losses=np.square(errors).mean(1).tolist())
        if "median loss" in str(list_suspects(evidence)):
            return True
        model += updates.mean(0)
    return False


def print_forecasters(seed: int) -> None:
    random = np.random.default_rng(seed)
    for spread in LEVEL_SPREADS:
        draws = random.lognormal(0, spread, (FORECASTS, 10))
        alarms = sum(has_loss_suspect(levels, random) for levels in draws)
        ratio = np.median(draws.max(1) / draws.min(1))
        print(f"ten forecasters with levels of about {ratio:.0f} to 1: a suspect in {alarms} of {FORECASTS} runs")


if __name__ == "__main__":
    if len(sys.argv) < 2 or not "".join(sys.argv[1:]).isdecimal():
        sys.exit(__doc__)
    print_rates(list(map(int, sys.argv[1:])), False)
    print_rates(list(map(int, sys.argv[1:])), WITHOUT_F)
    print_forecasters(int(sys.argv[1]))
