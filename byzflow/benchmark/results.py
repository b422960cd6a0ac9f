"""The accuracy of each run, the runs that come with byzflow, and the figures that follow from them."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from byzflow.benchmark.tasks import ATTACKS, FEDAVG, LONG_PEACE, ORACLE, PEACE
from byzflow.benchmark.training import Accuracy

KNOWN_FILE = Path(__file__).with_name("known_results.jsonl")
Runs = dict[str, list[Any]]
"""The `Accuracy` of each seed, or the `Figures` of a drawn task, by attack."""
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


def drop_incomplete_federations(results: Results) -> Results:
    """Return the results in which a rule has only the federations with all its cases. A worst case needs them all."""
    complete: Results = {}
    for rule, by_name in results.items():
        complete[rule] = {name: runs for name, runs in by_name.items() if runs.keys() >= {*list_cases(rule)}}
    return complete


def read_results(file: Path, figures: Callable[..., Any] = Accuracy) -> Results:
    results: Results = {}
    for rule, name, runs in map(json.loads, file.read_text(encoding="utf-8").splitlines() if file.exists() else []):
        results.setdefault(rule, {})[name] = {attack: [figures(*run) for run in runs[attack]] for attack in runs}
    return results


def write_results(file: Path, results: Results) -> None:
    lines = [[rule, name, runs] for rule, by_name in results.items() for name, runs in by_name.items()]
    file.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines), encoding="utf-8")


def compute_price(
    results: Results, rule: str, names: Sequence[str], baseline: str = FEDAVG, case: str = PEACE
) -> np.ndarray:
    """Return the points that a rule loses in peace, (seeds, 2): overall and at the worst site, as means over names."""
    prices = [np.subtract(results[baseline][name][case], results[rule][name][case]) for name in names]
    price: np.ndarray = np.array(prices).mean(0)
    return price


def compute_worst_case(
    results: Results, rule: str, names: Sequence[str], attacks: Sequence[str] = ATTACKS
) -> np.ndarray:
    """Return the accuracy under attack, (seeds, 2). The worst attack counts for each federation and seed."""
    accuracies = np.array([[results[rule][name][attack] for attack in attacks] for name in names])
    worst: np.ndarray = accuracies.min(1).mean(0)
    return worst
