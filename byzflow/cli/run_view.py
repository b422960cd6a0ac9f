"""The live view of a run in a terminal: rounds, curves, and a line for each node."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean

from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.segment import SegmentLines
from rich.table import Table
from rich.text import Text

from byzflow.common.metric_names import drop_recalls, format_recalls
from byzflow.errors import sanitize_line
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.rounds import Round

BARS = "▁▂▃▄▅▆▇█"
CURVE_WIDTH = 48  # characters
MAX_NODES_SHOWN = 24
MAX_NAME_CHARS, MAX_REASON_CHARS = 40, 300
STATE_STYLES = {
    "suspect": "bold red",
    "lost": "bold red",
    "failed": "red",
    "rejected": "yellow",
    "missing": "yellow",
    "unusual": "cyan",
    "away": "dim",
    "connected": "green",
}
"""The states of a node, in the order of the table."""
Statuses = Mapping[str, tuple[str, str]]
"""The state of each node and its reason, by the node's name."""


def render_live_view(
    rounds: Sequence[Round],
    total: int | None,
    title: str,
    statuses: Statuses | None = None,
    *,
    unit: str = "round",
    max_nodes: int = MAX_NODES_SHOWN,
) -> RenderableType:
    """Return the view of a run after these rounds, of a `total` if it is known. `statuses` replace the last round's."""
    number = rounds[-1].number if rounds else 0
    seconds = [round.seconds for round in rounds if round.seconds is not None]
    head = Table.grid(padding=(0, 1))
    head.add_row(
        Text(title, "bold"),
        *([ProgressBar(total, number, width=30, complete_style="cyan", finished_style="green")] if total else []),
        Text(f"{unit} {number}" + (f"/{total}" if total else ""), "cyan"),
        Text(f"{fmean(seconds):.3g} s a round" if seconds else "", "dim"),
    )
    curves = Table.grid(padding=(0, 1))
    for name in dict.fromkeys(name for round in rounds for name in drop_recalls(round.metrics)):
        values = [round.metrics[name] for round in rounds if name in round.metrics]
        label = Text(sanitize_line(name, MAX_NAME_CHARS), "bold")
        curves.add_row(label, Text(draw_sparkline(values), "green"), Text(f"{values[-1]:.4g}"))
    last = next((round.metrics for round in reversed(rounds) if round.metrics), {})
    table = _make_node_table(rounds, {**_list_round_statuses(rounds), **(statuses or {})}, max_nodes)
    return Group(head, curves, *(Text(sanitize_line(line)) for line in format_recalls(last)), Text(), table)


def _list_round_statuses(rounds: Sequence[Round]) -> Statuses:
    statuses: dict[str, tuple[str, str]] = {}
    for last in rounds[-1:]:
        statuses |= dict.fromkeys(last.participants, ("connected", ""))
        reasons = {
            "unusual": last.unusual,
            "missing": last.missing,
            "suspect": last.suspects,
            "rejected": last.rejected,
            "failed": last.failed,
        }
        statuses |= {name: (state, why) for state, texts in reasons.items() for name, why in (texts or {}).items()}
    return statuses


def _make_node_table(rounds: Sequence[Round], statuses: Statuses, max_nodes: int) -> Table:
    """Return a table of the nodes. Those with a problem come first, and of too many others the lowest weights."""
    weights = next((round.weights for round in reversed(rounds) if round.weights), {})
    attackers = set(rounds[-1].attackers) if rounds else set()
    refused = Counter(name for round in rounds for name in round.rejected)
    names = sorted(statuses, key=lambda name: weights.get(name, 0.0)) if len(statuses) > max_nodes else [*statuses]
    names.sort(key=lambda name: list(STATE_STYLES).index(statuses[name][0]))
    max_weight = max(weights.values(), default=0.0)
    table = Table(box=None, header_style="bold", padding=(0, 2, 0, 0), expand=True)
    for heading in ("participant", "state", "weight", "", "refused"):
        table.add_column(heading, justify="right" if heading in ("weight", "refused") else "left", no_wrap=True)
    table.add_column("why", overflow="ellipsis", no_wrap=True, ratio=1)
    for name in names[:max_nodes]:
        (state, reason), weight = statuses[name], weights.get(name)
        colour = "red" if name in attackers else "cyan"
        table.add_row(
            Text(sanitize_line(name, MAX_NAME_CHARS) + " (Byzantine)" * (name in attackers), colour),
            Text(state, STATE_STYLES[state]),
            "" if weight is None else f"{weight:.{3 if max_weight > 0.02 else 5}f}",
            Text("" if weight is None else _draw_bar(weight, max_weight), colour),
            f"{refused[name]}x" if refused[name] else "",
            Text(sanitize_line(reason, MAX_REASON_CHARS)),
        )
    if len(names) > max_nodes:
        table.add_row(f"and {len(names) - max_nodes:,} more")
    return table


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


def render_run_file(run: RunFile, console: Console, reserved_lines: int = 0) -> RenderableType:
    """Return the view with as many participants as the terminal has lines for, above the whole verdict."""
    if (verdict := run.judge()) is None:
        return Text("no round has ended")
    faults = {
        name: ("suspect", why) for step in run.rounds if run.faults for name, why in (step.suspects or {}).items()
    }
    render = partial(render_live_view, run.rounds, None, sanitize_line(run.path.name), faults, unit=verdict.unit)
    ending = Text(f"\n{verdict}")
    height = max(0, console.height - reserved_lines - len(console.render_lines(ending)))
    max_nodes = max(0, height - len(console.render_lines(render(max_nodes=0))))
    return Group(SegmentLines(console.render_lines(render(max_nodes=max_nodes))[:height], new_lines=True), ending)
