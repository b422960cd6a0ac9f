"""The accuracy of each run, in a file, and the figures that follow from it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import torch

from benchmarks.federations.tasks import ATTACKS, FEDAVG, SEEDS, TASKS
from benchmarks.federations.training import Accuracy, make_operator, train_runs
from byzflow.aggregation.participation import count_required_participants

PEACE = ""
Runs = dict[str, list[Accuracy]]
"""The accuracy for each seed, by attack."""
Results = dict[str, dict[str, Runs]]
"""By rule, and then by federation. A federation with too few sites for the rule is missing."""


def measure_rule(rule: str, name: str) -> Runs:
    """Return the runs of a rule on one federation, in peace and under each attack."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    attacks = (PEACE,) if rule == FEDAVG else (PEACE, *ATTACKS)
    return {attack: train_runs(TASKS[name], rule, attack, SEEDS) for attack in attacks}


def measure_rules(rules: Iterable[str], names: Sequence[str], jobs: int) -> Iterator[tuple[str, str, Runs]]:
    """Yield rule, federation and runs for each federation that has enough sites for the rule."""
    pairs = [(rule, name) for rule in rules for name in names if _has_enough_sites(rule, name)]
    pool = ProcessPoolExecutor(jobs, get_context("spawn"))
    try:
        runs = (pool.map if jobs > 1 else map)(measure_rule, [rule for rule, _ in pairs], [name for _, name in pairs])
        yield from ((*pair, result) for pair, result in zip(pairs, runs, strict=True))
    finally:
        pool.shutdown(cancel_futures=True)


def _has_enough_sites(rule: str, name: str) -> bool:
    task = TASKS[name]
    return count_required_participants(make_operator(rule, task.f), task.f) <= task.n


def read_results(file: Path) -> Results:
    results: Results = {}
    for rule, name, runs in map(json.loads, file.read_text(encoding="utf-8").splitlines() if file.exists() else []):
        results.setdefault(rule, {})[name] = {attack: [Accuracy(*run) for run in runs[attack]] for attack in runs}
    return results


def write_results(file: Path, results: Results) -> None:
    lines = [[rule, name, runs] for rule, by_name in results.items() for name, runs in by_name.items()]
    file.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines), encoding="utf-8")


def compute_price(results: Results, rule: str, names: Sequence[str], baseline: str = FEDAVG) -> np.ndarray:
    """Return the points that a rule loses in peace, (seeds, 2): overall and at the worst site, as means over names."""
    prices = [np.subtract(results[baseline][name][PEACE], results[rule][name][PEACE]) for name in names]
    return np.array(prices).mean(0)


def compute_worst_case(
    results: Results, rule: str, names: Sequence[str], attacks: Sequence[str] = ATTACKS
) -> np.ndarray:
    """Return the accuracy under attack, (seeds, 2). The worst attack counts for each federation and seed."""
    accuracies = np.array([[results[rule][name][attack] for attack in attacks] for name in names])
    worst: np.ndarray = accuracies.min(1).mean(0)
    return worst
