"""The live view of a run in a terminal: rounds, curves, and a line for each node."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from byzflow.common.metric_names import drop_recalls
from byzflow.federation.federation import Federation
from byzflow.federation.result_text import format_recalls
from byzflow.federation.round_report import RoundReport
from byzflow.federation.runtime.members import Member

BARS = "▁▂▃▄▅▆▇█"
CURVE_WIDTH = 48  # characters
MAX_NODES_SHOWN = 24


def render_live_view(federation: Federation, rounds: int, title: str) -> RenderableType:
    """Return the view of a federation after some of its `rounds`."""
    history = federation.history
    rounds_done = len(history)
    head = Table.grid(padding=(0, 1))
    head.add_row(
        Text(title, "bold"),
        ProgressBar(rounds, rounds_done, width=30, complete_style="cyan", finished_style="green"),
        Text(f"round {rounds_done}/{rounds}", "cyan"),
        Text(f"{fmean(report.seconds for report in history):.3g} s a round" if rounds_done else "", "dim"),
    )
    curves = Table.grid(padding=(0, 1))
    for name in dict.fromkeys(name for report in history for name in drop_recalls(report.metrics)):
        values = history.metric(name)
        curves.add_row(Text(name, "bold"), Text(draw_sparkline(values), "green"), Text(f"{values[-1]:.4g}"))
    last = next((report.metrics for report in reversed(history) if report.metrics), {})
    table = _make_node_table(federation, history[-1] if rounds_done else None)
    return Group(head, curves, *map(Text, format_recalls(last)[:1]), Text(), table)


def _make_node_table(federation: Federation, report: RoundReport | None) -> Table:
    """Return a table of the nodes: their state in the last round, the reason, and their last weights."""
    table = Table(box=None, header_style="bold", padding=(0, 2, 0, 0))
    for name in ("node", "role", "state", "weight", "", "refused"):
        table.add_column(name, justify="right" if name in ("weight", "refused") else "left", no_wrap=True)
    table.add_column("why", overflow="ellipsis", no_wrap=True)
    rows = [(member, *get_node_status(member, report)) for member in federation.members.values()]
    rows.sort(key=lambda row: row[1] == "connected")  # stable: nodes with a problem come first
    weights = next((past.weights for past in reversed(federation.history) if past.weights), {})
    max_weight = max(weights.values(), default=0.0)
    for member, status, reason in rows[:MAX_NODES_SHOWN]:
        weight = weights.get(member.id)
        refused = sum(member.id in past.rejected for past in federation.history)
        table.add_row(
            Text(federation.observer.site_names.get(member.id, str(member.id)), "red" if member.byzantine else "cyan"),
            Text("Byzantine" if member.byzantine else member.role, "red" if member.byzantine else ""),
            Text(status, STATE_STYLES[status]),
            "" if weight is None else f"{weight:.3f}",
            Text("" if weight is None else _draw_bar(weight, max_weight), "red" if member.byzantine else "cyan"),
            f"{refused}x" if refused else "",
            Text(reason),
        )
    if len(rows) > MAX_NODES_SHOWN:
        table.add_row("...", f"{len(rows) - MAX_NODES_SHOWN} more", *[""] * 5)
    return table


STATE_STYLES = {
    "connected": "green",
    "rejected": "yellow",
    "missing": "yellow",
    "away": "dim",
    "failed": "red",
    "lost": "bold red",
}


def get_node_status(member: Member, report: RoundReport | None) -> tuple[str, str]:
    """Return the state of a node in the last round, and the reason."""
    if member.lost:
        return "lost", member.lost
    if report is not None and member.id in report.errors:
        return "failed", report.errors[member.id]
    if report is not None and member.id in report.rejected:
        return "rejected", report.rejected[member.id]
    if report is not None and member.id in report.away:
        return "away", "skipped the round: churn"
    if report is not None and member.id in report.missing:
        return "missing", "did not answer in time"
    return "connected", report.events.get(member.id, "") if report is not None else ""


def draw_sparkline(values: Sequence[float], width: int = CURVE_WIDTH) -> str:
    """Return numbers as a line of at most `width` bars, from the lowest to the highest value."""
    if len(values) > width:
        cuts = [round(k * len(values) / width) for k in range(width + 1)]
        values = [values[end - 1] for end in cuts[1:]]
    finite = [value for value in values if math.isfinite(value)]
    low, high = min(finite, default=0.0), max(finite, default=0.0)
    span = high - low
    return "".join(
        "×" if not math.isfinite(value) else BARS[int((value - low) / span * 7.999) if span else 3] for value in values
    )


def _draw_bar(value: float, max_weight: float, width: int = 8) -> str:
    """Return a value as a bar of fixed width, full at `max_weight`."""
    share = value / max_weight if max_weight > 0 and math.isfinite(value) else 0.0
    return ("━" * round(max(0.0, share) * width)).ljust(width)
