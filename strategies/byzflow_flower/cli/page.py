"""The page of the demo and of `byzflow try`: the final values, their curves, the clients' weights, and the command."""

import math
from html import escape
from pathlib import Path

import click

from byzflow.common.files.output_files import replace_file
from byzflow.errors import ByzflowError
from byzflow.pages.sweep_page import render_repeat_section, render_sweep_page
from byzflow.pages.tables import Cell, Mean, Style, Table
from byzflow.pages.verdict_page import render_verdict
from byzflow_flower.cli.runs import Outcome
from byzflow_flower.cli.table import write_verdict
from byzflow_flower.cli.verdict import explain_names, judge_demo


def save_page(outcome: Outcome, path: Path, context: click.Context | None = None) -> Path:
    """Save the page, and return its path. `context` is that of the command that led to the outcome."""
    plan = outcome.plan
    style = Style(percent=plan.is_accuracy)
    cells = {}
    runs = [(cell.attack, cell) for cell in outcome.cells]
    runs += [(plan.beyond_f_label, cell) for cell in outcome.beyond_f]
    rows = tuple(dict.fromkeys(row for row, _ in runs))
    for row, cell in runs:
        curve = {round: Mean(value, None) for round, value in enumerate(cell.accuracies) if not math.isnan(value)}
        cells[cell.aggregator, row] = Cell(Mean(cell.final, None, style=style), {}, {}, 1, 1, curve)
    text = f"{plan.clients} clients, {plan.f} of them Byzantine (attackers), after round {plan.rounds}."
    text = " ".join([text, *write_verdict(outcome), *outcome.notes])
    table = Table("", plan.aggregators, rows, ("aggregator", "attack"), cells)
    by_attack = {(attack, aggregator): cell for (aggregator, attack), cell in cells.items()}
    title = f"{plan.metric} (%)" if plan.is_accuracy else ""
    printed = Table(title, rows, plan.aggregators, ("attack", "aggregator"), by_attack)
    axis = None if plan.is_accuracy else _choose_axis_limits(outcome)
    sections = _render_weights(outcome)
    if verdict := judge_demo(outcome):
        sections += f"<h2>Verdict of that run</h2>{render_verdict(verdict)}"
    if outcome.advice:
        *steps, code = map(escape, outcome.advice)
        sections += f"<h2>Protect the app</h2><p>{' '.join(steps)}</p><p><code>{code}</code></p>"
    sections += render_repeat_section(_rebuild_command(context)) if context else ""
    meanings = "<br>".join(f"<b>{escape(name)}</b>: {meaning}" for name, meaning in explain_names(plan).items())
    page = render_sweep_page(
        plan.title,
        text,
        [table],
        axis=axis,
        more=sections,
        label=plan.metric,
        default=plan.recommended,
        maps=[printed],
        legend=f"<p>{meanings}</p>",
    )
    try:
        replace_file(path, page)
    except OSError as error:
        raise ByzflowError(
            f"{path} cannot be written: {error.strerror}; free disk space, or use another --out"
        ) from None
    return path


def _render_weights(outcome: Outcome) -> str:
    """Return the section with each client's weight in the last round, if the aggregator gives weights."""
    cell = outcome.audited_cell
    if not cell.audit or not (weights := cell.audit[-1].weights):
        return ""
    rows = ""
    for node in range(outcome.plan.clients):
        sent = cell.attack if node < outcome.plan.f and cell.attack != "none" else "its update"
        weight = f"{weights[node]:.3f}" if node in weights else "-"
        rows += f"<tr><th>{node}</th><td>{escape(sent)}</td><td>{weight}</td></tr>"
    return (
        f"<h2>Client weights</h2><p>Round {cell.audit[-1].server_round}, with {escape(cell.aggregator)}.</p>"
        f"<table><thead><tr><th>node</th><th>sent</th><th>weight</th></tr></thead>{rows}</table>"
    )


def _rebuild_command(context: click.Context) -> list[str]:
    """Return the command with all of its settings, but without the options for its output."""
    words = ["byzflow", str(context.command.name)]
    for parameter in context.command.params:
        setting = context.params.get(str(parameter.name))
        if parameter.name in ("out", "as_json") or setting is None or setting == "":
            continue
        for value in setting if parameter.multiple else [setting]:
            words += [parameter.opts[0], str(value)] if isinstance(parameter, click.Option) else [str(value)]
    return words


def _choose_axis_limits(outcome: Outcome) -> tuple[float, float]:
    """Return limits that fit the run with the smallest values, with half as much room. An attack can give any value."""
    runs = [[value for value in cell.accuracies if math.isfinite(value)] for cell in outcome.cells]
    smallest = min(filter(None, runs), key=lambda values: max(map(abs, values)), default=[1.0])
    end = 1.5 * max(map(abs, smallest)) or 1.0
    return (-end if min(smallest) < 0 else 0.0), end
