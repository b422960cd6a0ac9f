"""The demo's output on stdout: tables or JSON."""

import json
import math
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from byzflow.common.text.console import Console
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.verdict import (
    describe_default,
    describe_suspects,
    explain_column,
    explain_names,
    judge_demo,
    list_code_lines,
)

TABLE_WIDTH = 80  # characters
BAR_WIDTH = 30  # characters of the longest bar
ROBUST_SHARE = 0.95
BROKEN_SHARE = 0.60

# Colour-blind readers can tell blue from orange. The signs say the same without colours.
SURVIVED, HURT, RUINED = ("bold white on #0b5394", "+"), ("black on #f6d58a", " "), ("bold black on #e8862e", "!")


def print_demo(outcome: Outcome, page: Path) -> None:
    """Print the accuracies, the suspects of one run, and the path of the page, which has the rest."""
    console = Console(highlight=False)
    _print_table(console, outcome)
    lines = [*describe_backdoors(outcome), describe_suspects(outcome)]
    console.print(Text("\n".join(filter(None, lines))))
    console.print(Text(f"Curves, weights and details: {page}"), soft_wrap=True)


def _print_table(console: Console, outcome: Outcome) -> None:
    """Print the results with their legend, and the runs that failed."""
    plan = outcome.plan
    clients = f"{plan.clients} clients, {plan.f} of them Byzantine"
    unit = " (%)" if plan.is_accuracy else ""
    console.print(Text(f"\n{plan.title}{unit} after {plan.rounds} rounds: {clients}", style="bold"))
    console.print(build_result_table(outcome))
    if outcome.attack_free is not None:
        baseline = f"{100 * outcome.attack_free:.1f}"
        survived = f"+ at least {ROBUST_SHARE:.0%} of the unprotected {baseline} without attack"
        console.print(Text(f"{survived}; ! below {BROKEN_SHARE:.0%} of it"))
    code_lines = list_code_lines(plan)
    legend = [f"{code} {explain_column(plan, name)}\n" for name, code in code_lines.items()]
    legend += [f"{name}: {meaning}\n" for name, meaning in explain_names(plan).items() if name not in code_lines]
    console.print(Text("".join(legend)))
    for run in outcome.cells:
        if run.failure:
            console.print(Text(f"{run.aggregator!r} failed under {run.attack}: {run.failure}"))


def print_results(outcome: Outcome, page: Path) -> None:
    """Print the accuracies, their summary, the weights of one run, and the path of the page."""
    console = Console(highlight=False)
    cell = outcome.audited_cell
    _print_table(console, outcome)
    for line in (*describe_backdoors(outcome), *write_verdict(outcome)):
        console.print(Text(line))
    for note in outcome.notes:
        console.print(Text(f"\nNote: {note}"))
    title = f"{cell.aggregator}, attack {cell.attack}"
    console.print(Text(f"\nClient weights in round {cell.audit[-1].server_round}: {title}", style="bold"))
    console.print(_build_weight_table(outcome))
    console.print(Text(f"Table and curves: {page}  {outcome.seconds:.0f} s, seed {outcome.plan.seed}."), soft_wrap=True)
    if outcome.advice:
        *steps, code = outcome.advice
        console.print(Text(f"\n{' '.join(steps)}\n"))
        console.print(Text(code), soft_wrap=True)


def write_verdict(outcome: Outcome) -> list[str]:
    """Return the verdict in words; none if the table has no attack."""
    plan, baseline = outcome.plan, outcome.attack_free
    if plan.features_default:
        return describe_default(outcome)
    attacks = [attack for attack in plan.attacks if attack != "none"]
    if not attacks or not plan.f:
        return []
    if not baseline:
        return _compare_worst_results(outcome)
    final = {(cell.attack, cell.aggregator): 0.0 if math.isnan(cell.final) else cell.final for cell in outcome.cells}
    broken = sum(final[attack, plan.undefended] < BROKEN_SHARE * baseline for attack in attacks)
    worst = {name: min(final[attack, name] for attack in attacks) for name in plan.aggregators}
    rated = max(worst, key=lambda name: worst[name])
    if plan.recommended in worst:
        rated = plan.recommended
    stronger = "" if broken else ' A stronger attack may break it: --attack "sign_flip(scale=40)".'
    undefended = (
        f"{plan.undefended!r} falls below {BROKEN_SHARE:.0%} of the attack-free accuracy under {broken} of "
        f"{len(attacks)} attacks.{stronger}"
    )
    lines = [undefended, f"{rated} keeps {min(1, worst[rated] / baseline):.1%} of it or more under each of them."]
    for name in plan.aggregators:
        winners = [attack for attack in attacks if final[attack, name] < BROKEN_SHARE * baseline]
        if winners and name != plan.undefended:
            lines.append(f"{name} does not protect this training from {', '.join(winners)}.")
    return lines + _compare_worst_results(outcome)


def _compare_worst_results(outcome: Outcome) -> list[str]:
    """Return each column's worst result, and the place of the recommended one; nothing for an unknown metric."""
    plan = outcome.plan
    is_loss = "loss" in plan.metric.lower()
    is_known = is_loss or plan.is_accuracy or "acc" in plan.metric.lower()
    if plan.recommended not in plan.aggregators or not is_known:
        return []

    def score_cell(cell: Cell) -> float:
        if math.isnan(cell.final):
            return -math.inf
        return -cell.final if is_loss else cell.final

    worst = {}
    for name in plan.aggregators:
        worst[name] = min((outcome.get_cell(attack, name) for attack in plan.attacks), key=score_cell)
    shown = {name: format_result(cell, plan, None).plain.strip(" !") for name, cell in worst.items()}
    results = ", ".join(f"{value} with {name}" for name, value in shown.items())
    best = max(worst.values(), key=score_cell).aggregator
    if shown[best] == shown[plan.recommended]:
        advice = f"We recommend {plan.recommended}, and no other column has a better worst row."
    else:
        advice = f"We recommend {plan.recommended}, but {best} did better in this trial."
        if best == "arc | caf":
            advice += f" With {best}, one malicious client can control a large model trained with Adam."
    return [f"An attacker chooses the worst row: {results}.", advice]


def describe_backdoors(outcome: Outcome) -> list[str]:
    """Return a line for each backdoor, with the share of samples with its trigger that get the attacker's label."""
    rates: dict[str, list[str]] = {}
    for cell in outcome.cells:
        if math.isfinite(cell.success):
            rates.setdefault(cell.attack, []).append(f"{100 * cell.success:.0f} % ({cell.aggregator})")
    return [f"The trigger of {attack} works on {', '.join(shares)}." for attack, shares in rates.items()]


def build_result_table(outcome: Outcome) -> Table:
    """Return a table of the final results, one row for each attack. Runs that are not done leave their place empty."""
    plan, baseline = outcome.plan, outcome.attack_free
    table = Table(box=SIMPLE_HEAD, padding=0)  # to fit into 80 columns
    table.add_column("attack", vertical="bottom", no_wrap=True)
    for header in _format_headers(plan):
        table.add_column(Text(header), justify="left", vertical="bottom", overflow="fold")
    for attack in plan.attacks:
        row = [outcome.find_cell(attack, aggregator) for aggregator in plan.aggregators]
        table.add_row(Text(attack), *(format_result(cell, plan, baseline) if cell else "" for cell in row))
    if plan.has_limit:
        table.add_row(Text(plan.beyond_f_label), *(format_result(cell, plan, baseline) for cell in outcome.beyond_f))
    return table


def _format_headers(plan: Plan) -> list[str]:
    """Return each aggregator with a line for each stage. If the table would be too wide, lines also end at "_"."""
    headers = [aggregator.replace(" | ", "\n| ").replace(" + ", "\n+ ") for aggregator in plan.aggregators]
    for column, code in enumerate(list_code_lines(plan).values()):
        headers[column] = code.replace(", ", ",\n", 1)
    columns = [plan.attacks, *([*header.splitlines(), " 100.0 + "] for header in headers)]
    width = sum(max(map(len, lines)) + 1 for lines in columns) + 1
    return headers if width <= TABLE_WIDTH else [header.replace("_", "_\n") for header in headers]


def format_result(cell: Cell, plan: Plan, attack_free: float | None) -> Text:
    """Return the final result of a run, judged by the result without attack if that is known."""
    if cell.failure:
        return Text(" failed ! ", style=RUINED[0])
    value = cell.final
    if not plan.is_accuracy:
        return Text(f"{value:.4g}")
    if attack_free is None:
        return Text(f"{100 * value:.1f}")
    style, sign = (
        RUINED if value < BROKEN_SHARE * attack_free else SURVIVED if value >= ROBUST_SHARE * attack_free else HURT
    )
    return Text(f" {100 * value:5.1f} {sign} ", style=style)


def _build_weight_table(outcome: Outcome) -> Table:
    cell = outcome.audited_cell
    record = cell.audit[-1]
    table = Table(box=SIMPLE_HEAD, padding=(0, 1))
    table.add_column("node", justify="right")
    table.add_column("sent")
    table.add_column("weight", justify="right")
    table.add_column("", min_width=BAR_WIDTH)
    heaviest = max([*record.weights.values(), 1e-12])
    reasons = {entry.node_id: entry.reason for entry in record.rejected}
    for node in range(outcome.plan.clients):
        byzantine = node < outcome.plan.f and cell.attack != "none"
        sent = Text(cell.attack, style="bold #e8862e") if byzantine else Text("its update")
        if node in reasons:
            table.add_row(str(node), sent, "rejected", Text(reasons[node]))
        elif record.weights and node not in record.weights:
            table.add_row(str(node), "not asked")
        else:
            weight = record.weights.get(node, 0.0)
            bar = "\u2588" * round(BAR_WIDTH * max(weight, 0.0) / heaviest)
            table.add_row(str(node), sent, f"{weight:.4f}", Text(bar, style="#e8862e" if byzantine else "#3d85c6"))
    if record.kept_model:
        table.caption = Text(f"The model was kept: {record.kept_model}")
    return table


def format_json(outcome: Outcome, page: Path) -> str:
    """Return all figures as JSON, with the curves and the audit that `print_results` shows."""
    plan, cell = outcome.plan, outcome.audited_cell
    record = cell.audit[-1]
    verdict = judge_demo(outcome)
    report: dict[str, Any] = {
        "clients": plan.clients,
        "f": plan.f,
        "rounds": plan.rounds,
        "seed": plan.seed,
        "attack_free": outcome.attack_free,
        "cells": [
            {
                "attack": run.attack,
                "aggregator": run.aggregator,
                "accuracy": _finite_or_none(run.final),
                "curve": [_finite_or_none(value) for value in run.accuracies],
                "failure": run.failure,
                "note": run.note,
                "attack_success": _finite_or_none(run.success),
            }
            for run in outcome.cells
        ],
        "more_than_f": [_describe_run_beyond_f(run) for run in outcome.beyond_f],
        "limits": [_describe_run_beyond_f(run) for run in outcome.limits],
        "audit": {
            "attack": cell.attack,
            "aggregator": cell.aggregator,
            "round": record.server_round,
            "weights": {str(node): weight for node, weight in sorted(record.weights.items())},
            "rejected": {str(entry.node_id): entry.reason for entry in record.rejected},
            "kept_model": record.kept_model,
        },
        "verdict": verdict.as_dict() if verdict else None,
        "notes": outcome.notes,
        "summary": write_verdict(outcome),
        "advice": outcome.advice,
        "page": str(page),
        "seconds": round(outcome.seconds, 2),
    }
    return json.dumps(report, indent=2, allow_nan=False)


def _describe_run_beyond_f(cell: Cell) -> dict[str, Any]:
    return {
        "malicious": cell.malicious,
        "f": cell.malicious - 1,
        "attack": cell.attack,
        "aggregator": cell.aggregator,
        "accuracy": _finite_or_none(cell.final),
    }


def _finite_or_none(value: float) -> float | None:
    return value if math.isfinite(value) else None  # JSON has no NaN
