"""The results as Markdown tables, and as a picture."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np

from byzflow.benchmark.results import Results, compute_price, compute_worst_case
from byzflow.benchmark.tasks import FEDAVG, FIXED_ATTACKS, FOR_CHOICE, LONG_PEACE, ORACLE, PEACE, TASKS, UNUSED, Task

PARTS = {
    "all": [*TASKS],
    "choice": [*FOR_CHOICE],
    "unused": [*UNUSED],
    "near-third": [name for name, task in TASKS.items() if task.f / task.n > 0.28],
}
COMPARED = ("mean", "arc | caf", "bounded_mean", "clamped_mean")
"""The rules with a column in the table of federations."""
HIGHLIGHTS = {"arc | caf": "#d55e00", "clamped_mean": "#0072b2"}


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def _format_spread(by_seed: np.ndarray) -> str:
    return f"{by_seed.mean():z.1f} ± {by_seed.std(ddof=1):.1f}"


def _format_pair(by_seed: np.ndarray, digits: int) -> str:
    return " / ".join(f"{value:z.{digits}f}" for value in by_seed.mean(0))


def _list_measured(results: Results, names: Sequence[str]) -> dict[str, list[str]]:
    """Return for each rule those of these federations that it has."""
    measured = {rule: [name for name in names if name in results[rule]] for rule in results if rule != FEDAVG}
    return {rule: present for rule, present in measured.items() if present}


def format_summary(results: Results, names: Sequence[str]) -> str:
    """Return one line for each rule, with means over these federations."""
    header = "aggregator", "accuracy loss", "at the worst site", "fixed attacks", "all attacks", "at the worst site"
    rows = []
    for rule, present in _list_measured(results, names).items():
        price, worst = compute_price(results, rule, present), compute_worst_case(results, rule, present)
        fixed = compute_worst_case(results, rule, present, FIXED_ATTACKS)[:, 0]
        note = "" if len(present) == len(names) else f" (only {len(present)} of {len(names)} federations)"
        rows.append([f"`{rule}`{note}", *map(_format_spread, [*price.T, fixed, *worst.T])])
    oracle = compute_worst_case(results, "mean", names, [ORACLE])
    rows.append(["oracle", "", "", "", *map(_format_spread, oracle.T)])
    return format_table(header, rows)


def format_long_runs(results: Results, names: Sequence[str]) -> str:
    """Return the points that each rule with long runs loses against the mean in peace: on average, and at most."""
    rows = []
    for rule, by_name in results.items():
        if rule == "mean" or not all(LONG_PEACE in by_name.get(name, {}) for name in names):
            continue
        row = [f"`{rule}`"]
        for case in PEACE, LONG_PEACE:
            prices = [compute_price(results, rule, [name], "mean", case)[:, 0].mean() for name in names]
            row += [f"{np.mean(prices):z.1f}", f"{max(prices):z.1f}"]
        rows.append(row)
    return format_table(["aggregator", "30 rounds", "at most", "300 rounds", "at most"], rows)


def _describe_task(name: str, task: Task) -> list[str]:
    sites = f"{task.sampled} of {task.split.count}" if task.sampled else str(task.n)
    work = f"{task.steps} steps" if task.steps else "1 epoch"
    return [f"**{task.title}**" if name in UNUSED else task.title, f"{sites}, {task.f}", f"{task.model}, {work}"]


def format_federations(results: Results, names: Sequence[str], rules: Sequence[str] = COMPARED) -> str:
    """Return one line for each federation. A cell has the overall figure, and that of the worst site."""
    defences = [rule for rule in rules if rule != "mean"]
    prices, attacks = [f"loss of `{rule}`" for rule in rules], [f"attacked `{rule}`" for rule in defences]
    rows = []
    for name in names:
        row = [*_describe_task(name, TASKS[name]), _format_pair(np.array(results[FEDAVG][name][PEACE]), 0)]
        for compute, digits, columns in (compute_price, 1, rules), (compute_worst_case, 0, defences):
            for rule in columns:
                is_measured = name in results.get(rule, {})
                row.append(_format_pair(compute(results, rule, [name]), digits) if is_measured else "not measured")
        oracle = results["mean"][name].get(ORACLE)
        rows.append([*row, "" if oracle is None else _format_pair(np.array(oracle), 0)])
    return format_table(["data", "sites, f", "model, round", "FedAvg", *prices, *attacks, "oracle"], rows)


def format_attacks(results: Results, names: Sequence[str], rules: Sequence[str], attack: str) -> str:
    """Return the accuracy of each rule under a further attack, beside that under the worst known one."""
    rows = []
    for rule in rules:
        present = [name for name in names if attack in results.get(rule, {}).get(name, {})]
        if not present:
            continue
        accuracy = compute_worst_case(results, rule, present, [attack])
        known = compute_worst_case(results, rule, present)
        is_worst = [_is_worst_attack(results, rule, name, attack) for name in present]
        figures = map(_format_spread, [*accuracy.T, known[:, 0]])
        rows.append([f"`{rule}`", *figures, f"{sum(is_worst)} of {len(present)}"])
    header = "aggregator", f"under `{attack}`", "at the worst site", "known attacks", "federations where it is worse"
    return format_table(header, rows)


def _is_worst_attack(results: Results, rule: str, name: str, attack: str) -> bool:
    accuracy = compute_worst_case(results, rule, [name], [attack])
    known = compute_worst_case(results, rule, [name])
    return bool(accuracy[:, 0].mean() < known[:, 0].mean())


def format_report(results: Results, names: Sequence[str], rules: Sequence[str], attacks: Sequence[str]) -> str:
    """Return all tables for these rules and further attacks, on the federations whose baselines are there."""
    names = [name for name in names if name in results[FEDAVG] and name in results["mean"]]
    if not names:
        return ""
    columns = [rule for rule in dict.fromkeys([*COMPARED, *rules]) if rule != FEDAVG]
    tables = [format_federations(results, names, columns), format_summary(results, names)]
    tables += [format_attacks(results, names, columns, attack) for attack in attacks]
    return "\n\n".join(tables)


def draw_picture(results: Results, names: Sequence[str], file: Path) -> None:
    """Draw the accuracy loss against the worst case: a point for each rule that has all these federations."""
    from matplotlib.figure import Figure

    figure, markers = Figure(figsize=(7.5, 4.8), layout="constrained"), cycle("osD^vP*X")
    axes = figure.subplots()
    for rule in (rule for rule, present in _list_measured(results, names).items() if len(present) == len(names)):
        x, y = compute_price(results, rule, names)[:, 0], compute_worst_case(results, rule, names)[:, 0]
        if rule == "mean":  # it would leave no room for the others
            axes.axvline(x.mean(), color="#555555", linestyle=":", label=f"mean: {y.mean():.0f} % under attack")
            continue
        label = rule
        style: dict[str, Any] = {"color": HIGHLIGHTS.get(rule, "#555555"), "label": label}
        axes.errorbar(x.mean(), y.mean(), y.std(ddof=1), x.std(ddof=1), next(markers), elinewidth=0.6, ms=8, **style)
    figure.legend(loc="outside lower center", ncols=3)
    axes.set_xlabel("Accuracy loss without attack, in points below FedAvg (lower is better)")
    axes.set_ylabel("Accuracy under the worst attack, %")
    axes.set_title(f"Mean of {len(names)} federations; bars: standard deviation of five seeds", fontsize="medium")
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.2)
    figure.savefig(file, dpi=110, metadata={"Software": None})
