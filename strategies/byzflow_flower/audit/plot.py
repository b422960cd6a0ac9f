"""A run's audit as a picture, nodes by rounds: weights, distances and the verdict."""

import math
from collections.abc import Sequence
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING

from byzflow.common.files.output_files import replace_file
from byzflow.errors import ByzflowError
from byzflow.verdicts.verdict import SUSPECT
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.audit.table import NodeAudit, compute_relative_distances, compute_relative_weights

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

INK, SOFT, EMPTY, MALFORMED, SILENT = "#222222", "#666666", "#f4f4f4", "#b2182b", "#777777"
MAX_NODES = 60  # the most suspect ones; more rows would be too small to read

# In inches: margins and gaps; below, the height of a row and the width of a letter.
TOP, BOTTOM, RIGHT, GAP, BAR, SCALE = 0.95, 1.0, 0.3, 0.25, 1.3, 0.11
ROW, LETTER = 0.21, 0.082


def save_audit_plot(rounds: Sequence[RoundAudit], nodes: Sequence[NodeAudit], path: Path) -> None:
    """Save the picture in the format of the path's suffix. Raises ByzflowError without matplotlib or write access."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise ByzflowError("--plot needs matplotlib: pip install matplotlib") from None
    shown = list(nodes[:MAX_NODES])
    left = LETTER * max(len(node.name or node.node) for node in shown) + 0.45
    panel = min(6.0, max(2.6, 0.16 * len(rounds)))
    panel_height = max(1.2, ROW * len(shown))
    width, height = left + 2 * panel + BAR + 2 * GAP + RIGHT, TOP + panel_height + BOTTOM
    figure = Figure(figsize=(width, height), dpi=150, facecolor="white")

    def add_panel(x: float, panel_width: float) -> Axes:
        return figure.add_axes((x / width, BOTTOM / height, panel_width / width, panel_height / height))

    weights, distances, findings = (
        add_panel(left, panel),
        add_panel(left + panel + GAP, panel),
        add_panel(width - RIGHT - BAR, BAR),
    )
    _draw_heatmap(weights, rounds, shown, [compute_relative_weights(audit) for audit in rounds], "PuOr")
    _draw_heatmap(distances, rounds, shown, [compute_relative_distances(audit) for audit in rounds], "RdYlBu_r")
    _draw_findings(findings, shown)
    weights.set_yticks(
        range(len(shown)), [node.name or node.node for node in shown], fontsize=8, color=INK, parse_math=False
    )
    for label, node in zip(weights.get_yticklabels(), shown, strict=True):
        if node.finding == SUSPECT:
            label.set(color=MALFORMED, fontweight="bold")
    weights.set_ylabel("node", fontsize=9, color=INK)
    weights.set_title("weight / equal share", fontsize=10, color=INK, pad=6)
    distances.set_title("distance to the result / median", fontsize=10, color=INK, pad=6)
    for axes, x in ((weights, left), (distances, left + panel + GAP)):
        bar = figure.add_axes((x / width, 0.3 / height, 0.55 * panel / width, SCALE / height))
        figure.colorbar(axes.images[0], cax=bar, orientation="horizontal", ticks=[0, 1, 2])
        bar.set_xticklabels(["0", "1", "2 or more"])
        bar.tick_params(labelsize=7.5, colors=SOFT, length=2)
        bar.spines[:].set_visible(False)
    _draw_title_and_legend(figure, rounds, len(shown), len(nodes), width, height)
    try:
        figure.savefig(picture := BytesIO(), format=path.suffix[1:] or None)
        replace_file(path, picture.getvalue())
    except (OSError, ValueError) as error:
        raise ByzflowError(f"cannot save the picture {path}: {error}") from None


def _draw_title_and_legend(
    figure: Figure, rounds: Sequence[RoundAudit], shown: int, nodes: int, width: float, height: float
) -> None:
    scope = f"{nodes} nodes" if shown == nodes else f"the {shown} most suspect of {nodes} nodes"
    text = f"{len(rounds)} rounds, {scope}, {rounds[-1].operator}"
    figure.text(
        0.2 / width, 1 - 0.24 / height, "Client weights", fontsize=13, fontweight="bold", color=INK, va="center"
    )
    figure.text(0.2 / width, 1 - 0.5 / height, text, fontsize=9, color=SOFT, va="center")
    x = 1 - (RIGHT + BAR) / width
    legend = (("×", MALFORMED, "malformed"), ("·", SILENT, "error or silence"), ("–", SILENT, "excluded"))
    for line, (mark, colour, meaning) in enumerate(legend):
        y = (0.52 - 0.17 * line) / height
        figure.text(x, y, mark, fontsize=10, fontweight="bold", color=colour, ha="center", va="center")
        figure.text(x + 0.12 / width, y, meaning, fontsize=8, color=SOFT, va="center")


def _draw_heatmap(
    axes: Axes, rounds: Sequence[RoundAudit], nodes: Sequence[NodeAudit], values: Sequence[dict[int, float]], cmap: str
) -> None:
    """Draw a cell for each node and round, on a scale from 0 to 2, with marks where a reply was rejected."""
    from matplotlib import colormaps

    table = [[column.get(int(node.node), math.nan) for column in values] for node in nodes]
    axes.imshow(table, cmap=colormaps[cmap].with_extremes(bad=EMPTY), vmin=0, vmax=2, aspect="auto")
    rows = {int(node.node): row for row, node in enumerate(nodes)}
    draw_mark = partial(axes.text, ha="center", va="center")
    for column, audit in enumerate(rounds):
        replied = audit.weights.keys() | audit.distances.keys()
        rejected = {entry.node_id: entry.malformed for entry in audit.rejected if entry.node_id not in replied}
        for node, malformed in rejected.items():
            if node in rows:
                mark, colour = ("×", MALFORMED) if malformed else ("·", SILENT)
                draw_mark(column, rows[node], mark, color=colour, fontsize=9, fontweight="bold")
        for node in (*audit.excluded, *audit.exclusions):
            if node in rows and node not in rejected:
                draw_mark(column, rows[node], "–", color="white" if node in replied else SILENT, fontsize=8)
    for edge in range(1, len(nodes)):
        axes.axhline(edge - 0.5, color="white", linewidth=0.8)
    if len(rounds) <= 60:
        for edge in range(1, len(rounds)):
            axes.axvline(edge - 0.5, color="white", linewidth=0.4)
    step = max(1, math.ceil(len(rounds) / 10))
    ticks = range(0, len(rounds), step)
    axes.set_xticks(ticks, [str(rounds[tick].server_round) for tick in ticks], fontsize=8, color=INK)
    axes.set_xlabel("round", fontsize=9, color=INK, labelpad=2)
    axes.set_yticks([])
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)


def _draw_findings(axes: Axes, nodes: Sequence[NodeAudit]) -> None:
    for row, node in enumerate(nodes):
        text = ", ".join(filter(None, [node.finding, "excluded" if node.excluded else ""]))
        axes.text(0, row, text, fontsize=8, color=MALFORMED if node.finding == SUSPECT else SOFT, va="center")
    axes.set_ylim(len(nodes) - 0.5, -0.5)
    axes.set_title("verdict", fontsize=10, color=INK, pad=6, loc="left")
    axes.set_axis_off()
