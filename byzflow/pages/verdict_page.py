"""The verdict of a run as HTML, and the pictures of shares and losses by round."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from html import escape
from math import inf
from statistics import fmean

from byzflow.errors import sanitize_line
from byzflow.pages.style import COLOURS
from byzflow.verdicts.participants import Entry
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import MAX_LINE_CHARS, Verdict, needs_attention, split_verdict

MAX_ROWS, MAX_COLUMNS, MAX_NAME_CHARS = 40, 60, 40
ROW_HEIGHT, MAX_WIDTH, MAX_CELL_WIDTH, CHAR_WIDTH = 18, 780, 40, 7.5
WIDTH, HEIGHT, MARGIN = 460, 170, 52  # of a curve
MAIN_COLOUR = COLOURS[1]
SHARE_COLOURS = {
    0.25: "#b35806",
    0.5: "#f1a340",
    0.8: "#fee0b6",
    1.3: "#e8e8ee",  # above the share of the others if a fifth is excluded
    2: "#b2abd2",
    inf: "#7b6bb0",
}
"""The colour of a share below each limit."""
TITLES = {"kind": "finding", "updates": "its updates", "reason": "why", "assessment": "a fault?"}
MARKS = {"suspects": "●", "rejected": "×", "failed": "×", "missing": "–"}


def render_verdict(verdict: Verdict) -> str:
    opening, entries, ending = split_verdict(verdict)
    headline, *others = map(escape_line, opening)
    body = "".join(f"<p>{line}</p>" for line in [f"<b>{headline}</b>", *others])
    body += _render_entries(entries[:MAX_ROWS])
    if more := entries[MAX_ROWS:]:
        body += f"<details><summary>{len(more):,} more</summary>{_render_entries(more)}</details>"
    body += "".join(f"<p>{escape_line(line)}</p>" for line in ending)
    style = "verdict findings" if needs_attention(verdict) else "verdict"
    return f'<div class="{style}">{body}</div>'


def _render_entries(entries: Sequence[Entry]) -> str:
    if not entries:
        return ""
    fields = [name for name in TITLES if any(getattr(entry, name) for entry in entries)]
    heads = "".join(f"<th>{TITLES[name]}</th>" for name in fields)
    rows = ""
    for entry in entries:
        cells = "".join(f"<td>{escape_line(getattr(entry, name))}</td>" for name in fields)
        rows += f"<tr><th>{escape_line(entry.format_participant())}</th>{cells}</tr>"
    return f"<table><thead><tr><th>participant</th>{heads}</tr></thead><tbody>{rows}</tbody></table>"


def escape_line(text: str) -> str:
    return escape(sanitize_line(text, MAX_LINE_CHARS))


def render_share_map(rounds: Sequence[Round], verdict: Verdict) -> str:
    """Return a row for each participant and a column for each round. Those of the verdict come first."""
    if any(round.weights for round in rounds):  # a federation finds weights only in the rounds that it evaluates
        rounds = [round for round in rounds if round.weights or round.rejected or round.missing or round.failed]
    size = -(-len(rounds) // MAX_COLUMNS)
    columns = [rounds[start : start + size] for start in range(0, len(rounds), size)]
    shares = [_average_shares(column) for column in columns]
    names = list(dict.fromkeys(name for round in rounds for name in round.participants))
    if len(names) > MAX_ROWS:
        names.sort(key=lambda name: fmean([column[name] for column in shares if name in column] or [1.0]))
    names = list(dict.fromkeys([*(finding.participant for finding in verdict.findings), *names]))
    labels = {name: sanitize_line(name, MAX_NAME_CHARS) for name in names[:MAX_ROWS]}
    left, width = CHAR_WIDTH * max(map(len, labels.values()), default=0) + 12, MAX_WIDTH // len(columns)
    width, bottom, svg = min(width, MAX_CELL_WIDTH), ROW_HEIGHT * len(labels), ""
    for row, (name, label) in enumerate(labels.items()):
        svg += f'<text x="{left - 6}" y="{row * ROW_HEIGHT + 13}" text-anchor="end">{escape(label)}</text>'
        for index, column in enumerate(columns):
            svg += _draw_cell(name, column, shares[index].get(name), left + index * width, row * ROW_HEIGHT, width)
    for index in range(0, len(columns), -(-len(columns) // 12)):
        x = left + (index + 0.5) * width
        svg += f'<text x="{x}" y="{bottom + 14}" text-anchor="middle">{columns[index][0].number}</text>'
    svg += f'<text x="{left - 6}" y="{bottom + 14}" text-anchor="end">{verdict.unit}</text>'
    picture = f'<svg width="{left + width * len(columns) + 20}" height="{bottom + 20}" role="img">{svg}</svg>'
    more = f"<p>{len(names) - MAX_ROWS:,} participants with higher shares are not shown.</p>" * (len(names) > MAX_ROWS)
    return f'{_render_legend(any(shares), verdict.unit)}<div class="shares">{picture}</div>{more}'


def _average_shares(rounds: Sequence[Round]) -> Mapping[str, float]:
    series = defaultdict[str, list[float]](list)
    for round in rounds:
        shares = dict.fromkeys(round.list_senders(), 0.0) if round.is_idle else round.compute_shares()
        for name, share in shares.items():
            series[name].append(share)
    return {name: fmean(shares) for name, shares in series.items()}


def _draw_cell(name: str, rounds: Sequence[Round], share: float | None, x: float, y: float, width: float) -> str:
    colours = (colour for limit, colour in SHARE_COLOURS.items() if share is not None and share < limit)
    marks = [mark for kind, mark in MARKS.items() if any(name in (getattr(r, kind) or ()) for r in rounds)]
    title = "" if share is None else f"<title>{share:.2f}</title>"
    cell = f'<rect x="{x}" y="{y}" width="{width - 1}" height="{ROW_HEIGHT - 1}" fill="{next(colours, "#fafafa")}">'
    text = f'<text x="{x + width / 2}" y="{y + 13}" text-anchor="middle" style="fill:#000">'
    return f"{cell}{title}</rect>" + (f"{text}{marks[-1]}</text>" if marks else "")


def _render_legend(has_shares: bool, unit: str) -> str:
    if unit == "step":
        return "<h2>Faults by step</h2><p>A dot is a report. A file of faults has no weights.</p>"
    marks = "<span>● suspect</span> <span>× rejected or failed</span> <span>– missing</span>"
    if not has_shares:
        return f'<h2>Participants by round</h2><p>The file has no shares of participants.</p><p class="key">{marks}</p>'
    *limits, _ = SHARE_COLOURS
    texts = [*(f"below {limit:g}" for limit in limits), "more"]
    pairs = zip(SHARE_COLOURS.values(), texts, strict=True)
    key = "".join(f'<span><b style="color:{colour}">■</b> {text}</span> ' for colour, text in pairs)
    meaning = "A share is a participant's weight in the result, divided by its weight in the mean. So 1 is usual."
    return f'<h2>Weights by round</h2><p>{meaning}</p><p class="key">{key}{marks}</p>'


def render_validation_loss(rounds: Sequence[Round]) -> str:
    """Return the curve of the model's validation loss after each round; "" without validation data."""
    losses = {}
    for round in rounds:
        if "loss" in round.basis and not (round.lacks_majority or round.problem):  # those repeat an old loss
            losses[round.number - 1] = round.basis["loss"]
        if "next_loss" in round.basis:
            losses[round.number] = round.basis["next_loss"]
    if not losses:
        return ""
    first, last = min(losses), max(losses)
    start = f"after round {first}" if first else "at the start"
    caption = f"{losses[first]:.3g} {start}, {losses[last]:.3g} after round {last}"
    curve = draw_curve(losses, bottom=min(0.0, *losses.values()))
    return f"<h2>Validation loss</h2><figure><figcaption>{caption}</figcaption>{curve}</figure>"


def draw_curve(values: Mapping[int, float], top: float | None = None, bottom: float = 0.0) -> str:
    """Return values by round as SVG, from `bottom` to `top`, by default the largest. Lower ones are clipped."""
    top = top or max([0.0, *values.values()])
    if top == bottom:
        top = bottom + 1.0
    last = max([1, *values])
    points = []
    for round, value in values.items():
        height = (max(bottom, value) - bottom) / (top - bottom)
        points.append(f"{MARGIN + (WIDTH - MARGIN - 8) * round / last:.1f},{HEIGHT - 20 - (HEIGHT - 32) * height:.1f}")
    return (
        f'<svg width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" role="img">'
        f'<path d="M{MARGIN} 12V{HEIGHT - 20}H{WIDTH - 8}" fill="none" stroke="#999"/>'
        f'<text x="{MARGIN - 5}" y="16" text-anchor="end">{top:.3g}</text>'
        f'<text x="{MARGIN - 5}" y="{HEIGHT - 17}" text-anchor="end">{bottom:.3g}</text>'
        f'<text x="{WIDTH - 8}" y="{HEIGHT - 5}" text-anchor="end">round {last}</text>'
        f'<polyline points="{" ".join(points)}" fill="none" stroke="{MAIN_COLOUR}" stroke-width="1.8"/></svg>'
    )
