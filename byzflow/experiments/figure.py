"""The heat maps or the curves of a sweep as a figure for a paper."""

import io
from collections.abc import Sequence
from textwrap import fill
from typing import TYPE_CHECKING, Any

from byzflow.errors import ByzflowError
from byzflow.experiments.report import compute_value_range
from byzflow.pages.style import has_unit, pick_colours
from byzflow.pages.sweep_page import choose_line_style, format_axis_label, group_into_panels
from byzflow.pages.tables import Table

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# In inches: a cell, a letter, the gap between maps, and the text width of a page with two columns.
CELL_WIDTH, CELL_HEIGHT, CHAR_WIDTH, GAP, PAGE_WIDTH = 0.76, 0.27, 0.065, 0.25, 7.0
BAR_SIZE, PANEL_SIZE = (0.1, 0.8), (1.9, 1.3)  # width and height of the smallest colour bar, and of a panel of curves
BAR_STEPS, PANELS_PER_LINE = 50, 3


def render_figure(
    tables: Sequence[Table], kind: str, *, curves: bool = False, note: str = "", per_line: int | None = None
) -> bytes:
    """Return a heat map for each table, or their `curves` over the rounds, all in one "pdf" or "svg".

    `per_line` is the number of panels of curves in a line. They get narrower if the page is not wide enough.
    Raises ByzflowError if matplotlib is missing, or if there is no curve to draw.
    """
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError:
        raise ByzflowError(f"--format {kind} needs matplotlib: pip install matplotlib") from None
    file, no_date = io.BytesIO(), {"CreationDate" if kind == "pdf" else "Date": None}
    fonts: dict[Any, Any] = {"font.size": 8, "text.parse_math": False, "pdf.fonttype": 42, "svg.fonttype": "none"}
    with rc_context(fonts | {"svg.hashsalt": "byzflow"}):  # TrueType, as publishers ask; equal runs give equal files
        canvas = Figure(figsize=(1, 1))
        if curves:
            _draw_curves(canvas, tables, per_line or PANELS_PER_LINE)
        else:
            _draw_heat_maps(canvas, tables)
        if note:
            box = canvas.get_tightbbox()
            canvas.text(box.x0, box.y0 - GAP / 2, fill(note, int(max(box.width, 3) / CHAR_WIDTH)), size=7, va="top")
        canvas.savefig(file, format=kind, bbox_inches="tight", pad_inches=0.02, metadata=no_date)
    return file.getvalue()


def _draw_heat_maps(canvas: Figure, tables: Sequence[Table]) -> None:
    """Draw the heat maps, with a colour bar at the end of their first line. Metrics with a unit have no colours."""
    width, height = CELL_WIDTH * len(tables[0].columns), CELL_HEIGHT * len(tables[0].rows)
    left = CHAR_WIDTH * max(len(str(row)) for row in tables[0].rows)
    per_line = max(1, int((PAGE_WIDTH - left - 2 * GAP) // (width + GAP)))
    line_height = height + 3 * GAP  # titles and the names of the columns
    for index, table in enumerate(tables):
        line, column = divmod(index, per_line)
        axes = canvas.add_axes((column * (width + GAP), -line * line_height, width, height))
        _draw_heat_map(axes, table, show_row_names=column == 0)
    if all(has_unit(table.metric) for table in tables):
        return
    bar_left = min(per_line, len(tables)) * (width + GAP) - GAP / 2
    bar = canvas.add_axes((bar_left, 0, BAR_SIZE[0], max(height, BAR_SIZE[1])))
    for step in range(BAR_STEPS):  # matplotlib's own colour bar would be a bitmap
        bar.axhspan(step / BAR_STEPS, 1, color=pick_colours((step + 0.5) / BAR_STEPS)[0], linewidth=0)
    bar.set(xticks=[], yticks=[0, 0.5, 1], ylim=(0, 1), ylabel=format_axis_label(tables))
    if tables[0].style.percent:
        bar.set_yticklabels(["0 %", "50 %", "100 %"])
    bar.yaxis.tick_right()
    bar.yaxis.set_label_position("right")
    bar.spines[:].set_visible(False)


def _draw_curves(canvas: Figure, tables: Sequence[Table], per_line: int) -> None:
    """Draw the curves with their bands, and one legend above them."""
    panels, (width, height) = group_into_panels(tables), PANEL_SIZE
    if not any(len(cell.curve) > 1 for lines in panels.values() for cell in lines.values()):
        raise ByzflowError(
            "--curves needs two measured rounds: finish a sweep with metrics.every < federation.rounds; "
            "AUC has a curve if it is metrics.score, and recalls and sites have none"
        )
    bottom, top = compute_value_range(tables) or (0, 1)
    width = min(width, (PAGE_WIDTH - GAP) / per_line - GAP)
    for index, (title, lines) in enumerate(panels.items()):
        line, column = divmod(index, per_line)
        axes = canvas.add_axes((column * (width + GAP), -line * (height + 3.5 * GAP), width, height))
        for number, cell in enumerate(lines.values()):
            (colour, dashes), rounds, means = choose_line_style(number), list(cell.curve), cell.curve.values()
            low, high = ([mean.band[end] for mean in means] for end in (0, 1))
            axes.fill_between(rounds, low, high, color=colour, alpha=0.15, linewidth=0)
            axes.plot(rounds, [mean.value for mean in means], color=colour, linewidth=1.2, dashes=dashes)
        if tables[0].style.percent and top == 1:
            axes.yaxis.set_major_formatter(lambda value, _: f"{100 * value:.0f} %")
        ylabel = "" if column else format_axis_label(tables)
        axes.set(xlim=(0, None), ylim=(bottom, 1.01 * top), xlabel="round", ylabel=ylabel)
        axes.set_title(fill(title, int(width / CHAR_WIDTH)), size=8)
        axes.locator_params("x", integer=True, nbins=4)
        axes.tick_params(labelleft=not column)
        axes.spines[["top", "right"]].set_visible(False)
        if not index:
            corner = (0, 1 + 1.5 * GAP / height)
            axes.legend(axes.lines, list(lines), loc=corner, ncols=min(per_line, len(panels)), frameon=False)


def _draw_heat_map(axes: Axes, table: Table, show_row_names: bool) -> None:
    for (y, row), (x, column) in ((r, c) for r in enumerate(table.rows) for c in enumerate(table.columns)):
        cell = table.cells[row, column]
        share = None if cell.mean is None else 0 if cell.mean.has_unit else cell.mean.value
        background, foreground = ("#ffffff", "#1a1a1a") if share is None else pick_colours(share)
        axes.fill_between((x, x + 1), y, y + 1, color=background, edgecolor="#ffffff", linewidth=1)
        size = 8 if cell.done == cell.wanted and not has_unit(table.metric) and table.style.spread != "range" else 6
        text = str(cell).replace(" (", "\n(").replace(" [", "\n[")
        axes.text(x + 0.5, y + 0.5, text, size=size, color=foreground, ha="center", va="center")
    axes.set(xlim=(0, len(table.columns)), ylim=(len(table.rows), 0), title=table.title, xlabel=table.heads[1])
    names = [str(value) or table.metric for value in table.columns]
    angle, end = (20, "right") if CHAR_WIDTH * max(map(len, names)) > CELL_WIDTH else (0, "center")
    axes.set_xticks([x + 0.5 for x in range(len(names))], names, rotation=angle, ha=end)
    row_names = [str(row) if show_row_names else "" for row in table.rows]
    axes.set_yticks([y + 0.5 for y in range(len(row_names))], row_names)
    axes.set_ylabel(table.heads[0] if show_row_names else "")
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
