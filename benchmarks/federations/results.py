"""The accuracy of each run, in a file, and the figures that follow from it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import torch

from benchmarks.federations.tasks import ATTACKS, FEDAVG, LONG_PEACE, ORACLE, PEACE, SEEDS, TASKS
from benchmarks.federations.training import Accuracy, make_operator, train_runs
from byzflow.aggregation.participation import count_required_participants

Runs = dict[str, list[Accuracy]]
"""The accuracy for each seed, by attack."""
Results = dict[str, dict[str, Runs]]
"""By rule, and then by federation. A federation with too few sites for the rule is missing."""


def list_cases(rule: str, has_long_runs: bool = False) -> list[str]:
    """Return the runs of a rule on one federation: in peace and under each attack. The mean also gives the oracle."""
    cases = [PEACE] if rule == FEDAVG else [PEACE, *ATTACKS]
    if rule == "mean":
        cases.append(ORACLE)
    if has_long_runs:
        cases.append(LONG_PEACE)
    return cases


def measure_rule(rule: str, name: str, cases: Sequence[str]) -> Runs:
    """Return these runs of a rule on one federation."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    return {case: train_runs(TASKS[name], rule, case, SEEDS) for case in cases}


def measure_rules(
    rules: Iterable[str], names: Sequence[str], finished: Results, jobs: int, has_long_runs: bool = False
) -> Iterator[tuple[str, str, Runs]]:
    """Yield rule, federation and the runs that are not finished, for each federation with enough sites for the rule."""
    pairs = [(rule, name) for rule in rules for name in names if _has_enough_sites(rule, name)]
    cases = []
    for rule, name in pairs:
        runs = finished.get(rule, {}).get(name, {})
        cases.append([case for case in list_cases(rule, has_long_runs) if case not in runs])
    pool = ProcessPoolExecutor(jobs, get_context("spawn"))
    try:
        run_all = pool.map if jobs > 1 else map
        results = run_all(measure_rule, [rule for rule, _ in pairs], [name for _, name in pairs], cases)
        yield from ((*pair, result) for pair, result in zip(pairs, results, strict=True))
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


def compute_price(
    results: Results, rule: str, names: Sequence[str], baseline: str = FEDAVG, case: str = PEACE
) -> np.ndarray:
    """Return the points that a rule loses in peace, (seeds, 2): overall and at the worst site, as means over names."""
    prices = [np.subtract(results[baseline][name][case], results[rule][name][case]) for name in names]
    return np.array(prices).mean(0)


def compute_worst_case(
    results: Results, rule: str, names: Sequence[str], attacks: Sequence[str] = ATTACKS
) -> np.ndarray:
    """Return the accuracy under attack, (seeds, 2). The worst attack counts for each federation and seed."""
    accuracies = np.array([[results[rule][name][attack] for attack in attacks] for name in names])
    worst: np.ndarray = accuracies.min(1).mean(0)
    return worst
