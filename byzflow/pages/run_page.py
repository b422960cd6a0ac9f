"""The page of one run: its verdict, the weights and metrics by round, and its settings."""

import math
import warnings
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from html import escape
from pathlib import Path
from statistics import fmean
from typing import Any

from byzflow.common.metric_names import RECALL, drop_recalls, is_unit_interval_metric
from byzflow.common.text.json_text import json_text
from byzflow.errors import sanitize_line
from byzflow.pages.style import format_metric, has_unit, pick_colours, render_head
from byzflow.pages.verdict_page import (
    MAIN_COLOUR,
    MAX_ROWS,
    draw_curve,
    render_share_map,
    render_validation_loss,
    render_verdict,
)
from byzflow.records.record import RoundRecord
from byzflow.records.round_audit import RoundAudit
from byzflow.verdicts.evaluations import SCORES_CAPTION, format_site_scores
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.identities import join_reported_ids
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import Verdict

SIDE, RADIUS, NODE_RADIUS = 460, 180, 13
MAX_RECALL_CURVES, MAX_CURVES = 4, 24


def read_run_file(path: str | Path) -> RunFile:
    """Raises SpecError for a file without rounds."""
    file = RunFile(path)
    file.read_all()
    if file.cut_lines:
        warnings.warn(f"a line of {path} is cut, so it is skipped", stacklevel=3)
    return file


def render_run_page(path: str | Path) -> str:
    """Return the page of a file that `RunFile` reads."""
    file = read_run_file(path)
    by_site = join_reported_ids(file.rounds)
    verdict = file.judge()
    rounds = [record for record in file.records if isinstance(record, RoundRecord)]
    audits = [record for record in file.records if isinstance(record, RoundAudit)]
    assert verdict is not None
    page = f"{render_head('Training report')}<p>Source: {escape(Path(path).name)}</p>"
    page += f"{render_verdict(verdict)}{render_share_map(by_site, verdict)}{render_validation_loss(by_site)}"
    page += f"{_render_scores(verdict)}{_render_claims(by_site, verdict)}{_render_evaluations(audits)}"
    if rounds:
        malicious = {str(node) for record in rounds for node in record.byzantine}
        page += (
            f"<h2>Result</h2><p>{escape(_summarize_run(rounds, len(malicious)))}</p>{_render_curves(rounds)}"
            f"{_render_recalls(rounds)}{_render_sites(rounds)}"
            f"{_render_influence(rounds, malicious)}{_render_settings(file.settings)}"
        )
    return f"{page}</html>\n"


def _render_scores(verdict: Verdict) -> str:
    titles, *rows = format_site_scores(verdict.scores)
    return f"<h2>Scores by site</h2><p>{escape(SCORES_CAPTION)}</p>{_render_texts(titles, rows)}" if rows else ""


def _render_texts(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    heads = "".join(f"<th>{title}</th>" for title in titles)
    body = ""
    for name, *texts in rows:
        cells = "".join(f"<td>{escape(text)}</td>" for text in texts)
        body += f"<tr><th>{escape(name)}</th>{cells}</tr>"
    return f'<div class="maps"><div><table><thead><tr>{heads}</tr></thead><tbody>{body}</tbody></table></div></div>'


def _render_claims(rounds: Sequence[Round], verdict: Verdict) -> str:
    """Return the latest share, loss and size of Flower's clients. Those of the verdict come first."""
    latest: dict[str, list[float | None]] = {}
    for round in rounds:
        shares = round.compute_shares()
        for name, examples in round.examples.items():
            latest[name] = [round.number, shares.get(name), round.losses.get(name), examples]
    if not latest:
        return ""
    named = [finding.participant for finding in verdict.findings if finding.participant in latest]
    names = list(dict.fromkeys([*named, *latest]))[:MAX_ROWS]
    rows = [[sanitize_line(name), *map(_format_claim, latest[name])] for name in names]
    table = _render_texts(["participant", "round", "share", "training loss", "examples"], rows)
    text = "The last round in which each participant replied. Loss and examples are self-reported."
    return f"<h2>Participants</h2><p>{text}</p>{table}"


def _format_claim(value: float | None) -> str:
    if value is None:
        return "none"
    return f"{value:,.0f}" if 1000 <= value < 1e12 else f"{value:.3g}"


def _render_evaluations(audits: Sequence[RoundAudit]) -> str:
    """Return a curve for each metric of a Flower run's model."""
    evaluations: dict[str, dict[int, Mapping[str, float]]] = {"server": {}, "clients": {}}
    for audit in audits:
        if audit.step == "train":  # it has the server's metrics of the round before
            evaluations["server"][audit.server_round - 1] = audit.model_metrics
            evaluations["server"][audit.server_round] = audit.basis.get("final_metrics", {})
        else:
            evaluations["clients"][audit.server_round] = audit.model_metrics
    series: dict[tuple[str, str], dict[int, float]] = {}
    for source, by_round in evaluations.items():
        for number, metrics in by_round.items():
            for name, value in metrics.items():
                series.setdefault((source, name), {})[number] = value
    figures = [
        f"<figure><figcaption>{escape(sanitize_line(name))}, measured by the {source}: {values[max(values)]:.4g}"
        f" after round {max(values)}</figcaption>{draw_curve(values)}</figure>"
        for (source, name), values in list(series.items())[:MAX_CURVES]
    ]
    return f'<h2>Round by round</h2><div class="curves">{"".join(figures)}</div>' if figures else ""


def _summarize_run(rounds: Sequence[RoundRecord], malicious: int) -> str:
    nodes = {str(node) for record in rounds for node in record.connected}
    last: Mapping[str, float] = next((record.metrics for record in reversed(rounds) if record.metrics), {})
    sizes = f"{len(nodes)} nodes{f', {malicious} of them malicious' if malicious else ''}, {len(rounds)} rounds"
    figures = ", ".join(f"{name} {value:.4g}" for name, value in drop_recalls(last).items() if not math.isnan(value))
    if any(record.from_sites for record in rounds):
        figures += " (over the sites)" * bool(figures)
    return f"{sizes}. In the end: {figures}." if figures else f"{sizes}."


def _render_curves(rounds: Sequence[RoundRecord]) -> str:
    """Return a curve for each metric, and for the distance between the honest models."""
    series: dict[str, dict[int, float]] = {}
    for record in rounds:
        for name, value in drop_recalls(record.metrics).items():
            if not math.isnan(value):
                series.setdefault(name, {})[record.round + 1] = value
    if apart := {record.round + 1: record.apart for record in rounds if record.apart is not None}:
        series["mean distance of the honest models from their mean"] = apart
    svg = "".join(
        f"<figure><figcaption>{escape(format_metric(name))}</figcaption>"
        f"{draw_curve(values, 1.0 if is_unit_interval_metric(name) else None)}</figure>"
        for name, values in series.items()
    )
    return f'<h2>Round by round</h2><div class="curves">{svg}</div>' if svg else ""


def _render_recalls(rounds: Sequence[RoundRecord]) -> str:
    """Return the recall of each class: a curve for few classes, and a table of the last values for many."""
    series: dict[str, dict[int, float]] = {}
    for record in rounds:
        for name, value in record.metrics.items():
            if name.startswith(RECALL) and not math.isnan(value):
                series.setdefault(name.removeprefix(RECALL), {})[record.round + 1] = value
    if not series:
        return ""
    last = {name: values[max(values)] for name, values in series.items()}
    if len(series) > MAX_RECALL_CURVES:
        shown = _render_table("class", {name: {"recall": value} for name, value in last.items()})
    else:
        figures = (
            f"<figure><figcaption>class {escape(name)}: {last[name]:.4g}</figcaption>{draw_curve(values, 1.0)}</figure>"
            for name, values in series.items()
        )
        shown = f'<div class="curves">{"".join(figures)}</div>'
    return f"<h2>Recall by class</h2><p>The share of a class's test samples that the model finds.</p>{shown}"


def _render_sites(rounds: Sequence[RoundRecord]) -> str:
    last = next((record for record in reversed(rounds) if record.sites), None)
    if last is None:
        return ""
    names = last.names
    sites = {names.get(node, f"node-{node}"): last.sites.get(node, {}) for node in {**names, **last.sites}}
    if len({name for metrics in sites.values() for name in metrics if name.startswith(RECALL)}) > MAX_RECALL_CURVES:
        sites = {site: drop_recalls(metrics) for site, metrics in sites.items()}
    text = f"Metrics after round {last.round + 1} on each site's own test data, as the site reports them."
    return f"<h2>Site by site</h2><p>{text}</p>{_render_table('site', sites)}"


def _render_table(corner: str, rows: Mapping[str, Mapping[str, float]]) -> str:
    """Return named rows of metrics as a table, in which shares have colours."""
    columns = list(dict.fromkeys(name for metrics in rows.values() for name in metrics))
    body = ""
    for row, metrics in rows.items():
        body += f"<tr><th>{escape(row)}</th>"
        for name in columns:
            if math.isnan(value := metrics.get(name, math.nan)):
                body += '<td class="open">none</td>'
                continue
            background, foreground = pick_colours(0 if has_unit(name) else value)
            shown = f"{value:,.0f}" if name == "samples" else f"{value:.4g}"
            body += f'<td style="background:{background};color:{foreground}">{shown}</td>'
        body += "</tr>"
    heads = "".join(f"<th>{escape(name)}</th>" for name in (corner, *map(format_metric, columns)))
    return f'<div class="maps"><div><table><thead><tr>{heads}</tr></thead><tbody>{body}</tbody></table></div></div>'


def _render_influence(rounds: Sequence[RoundRecord], malicious: Collection[str]) -> str:
    """Return the picture of the weights in a graph, if the file has those of each receiver."""
    moved = [record.moved for record in rounds if record.moved]
    if not moved:
        return ""
    squares = " Squares are malicious nodes." if malicious else ""
    return (
        "<h2>Who moved the model</h2><p>An arrow is as wide as the weight of a node's model at its receiver, a mean "
        f"over the rounds in which it arrived. Point at it to read the weight.{squares}</p>"
        f"{render_weight_graph(moved, malicious)}{_render_node_names(rounds[-1].names)}"
    )


def _render_node_names(names: Mapping[Any, str]) -> str:
    named = (f"<span>{escape(node)}: {escape(name)}</span> " for node, name in names.items() if name != f"node-{node}")
    return f'<p class="key">{key}</p>' if (key := "".join(named)) else ""


def _render_settings(settings: Mapping[str, Any]) -> str:
    """Return the settings of the run as a file that repeats it."""
    lines = "\n".join(f"{_quote_toml_key(key)} = {json_text(value)}" for key, value in settings.items())
    section = f"<h2>Repeat it</h2><p>Run this file with <code>byzflow run</code>:</p><pre>{escape(lines)}</pre>"
    return section if lines else ""


def _quote_toml_key(key: str) -> str:
    """Return a dotted key for TOML. The name of a class may be any text, so it is quoted."""
    table, _, name = key.partition(".class_weights.")
    return f"{table}.class_weights.{json_text(name)}" if name else key


def render_weight_graph(rounds: Sequence[Mapping[Any, Mapping[Any, float]]], malicious: Collection[str]) -> str:
    """Return the nodes on a circle, as SVG, with an arrow for the mean weight that a receiver gave a sender."""
    arrived = defaultdict[tuple[str, str], list[float]](list)
    for record in rounds:
        for receiver, weights in record.items():
            for sender in weights.keys() - {receiver}:
                arrived[sender, receiver].append(weights[sender])
    nodes = sorted({node for group in (*rounds, *arrived) for node in group}, key=lambda n: (len(n), n))
    turn = 2 * math.pi / len(nodes)
    centres = {
        node: (SIDE / 2 + RADIUS * math.sin(k * turn), SIDE / 2 - RADIUS * math.cos(k * turn))
        for k, node in enumerate(nodes)
    }
    head = f'<path d="M0 0L3 1.5L0 3" fill="{MAIN_COLOUR}"/>'
    svg = f'<marker id="head" viewBox="0 0 3 3" refY="1.5" orient="auto">{head}</marker>'
    for (sender, receiver), edge_weights in sorted(arrived.items()):
        weight = fmean(edge_weights)
        width = 0.3 + 12 * max(0.0, weight)
        (x, y), (u, v) = centres[sender], centres[receiver]
        p, q = (x + u) / 2 + (v - y) / 8, (y + v) / 2 - (u - x) / 8  # a bend, so that both directions can be seen
        cut = min(0.9, (NODE_RADIUS + 3 * width) / math.dist((p, q), (u, v)))  # the head ends where the node begins
        svg += (
            f'<path d="M{x:.1f} {y:.1f}Q{p:.1f} {q:.1f} {u + cut * (p - u):.1f} {v + cut * (q - v):.1f}" fill="none" '
            f'stroke="{MAIN_COLOUR}" stroke-opacity=".6" stroke-width="{width:.2f}" marker-end="url(#head)">'
            f"<title>{escape(sender)} to {escape(receiver)}: {weight:.3f}</title></path>"
        )
    for node, (x, y) in centres.items():
        corner, side = 0 if node in malicious else NODE_RADIUS, 2 * NODE_RADIUS
        svg += (
            f'<rect x="{x - NODE_RADIUS:.1f}" y="{y - NODE_RADIUS:.1f}" width="{side}" height="{side}" rx="{corner}" '
            'fill="#fff" stroke="#222"/>'
            f'<text x="{x:.1f}" y="{y + 4:.1f}" text-anchor="middle" style="fill:#000">{escape(node)}</text>'
        )
    return f'<svg width="{SIDE}" height="{SIDE}" viewBox="0 0 {SIDE} {SIDE}" role="img">{svg}</svg>'
