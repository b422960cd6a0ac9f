"""False suspects and hits of the verdict with "auto", on drawn tasks.

python -m benchmarks.accuracy.verdicts SEED [SEED ...]

Each seed gives 34 healthy runs. The tasks of the first one also meet ordinary faults. Each seed also gives 40 tasks
with two classes and very unequal prevalence, and 36 with several large sites. Then honest forecasters report their
losses, whose levels differ widely.
"""

import logging
import math
import sys
from collections import defaultdict
from statistics import fmean
from typing import Any

import numpy as np
from scipy.special import expit

import byzflow
from benchmarks.accuracy.large_sites import print_large_sites
from byzflow.aggregation.monitor.suspects import judge_updates, list_suspects
from byzflow.benchmark.drawn.cases import BEYOND_F, NO_ATTACK, list_faults
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_task

TASKS = (0, 1, 2, 3, 5, 7, 8, 9, 12, 13, 14, 16, 17, 18, 19, 20, 21)  # the quickest ones with a server
LEVEL_SPREADS = 0.5, 1.0, 1.5, 2.0
"""Standard deviations of the logarithm of a forecaster's level."""
FORECASTS = 40
CLINIC_TASKS = 40  # for each seed
CLINIC_CASES = {
    "healthy": (0, ""),
    "one site flips its labels": (1, "labels"),
    "one site reverses its updates": (1, "updates"),
    "two sites flip their labels": (2, "labels"),
}
"""The number of faulty sites, and what they invert."""
Model = dict[str, np.ndarray]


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


def compute_features(model: Model, x: np.ndarray) -> np.ndarray:
    return np.maximum(x @ model["hidden"], 0) if "hidden" in model else x


def compute_gradients(model: Model, x: np.ndarray, y: np.ndarray, costs: np.ndarray) -> Model:
    """Return the gradients of the weighted logistic loss, for a linear model or one with a hidden layer."""
    features = compute_features(model, x)
    errors = costs * (expit(features @ model["head"] + model["bias"]) - y) / costs.sum()
    gradients = {"head": features.T @ errors, "bias": errors.sum(keepdims=True)}
    if "hidden" in model:
        gradients["hidden"] = x.T @ (np.outer(errors, model["head"]) * (features > 0))
    return gradients


def list_clinic_suspects(seed: int, index: int, faulty: int, inverted: str, validation: bool) -> list[int] | None:
    """Train 4 to 10 clinics, and return the suspects; None if f is below `faulty`.

    The faulty clinics come first. Some tasks have class weights, and some leave a fifth of the clinics out of a round.
    """
    random = np.random.default_rng([seed, index])
    clinics = int(random.integers(4, 11))
    f = math.ceil(clinics / 5)
    if faulty > f:
        return None
    inputs = random.choice([10, 20, 40])
    signal = random.normal(size=inputs) * random.uniform(1, 3) / inputs**0.5
    centre = random.normal(size=inputs) * random.choice([0, 0.5])
    prevalences = random.beta(0.3, random.choice([0.3, 0.6, 1.2]), clinics)
    labels = [random.random(random.integers(60, 400)) < prevalence for prevalence in prevalences]
    samples = [centre + np.outer(y, signal) + random.normal(size=(len(y), inputs)) for y in labels]
    positive_cost = random.choice([0.5, 1 - np.concatenate(labels).mean()])
    model = {"head": np.zeros(inputs), "bias": np.zeros(1)}
    if index % 2:
        model |= {"hidden": random.normal(size=(inputs, 16)) / inputs**0.5, "head": random.normal(size=16) / 4}
    lr = random.choice([0.03, 0.1])
    asked = random.choice([clinics, clinics, clinics - clinics // 5])
    held_out = np.random.default_rng([seed, index, 1])
    held_labels = held_out.random(200) < np.concatenate(labels).mean()
    held_samples = centre + np.outer(held_labels, signal) + held_out.normal(size=(200, inputs))

    def compute_loss(step: Model) -> float:
        after = {name: model[name] + step[name] for name in model}
        logits = compute_features(after, held_samples) @ after["head"] + after["bias"]
        losses = np.logaddexp(0, logits) - held_labels * logits
        return np.average(losses, weights=np.where(held_labels, positive_cost, 1 - positive_cost))

    server = byzflow.RobustServer(server_loss=compute_loss) if validation else byzflow.RobustServer("auto", f)
    for _ in range(random.choice([20, 30])):
        updates = {}
        for clinic in random.permutation(clinics)[:asked].tolist():
            fault = inverted if clinic < faulty else ""
            y = ~labels[clinic] if fault == "labels" else labels[clinic]
            costs = np.where(y, positive_cost, 1 - positive_cost)
            local = model
            for rows in np.array_split(random.permutation(len(y)), math.ceil(len(y) / 64)):
                gradients = compute_gradients(local, samples[clinic][rows], y[rows], costs[rows])
                local = {name: local[name] - lr * gradients[name] for name in model}
            sign = -1 if fault == "updates" else 1
            updates[clinic] = {name: sign * (local[name] - model[name]) for name in model}
        step = server.aggregate(updates, start=0).value
        model = {name: model[name] + step[name] for name in model}
    return [int(name.removeprefix("node ")) for name in byzflow.make_verdict(server).suspects]


def print_clinics(seeds: list[int], validation: bool) -> None:
    print(f"two classes with unequal prevalence, {'with' if validation else 'without'} validation")
    tasks = [(seed, index) for seed in seeds for index in range(CLINIC_TASKS)]
    for case, (faulty, inverted) in CLINIC_CASES.items():
        runs = [list_clinic_suspects(*task, faulty, inverted, validation) for task in tasks]
        runs = [suspects for suspects in runs if suspects is not None]
        hits = sum(clinic < faulty for suspects in runs for clinic in suspects)
        alarms = sum(max(suspects, default=-1) >= faulty for suspects in runs)
        print(
            f"  {case}: {hits} of {faulty * len(runs)} faulty sites; an honest suspect in {alarms} of {len(runs)} runs"
        )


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
    logging.disable(logging.WARNING)
    print_clinics(list(map(int, sys.argv[1:])), False)
    print_clinics([int(sys.argv[1])], True)
    print_large_sites(list(map(int, sys.argv[1:])))
    print_forecasters(int(sys.argv[1]))
