"""The runs as Markdown tables. A cell is a mean over the task's seeds, and is empty while a run is missing."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from benchmarks.large.attackers import ATTACKS
from benchmarks.large.results import LONG_PEACE, MEAN, ORACLE, PEACE, WITH_SIZES, Cell, Results
from benchmarks.large.tasks import TASKS, UNUSED, list_seeds
from byzflow.benchmark.tables import format_table

COMPARED = ("clamped_mean", "trimmed_mean", "arc | caf", "bounded_mean")


def compute_accuracy(results: Results, rule: str, name: str, cases: Sequence[str]) -> float:
    """Return the accuracy in the worst of these cases for each seed, as a mean over the seeds; NaN without a run."""
    by_seed = [[results.get(Cell(rule, name, case, seed), math.nan) for case in cases] for seed in list_seeds(name)]
    return float(np.min(by_seed, 1).mean())


def compute_price(results: Results, rule: str, name: str, case: str = PEACE) -> float:
    """Return the points that a rule loses against the mean when nobody attacks."""
    return compute_accuracy(results, MEAN, name, [case]) - compute_accuracy(results, rule, name, [case])


def _format_number(value: float) -> str:
    return "" if math.isnan(value) else f"{value:z.1f}"


def _format_title(name: str) -> str:
    return f"**{TASKS[name].title}**" if name in UNUSED else TASKS[name].title


def _quote_rules(rules: Sequence[str]) -> list[str]:
    return [f"`{rule}`" for rule in rules]


def format_summary(results: Results, names: Sequence[str], rules: Sequence[str] = COMPARED) -> str:
    """Return one line for each rule, with means over these tasks, and one for the oracle."""
    oracles = np.array([compute_accuracy(results, MEAN, name, [ORACLE]) for name in names])
    rows = []
    for rule in rules:
        prices = [compute_price(results, rule, name) for name in names]
        worst = np.array([compute_accuracy(results, rule, name, [*ATTACKS]) for name in names])
        figures = np.mean(prices), np.max(prices), worst.mean(), (oracles - worst).max()
        rows.append([f"`{rule}`", *map(_format_number, figures)])
    rows.append(["oracle", "", "", _format_number(oracles.mean()), ""])
    return format_table(["aggregator", "price in peace", "at most", "worst attack", "behind the oracle, at most"], rows)


def format_worst_cases(results: Results, names: Sequence[str], rules: Sequence[str] = COMPARED) -> str:
    """Return one line for each task: the accuracy of each rule under its worst attack."""
    rows = []
    for name in names:
        worst = [compute_accuracy(results, rule, name, [*ATTACKS]) for rule in rules]
        oracle = compute_accuracy(results, MEAN, name, [ORACLE])
        rows.append([_format_title(name), *map(_format_number, [*worst, oracle])])
    return format_table(["task", *_quote_rules(rules), "oracle"], rows)


def format_prices(results: Results, names: Sequence[str], rules: Sequence[str] = COMPARED, case: str = PEACE) -> str:
    """Return one line for each task: the accuracy of the mean, and the points that each rule loses against it."""
    rows = []
    for name in names:
        prices = [compute_price(results, rule, name, case) for rule in rules]
        rows.append(
            [_format_title(name), *map(_format_number, [compute_accuracy(results, MEAN, name, [case]), *prices])]
        )
    return format_table(["task", "accuracy of the mean", *(f"price of `{rule}`" for rule in rules)], rows)


def format_attacks(results: Results, names: Sequence[str], rules: Sequence[str] = COMPARED) -> str:
    """Return one line for each attack, with means over these tasks."""
    rows = []
    for attack in ATTACKS:
        columns = [*((rule, attack) for rule in rules), (MEAN, ORACLE)]
        means = [np.mean([compute_accuracy(results, rule, name, [case]) for name in names]) for rule, case in columns]
        rows.append([attack, *map(_format_number, means)])
    return format_table(["attack", *_quote_rules(rules), "oracle"], rows)


def format_sizes(results: Results) -> str:
    """Return the tasks whose clients train for an epoch, with and without declared sizes."""
    names = [name for name, task in TASKS.items() if task.steps is None]
    rows = []
    for rule in MEAN + WITH_SIZES, MEAN, COMPARED[0] + WITH_SIZES, COMPARED[0]:
        attacks = [ORACLE] if rule.startswith(MEAN) else [*ATTACKS]
        figures = [compute_accuracy(results, rule, name, cases) for name in names for cases in ([PEACE], attacks)]
        rows.append([rule, *map(_format_number, figures)])
    columns = [f"{_format_title(name)}: {case}" for name in names for case in ("peace", "worst attack, or oracle")]
    return format_table(["aggregator", *columns], rows)


def format_tasks() -> str:
    """Return the settings of each task."""
    rows = []
    for name, task in TASKS.items():
        clients = f"{task.sampled} of {task.clients}" if task.sampled else str(task.clients)
        work = f"{task.steps} steps" if task.steps else "1 epoch"
        training = f"{task.optimizer}, {task.lr:g}, {work} of {task.batch_size}"
        rows.append([f"`{name}`", _format_title(name), f"{clients}, {task.f}", training, str(task.rounds)])
    return format_table(["name", "task", "clients, f", "local training", "rounds"], rows)


def list_page_tables(results: Results) -> dict[str, str]:
    """Return the tables of the manual, by the names of their marks."""
    return {
        "large": format_summary(results, [*TASKS]),
        "large unused": format_summary(results, [*UNUSED]),
        "large worst": format_worst_cases(results, [*TASKS]),
        "large prices": format_prices(results, [*TASKS]),
        "large long": format_prices(results, [*UNUSED], COMPARED[:1], LONG_PEACE),
        "large attacks": format_attacks(results, [*TASKS]),
        "large sizes": format_sizes(results),
        "large tasks": format_tasks(),
    }
