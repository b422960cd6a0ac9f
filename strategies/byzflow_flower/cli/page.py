"""The page of the demo and of `byzflow try`: the final values, their curves, the clients' weights, and the command."""

from __future__ import annotations

import math
from html import escape
from pathlib import Path

import click

from byzflow.experiments.page import page, repeat
from byzflow.experiments.report import Cell, Mean, Table
from byzflow_flower.cli.runs import Outcome


def draw(outcome: Outcome, folder: Path, called: click.Context | None = None) -> Path:
    """Save `folder`/demo.html and return its path. `called` is the command that led to the outcome."""
    plan = outcome.plan
    cells = {}
    for each in outcome.cells:
        curve = {round: Mean(value, None) for round, value in enumerate(each.accuracies) if not math.isnan(value)}
        cells[each.aggregator, each.attack] = Cell(Mean(each.final, None), {}, {}, 1, 1, curve)
    text = f"{plan.clients} clients, {plan.f} of them Byzantine, after round {plan.rounds}."
    path = folder / "demo.html"
    table = Table("", plan.aggregators, plan.attacks, ("aggregator", "attack"), cells)
    axis = None if plan.share else _axis(outcome)
    more = _weights(outcome) + (repeat(_command(called)) if called else "")
    path.write_text(page(plan.title, text, [table], axis=axis, more=more), encoding="utf-8")
    return path


def _weights(outcome: Outcome) -> str:
    """Return the section with each client's weight in the last round, if the aggregator gives weights."""
    cell = outcome.audited
    if not cell.audit or not (weights := cell.audit[-1].weights):
        return ""
    rows = ""
    for node in range(outcome.plan.clients):
        sent = cell.attack if node < outcome.plan.f and cell.attack != "none" else "its update"
        weight = f"{weights[node]:.3f}" if node in weights else "-"
        rows += f"<tr><th>{node}</th><td>{escape(sent)}</td><td>{weight}</td></tr>"
    return (
        f"<h2>Who moved the model</h2><p>Round {cell.audit[-1].server_round}, with {escape(cell.aggregator)}.</p>"
        f"<table><thead><tr><th>node</th><th>sent</th><th>weight</th></tr></thead>{rows}</table>"
    )


def _command(called: click.Context) -> list[str]:
    """Return the command with all of its settings, but without the options for its output."""
    words = ["byzflow", str(called.command.name)]
    for each in called.command.params:
        given = called.params.get(str(each.name))
        if each.name in ("out", "as_json") or given is None or given == "":
            continue
        for value in given if each.multiple else [given]:
            words += [each.opts[0], str(value)] if isinstance(each, click.Option) else [str(value)]
    return words


def _axis(outcome: Outcome) -> tuple[float, float]:
    """Return the ends of an axis for the calmest run, and half as much above it. An attack can lead to any value."""
    runs = [[value for value in each.accuracies if math.isfinite(value)] for each in outcome.cells]
    calmest = min(filter(None, runs), key=lambda values: max(map(abs, values)), default=[1.0])
    end = 1.5 * max(map(abs, calmest)) or 1.0
    return (-end if min(calmest) < 0 else 0.0), end
