"""The page of a sweep: heat maps and curves in one HTML file without scripts."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from html import escape
from math import isnan

from byzflow.pages.style import COLOURS, format_metric, has_unit, pick_colours, render_head
from byzflow.pages.tables import SUCCESS, Cell, Table


def render_repeat_section(words: Iterable[str]) -> str:
    return f"<h2>Repeat it</h2><p><code>{escape(shlex.join(words))}</code></p>"


def render_sweep_page(
    title: str,
    text: str,
    tables: Sequence[Table],
    failed: Iterable[str] = (),
    axis: tuple[float, float] | None = None,
    more: str = "",
    *,
    label: str = "",
    default: str = "",
    maps: Sequence[Table] = (),
    legend: str = "",
) -> str:
    """Return one HTML page without scripts: a heat map for each table, and curves over rounds.

    Values that are no accuracies need the lowest and the highest value of their `axis`. Their tables have no colours.
    `more` is HTML for the end of the page. `label` names the values on the axis, in place of the tables' metrics.
    The curves of the row `default` are marked as recommended, and lie above the others. `maps` replace the tables in
    the heat maps, and the HTML of `legend` follows them.
    """
    heat_maps = "".join(_render_heat_map(table, axis is None) for table in maps or tables)
    failures = "".join(f'<p class="bad">Failed: {escape(error)}</p>' for error in failed)
    return (
        f"{render_head(title)}<p>{escape(text)}</p>"
        f'{failures}<div class="maps">{heat_maps}</div>{legend}'
        f"{_render_curves(tables, axis or (0, 1), label or format_axis_label(tables), default)}{more}</html>\n"
    )


def render_folded_maps(text: str, tables: Sequence[Table]) -> str:
    """Return a section with the heat maps of further metrics, each of which opens by a click."""
    sections = ""
    for metric in dict.fromkeys(table.metric for table in tables):
        name, coloured = format_metric(metric), not has_unit(metric)
        maps = "".join(
            _render_heat_map(replace(table, title=table.title.removesuffix(name).rstrip(", ")), coloured)
            for table in tables
            if table.metric == metric
        )
        sections += f'<details><summary>{escape(name)}</summary><div class="maps">{maps}</div></details>'
    return f"<h2>More metrics</h2><p>{escape(text)}</p>{sections}" if sections else ""


def _render_heat_map(table: Table, coloured: bool) -> str:
    corner = escape(" \\ ".join(filter(None, table.heads)))
    columns = "".join(f"<th>{escape(str(column) or table.metric)}</th>" for column in table.columns)
    body = ""
    for row in table.rows:
        cells = "".join(_render_cell(table.cells[row, column], coloured) for column in table.columns)
        body += f"<tr><th>{escape(str(row))}</th>{cells}</tr>"
    caption = f"<caption>{escape(table.title)}</caption>" if table.title else ""
    table_head = f"<thead><tr><th>{corner}</th>{columns}</tr></thead>"
    return f"<div><table>{caption}{table_head}<tbody>{body}</tbody></table></div>"


def _render_cell(cell: Cell, coloured: bool) -> str:
    if cell.mean is None:
        return f'<td class="open">{escape(str(cell))}</td>'
    background, foreground = pick_colours(cell.mean.value if coloured else 0)
    style, details = f"background:{background};color:{foreground}", escape(cell.format_details())
    return f'<td style="{style}" title="{details}">{escape(str(cell))}<small>{details}</small></td>'


PANEL_WIDTH, PANEL_HEIGHT, LEFT_MARGIN, TOP_MARGIN, BOTTOM_MARGIN = 244, 134, 42, 8, 16
MAX_LABEL_CHARS = 24  # more do not fit beside a panel


def format_axis_label(tables: Sequence[Table]) -> str:
    metrics = dict.fromkeys(table.metric for table in tables)
    names = [format_metric(metric) if metric == SUCCESS else f"test {format_metric(metric)}" for metric in metrics]
    return ",\n".join(names) if len(names) < 3 else "test metrics"


def group_into_panels(tables: Sequence[Table]) -> dict[str, dict[str, Cell]]:
    """Return the curves by panel and line.

    One table has a panel for each column and a line for each row. Several have a panel for each cell, and a line each.
    """
    first = tables[0]

    def format_title(head: str, value: object) -> str:
        return str(value) if value in first.names else f"{head} {value}".strip()

    panels: dict[str, dict[str, Cell]] = {}
    for row in first.rows if len(tables) > 1 else ():
        for column in first.columns:
            title = ", ".join(format_title(head, x) for head, x in zip(first.heads, (row, column), strict=True) if head)
            panels[title] = {table.title or table.metric: table.cells[row, column] for table in tables}
    for column in first.columns if len(tables) == 1 else ():
        title = format_title(first.heads[1], column)
        panels[title] = {str(row): first.cells[row, column] for row in first.rows}
    return panels


def _render_curves(tables: Sequence[Table], axis: tuple[float, float], label: str, default: str) -> str:
    """Return the panels with their legend; "" if there are no curves. Lines of one colour have other dashes."""
    panels = group_into_panels(tables)
    lines = next(iter(panels.values()))
    has_curves = any(len(cell.curve) > 1 for panel in panels.values() for cell in panel.values())
    if not has_curves:
        return ""
    strokes = {line: _format_stroke(number, line == default) for number, line in enumerate(lines)}
    sample = '<span><svg width="34" height="8"><path d="M0 4H34" {}/></svg> {}</span> '
    names = {line: f"<b>{escape(line)} (recommended)</b>" if line == default else escape(line) for line in lines}
    key = "".join(sample.format(stroke, names[line]) for line, stroke in strokes.items())
    figures = "".join(
        f"<figure><figcaption>{escape(title)}</figcaption>{_render_panel(lines, axis, label, default)}</figure>"
        for title, lines in panels.items()
    )
    return f'<h2>Round by round</h2><p class="key">{key}</p><div class="curves">{figures}</div>'


def choose_line_style(number: int) -> tuple[str, tuple[float, ...]]:
    """Return the colour and the dashes of a curve."""
    dots, colour = divmod(number, len(COLOURS))
    return COLOURS[colour], (4, 1.5, *(1, 1.5) * (dots - 1)) if dots else ()


def _format_stroke(number: int, is_default: bool) -> str:
    colour, dashes = choose_line_style(number)
    pattern = f' stroke-dasharray="{" ".join(f"{2 * dash:g}" for dash in dashes)}"' if dashes else ""
    width = 'stroke-width="4" stroke-opacity=".75"' if is_default else 'stroke-width="1.8"'  # others show through
    return f'fill="none" stroke="{colour}" {width}{pattern}'


def _render_panel(lines: Mapping[str, Cell], axis: tuple[float, float], label: str, default: str) -> str:
    """Return curves with their bands as SVG, cut at the ends of the axis."""
    low, high = axis
    last = max((round for cell in lines.values() for round in cell.curve), default=0)

    def format_point(round: int, value: float) -> str:
        down = 1 - min(1, max(0, (value - low) / (high - low)))
        x = LEFT_MARGIN + (PANEL_WIDTH - LEFT_MARGIN) * round / max(1, last)
        return f"{x:.1f},{TOP_MARGIN + (PANEL_HEIGHT - BOTTOM_MARGIN - TOP_MARGIN) * down:.1f}"

    turn = f"translate(9 {(TOP_MARGIN + PANEL_HEIGHT - BOTTOM_MARGIN) / 2:g}) rotate(-90)"
    shown = label if len(label) <= MAX_LABEL_CHARS else "value"
    svg = f'<text transform="{turn}" text-anchor="middle">{escape(shown)}</text>'
    for value in (low, (low + high) / 2, high):
        x, y = format_point(0, value).split(",")
        svg += f'<path d="M{x} {y}H{PANEL_WIDTH}" stroke="#ddd"/>'
        svg += f'<text x="{LEFT_MARGIN - 4}" y="{y}" dy="3" text-anchor="end">{value:.3g}</text>'
    for number, (line, cell) in sorted(enumerate(lines.items()), key=lambda entry: entry[1][0] == default):
        means = {round: mean for round, mean in cell.curve.items() if not isnan(mean.value)}
        upper = [format_point(round, mean.band[1]) for round, mean in means.items()]
        lower = [format_point(round, mean.band[0]) for round, mean in means.items()]
        middle = " ".join(format_point(round, mean.value) for round, mean in means.items())
        if upper != lower:
            fill = choose_line_style(number)[0]
            svg += f'<polygon points="{" ".join([*upper, *reversed(lower)])}" fill="{fill}" opacity=".15"/>'
        svg += f'<polyline points="{middle}" {_format_stroke(number, line == default)}/>'
    caption, width, height = f"round {last}" if last else "no runs", PANEL_WIDTH, PANEL_HEIGHT
    svg += f'<text x="{width}" y="{height - 2}" text-anchor="end">{caption}</text>'
    return f'<svg width="{width}" height="{height}" viewBox="0 0 {width} {height}" role="img">{svg}</svg>'
