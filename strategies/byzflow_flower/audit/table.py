"""A run's audit as a table, with a row for each node."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean, median_low
from typing import Any

from byzflow.records.round_audit import RoundAudit, list_participants
from byzflow.verdicts.identities import join_reported_ids
from byzflow.verdicts.participants import SERVED_BADLY
from byzflow.verdicts.rounds import Round, name_node
from byzflow.verdicts.verdict import SUSPECT, UNUSUAL, Verdict

MALFORMED = "it sent malformed replies"


@dataclass(frozen=True)
class NodeAudit:
    """Figures of one node over all rounds of a run.

    `share` is its mean weight times the number of replies: 1 is an equal share. `distance` is its distance to the
    result divided by the round's median, as a mean over the rounds. Both are None if no reply counted, or if the
    aggregator does not give them.
    """

    node: str
    suspicion: float | None
    counted: int
    share: float | None
    distance: float | None
    malformed: int
    missing: int
    excluded: bool
    reason: str
    """The reason of its last rejection."""
    finding: str = ""
    """The kind of its first finding in the verdict, such as "suspect"."""
    name: str = ""
    exclusion: str = ""
    """Why it is ignored after the last round, if `excluded`."""


def join_nodes(audits: Sequence[RoundAudit], rounds: Sequence[Round]) -> list[RoundAudit]:
    """Return the audits of these rounds with the latest id of each site that the verdict counts once."""
    sites: dict[int, str] = {}
    for audit, joined in zip(audits, join_reported_ids(rounds), strict=True):
        sites |= dict(zip(list_participants(audit), joined.participants, strict=False))
    latest = {site: node for node, site in sites.items()}
    changes = {node: latest[site] for node, site in sites.items() if latest[site] != node}
    return [_replace_ids(audit, changes) for audit in audits] if changes else list(audits)


def _replace_ids(audit: RoundAudit, changes: Mapping[int, int]) -> RoundAudit:
    def rename(values: Mapping[int, Any]) -> dict[int, Any]:
        return {changes.get(node, node): value for node, value in values.items()}

    return replace(
        audit,
        weights=rename(audit.weights),
        distances=rename(audit.distances),
        exclusions=rename(audit.exclusions),
        rejected=tuple(replace(entry, node_id=changes.get(entry.node_id, entry.node_id)) for entry in audit.rejected),
        suspicion={node: score for node, score in audit.suspicion.items() if node not in changes},
    )


def summarize_nodes(rounds: Sequence[RoundAudit], verdict: Verdict) -> list[NodeAudit]:
    """Return all nodes of a run, the suspect and the unusual ones first, and then by their suspicion."""
    shares: dict[int, list[float]] = {}
    ratios: dict[int, list[float]] = {}
    rejections: dict[int, list[tuple[bool, str]]] = {}
    counted: dict[int, int] = {}
    for audit in rounds:
        for node in audit.weights.keys() | audit.distances.keys():
            counted[node] = counted.get(node, 0) + 1
        for node, share in compute_relative_weights(audit).items():
            shares.setdefault(node, []).append(share)
        for node, ratio in compute_relative_distances(audit).items():
            ratios.setdefault(node, []).append(ratio)
        for rejection in audit.rejected:
            rejections.setdefault(rejection.node_id, []).append((rejection.malformed, rejection.reason))
    last = rounds[-1]
    suspicion = {node: score for audit in rounds for node, score in audit.suspicion.items()}  # lines omit the absent
    names = {node: name for audit in rounds for node, name in audit.names.items()}
    kinds = {finding.participant: finding.kind for finding in reversed(verdict.findings)}
    exclusions = {node: "it is in exclude_nodes" for node in last.set_aside if node not in last.unmatched_exclusions}
    exclusions |= {**last.exclusions, **dict.fromkeys(last.excluded, MALFORMED)}
    nodes = counted.keys() | rejections.keys() | suspicion.keys() | exclusions.keys()
    summaries = [
        NodeAudit(
            node=str(node),
            suspicion=suspicion.get(node),
            counted=counted.get(node, 0),
            share=fmean(shares[node]) if node in shares else None,
            distance=fmean(ratios[node]) if node in ratios else None,
            malformed=sum(malformed for malformed, _ in rejections.get(node, [])),
            missing=sum(not malformed for malformed, _ in rejections.get(node, [])),
            excluded=node in exclusions,
            reason=rejections[node][-1][1] if node in rejections else "",
            finding=kinds.get(name_node(node, names.get(node)), ""),
            name=names.get(node, ""),
            exclusion=exclusions.get(node, ""),
        )
        for node in sorted(nodes)
    ]
    summaries.sort(key=lambda summary: -1.0 if summary.suspicion is None else summary.suspicion, reverse=True)
    summaries.sort(key=lambda summary: (summary.finding != SUSPECT, summary.finding not in (UNUSUAL, SERVED_BADLY)))
    return summaries


def compute_relative_weights(audit: RoundAudit) -> dict[int, float]:
    """Return the weight times the number of replies, for each node whose reply counted."""
    return {node: weight * len(audit.weights) for node, weight in audit.weights.items() if math.isfinite(weight)}


def compute_relative_distances(audit: RoundAudit) -> dict[int, float]:
    """Return each node's distance to the result divided by the round's median; {} if the median is 0."""
    finite = {node: distance for node, distance in audit.distances.items() if math.isfinite(distance)}
    median = median_low(finite.values()) if finite else 0.0
    return {node: distance / median for node, distance in finite.items()} if median > 0 else {}


def summarize_run(rounds: Sequence[RoundAudit], nodes: Sequence[NodeAudit]) -> dict[str, Any]:
    unchanged_rounds = [{"round": audit.server_round, "why": audit.kept_model} for audit in rounds if audit.kept_model]
    return {
        "rounds": len(rounds),
        "operator": rounds[-1].operator,
        "kept_model": unchanged_rounds,
        "outvoted": [audit.server_round for audit in rounds if audit.basis.get("is_outvoted")],
        "nodes": list(map(asdict, nodes)),
    }


def print_audit(rounds: Sequence[RoundAudit], nodes: Sequence[NodeAudit], runs: int, picture: Path | None) -> None:
    """Print the table, the reasons of rejections, and the rounds that kept the model."""
    from rich.table import Table
    from rich.text import Text

    from byzflow.common.text.console import Console

    console = Console()
    title = f"{len(rounds)} rounds, {len(nodes)} nodes, {rounds[-1].operator}"
    table = Table(title=title, title_justify="left", box=None, header_style="bold", padding=(0, 1, 0, 0))
    table.add_column("node", style="cyan", no_wrap=True)
    for heading in ("share", "distance", "counted", "malformed", "missing"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("verdict", no_wrap=True)
    for node in nodes:
        counts = (str(count or "-") for count in (node.counted, node.malformed, node.missing))
        numbers = (_format_number(node.share), _format_number(node.distance), *counts)
        finding = Text(node.finding, style="red" if node.finding == SUSPECT else "yellow")
        table.add_row(Text(node.name or node.node), *numbers, finding)
    console.print(table)
    console.print("\nshare: weight x replies, 1 is equal; distance: to the result, by the median\n", highlight=False)
    for node in nodes:
        facts = []
        if node.excluded:  # the last rejection explains an exclusion for malformed replies
            facts.append("excluded" if node.exclusion == MALFORMED else f"excluded, because {node.exclusion}")
        if node.reason:
            facts.append(f"last rejected: {node.reason}")
        if facts:
            console.print(Text(f"{name_node(node.node, node.name)}: {'; '.join(facts)}"), soft_wrap=True)
    for audit in rounds:
        if audit.kept_model:
            console.print(Text(f"round {audit.server_round}: the model was kept, {audit.kept_model}"))
    if runs > 1:
        console.print(f"the file holds {runs} runs; --run N shows another", highlight=False)
    if picture is not None:
        console.print(Text(f"picture: {picture}"))


def _format_number(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}" if value < 1000 else f"{value:.1e}"
