"""The heat maps or the curves of a sweep as a figure for a paper."""

from __future__ import annotations

import io
from collections.abc import Sequence
from textwrap import fill
from typing import TYPE_CHECKING, Any

from byzflow.errors import ByzflowError
from byzflow.experiments.page import LINES, panels_of
from byzflow.experiments.report import SUCCESS, Table, has_unit, label, shade, value_range

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# In inches: a cell, a letter, the gap between maps, and the text width of a page with two columns.
WIDE, TALL, LETTER, GAP, PAGE = 0.76, 0.27, 0.065, 0.25, 7.0
BAR, PANEL = (0.1, 0.8), (1.9, 1.3)  # width and height of the smallest colour bar, and of a panel of curves
SHADES = 50


def figure(made: Sequence[Table], kind: str, *, curves: bool = False) -> bytes:
    """Return a heat map for each table, or their `curves` over the rounds, all in one "pdf" or "svg".

    Raises ByzflowError if matplotlib is missing, or if there is no curve to draw.
    """
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError:
        raise ByzflowError(f"--format {kind} needs matplotlib: pip install matplotlib") from None
    file, undated = io.BytesIO(), {"CreationDate" if kind == "pdf" else "Date": None}
    letters: dict[Any, Any] = {"font.size": 8, "text.parse_math": False, "pdf.fonttype": 42, "svg.fonttype": "none"}
    with rc_context(
        letters | {"svg.hashsalt": "byzflow"}
    ):  # TrueType, as publishers ask; the same file for the same runs
        drawn = Figure(figsize=(1, 1))
        (_curves if curves else _maps)(drawn, made)
        drawn.savefig(file, format=kind, bbox_inches="tight", pad_inches=0.02, metadata=undated)
    return file.getvalue()


def _label(made: Sequence[Table]) -> str:
    metrics = dict.fromkeys(table.metric for table in made)
    names = [label(metric) if metric == SUCCESS else f"test {label(metric)}" for metric in metrics]
    return ",\n".join(names) if len(names) < 3 else "test metrics"


def _maps(drawn: Figure, made: Sequence[Table]) -> None:
    """Draw the heat maps, with a colour bar at the end of their first line. Metrics with a unit have no colours."""
    wide, tall = WIDE * len(made[0].columns), TALL * len(made[0].rows)
    left = LETTER * max(len(str(row)) for row in made[0].rows)
    beside = max(1, int((PAGE - left - 2 * GAP) // (wide + GAP)))
    below = tall + 3 * GAP  # titles and the names of the columns
    for place, table in enumerate(made):
        line, column = divmod(place, beside)
        _map(drawn.add_axes((column * (wide + GAP), -line * below, wide, tall)), table, first=column == 0)
    if all(has_unit(table.metric) for table in made):
        return
    bar = drawn.add_axes((min(beside, len(made)) * (wide + GAP) - GAP / 2, 0, BAR[0], max(tall, BAR[1])))
    for step in range(SHADES):  # matplotlib's own colour bar would be a bitmap
        bar.axhspan(step / SHADES, 1, color=shade((step + 0.5) / SHADES)[0], linewidth=0)
    bar.set(xticks=[], yticks=[0, 0.5, 1], ylim=(0, 1), ylabel=_label(made))
    bar.yaxis.tick_right()
    bar.yaxis.set_label_position("right")
    bar.spines[:].set_visible(False)


def _curves(drawn: Figure, made: Sequence[Table]) -> None:
    """Draw the curves with their 95 % bands, and one legend above them."""
    panels, (wide, tall) = panels_of(made), PANEL
    if not any(len(cell.curve) > 1 for lines in panels.values() for cell in lines.values()):
        raise ByzflowError(
            "--curves needs two measured rounds: finish a sweep with metrics.every < federation.rounds; "
            "AUC has a curve if it is metrics.score, and recalls and sites have none"
        )
    bottom, top = value_range(made) or (0, 1)
    beside = int(PAGE // (wide + GAP))
    for place, (title, lines) in enumerate(panels.items()):
        line, column = divmod(place, beside)
        axes = drawn.add_axes((column * (wide + GAP), -line * (tall + 3.5 * GAP), wide, tall))
        for number, cell in enumerate(lines.values()):
            dots, colour = divmod(number, len(LINES))
            dashes = (4, 1.5, *(1, 1.5) * (dots - 1)) if dots else ()
            rounds, means = list(cell.curve), cell.curve.values()
            low, high = ([mean.value + sign * (mean.margin or 0) for mean in means] for sign in (-1, 1))
            axes.fill_between(rounds, low, high, color=LINES[colour], alpha=0.15, linewidth=0)
            axes.plot(rounds, [mean.value for mean in means], color=LINES[colour], linewidth=1.2, dashes=dashes)
        axes.set(xlim=(0, None), ylim=(bottom, 1.01 * top), xlabel="round", ylabel="" if column else _label(made))
        axes.set_title(fill(title, int(wide / LETTER)), size=8)
        axes.locator_params("x", integer=True, nbins=4)
        axes.tick_params(labelleft=not column)
        axes.spines[["top", "right"]].set_visible(False)
        if not place:
            corner = (0, 1 + 1.5 * GAP / tall)
            axes.legend(axes.lines, list(lines), loc=corner, ncols=min(beside, len(panels)), frameon=False)


def _map(axes: Axes, table: Table, first: bool) -> None:
    """Draw a table; the first map of a line has the names of the rows."""
    for (y, row), (x, column) in ((r, c) for r in enumerate(table.rows) for c in enumerate(table.columns)):
        cell = table.cells[row, column]
        ground, ink = (
            ("#ffffff", "#1a1a1a") if cell.mean is None else shade(0 if cell.mean.has_unit else cell.mean.value)
        )
        axes.fill_between((x, x + 1), y, y + 1, color=ground, edgecolor="#ffffff", linewidth=1)
        size = 8 if cell.done == cell.wanted and not has_unit(table.metric) else 6
        axes.text(x + 0.5, y + 0.5, str(cell).replace(" (", "\n("), size=size, color=ink, ha="center", va="center")
    axes.set(xlim=(0, len(table.columns)), ylim=(len(table.rows), 0), title=table.title, xlabel=table.heads[1])
    names = [str(each) or table.metric for each in table.columns]
    angle, end = (20, "right") if LETTER * max(map(len, names)) > WIDE else (0, "center")
    axes.set_xticks([x + 0.5 for x in range(len(names))], names, rotation=angle, ha=end)
    axes.set_yticks([y + 0.5 for y in range(len(table.rows))], [str(each) if first else "" for each in table.rows])
    axes.set_ylabel(table.heads[0] if first else "")
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
