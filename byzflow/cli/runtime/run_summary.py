"""The result of a run: metrics of the model, weights of the nodes, and rejected nodes."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from statistics import fmean
from typing import Any

from byzflow.cli.run_view import Statuses
from byzflow.common.last_evaluations import format_last_evaluations
from byzflow.common.metric_names import compute_sort_key, drop_recalls, format_recalls
from byzflow.federation.federation import Federation
from byzflow.federation.result_text import compute_mean_weights, format_kept_round, format_site_table, get_site_results
from byzflow.federation.round_report import History, RoundReport
from byzflow.learning.linear.coefficients import Coefficients, format_coefficients
from byzflow.peers.network.messages import NodeId
from byzflow.verdicts.conversion import convert_run
from byzflow.verdicts.files import make_verdict
from byzflow.verdicts.rounds import find_ignored, name_node
from byzflow.verdicts.verdict import Verdict


@dataclass(frozen=True)
class Summary:
    """The result of a run over all its rounds."""

    rounds: int
    metrics: dict[str, float]
    """The last value of each metric."""
    best: dict[str, float]
    """The highest accuracy, AUC, recall and R², and the lowest value of other metrics."""
    seconds_per_round: float
    honest_weight: float | None
    """The mean share of honest nodes in the aggregates. None if the aggregator reports no weights."""
    byzantine_weight: float | None
    heaviest: tuple[NodeId, float] | None
    """The node with the largest mean weight, and that weight."""
    rejected: dict[NodeId, int]
    """The number of rounds in which a node's vector was rejected."""
    reasons: dict[NodeId, str]
    """The last reason for each rejected node."""
    missing: dict[NodeId, int]
    errors: dict[NodeId, int]
    digests_equal: bool | None
    """Whether all nodes had the same model after every round. None if they need not."""
    idle_rounds: int
    """The number of rounds without a step. `problem` is the last reason."""
    problem: str
    sites: dict[str, dict[str, float]] = field(default_factory=dict)
    """The last metrics of each site on its own test data, and its mean weight, by its name."""
    ignored: tuple[str, ...] = ()
    """The names of the honest nodes whose weight stayed near 0 until the end."""
    attacked: bool = False
    """Whether the run simulates Byzantine nodes."""
    heaviest_name: str = ""
    """The name of the site with the largest mean weight, if it has one."""
    unfinished: str = ""
    """A hint, if the loss still fell at the end."""
    coefficients: Coefficients | None = None
    """Those of the model "linear", by column."""
    verdict: Verdict | None = None
    kept: dict[str, Any] | None = None
    """The results of the round in the model's file, unless it is the last evaluated one."""
    mean_of_last: dict[str, Any] | None = None
    """The mean metrics of the last evaluations, if the configuration asks for them."""

    def as_dict(self) -> dict[str, Any]:
        entries = asdict(self) | {"verdict": self.verdict and self.verdict.as_dict()}
        if self.mean_of_last is None:
            del entries["mean_of_last"]
        return entries

    def lines(self) -> list[str]:
        final = ", ".join(f"{name} {value:.4g}" for name, value in drop_recalls(self.metrics).items())
        final = final or "no node evaluated"
        lines = [f"{self.rounds} rounds, {self.seconds_per_round:.3g} s each: {final}"]
        if self.mean_of_last is not None:
            lines.append(format_last_evaluations(self.mean_of_last))
        lines += format_recalls(self.metrics)
        if self.heaviest is not None:
            node, weight = self.heaviest
            heaviest = f"{self.heaviest_name or f'node {node}'} with {weight:.3f}"
            if self.attacked:
                shares = f"honest {self.honest_weight:.3f}, Byzantine {self.byzantine_weight:.3f}"
                lines.append(f"weight: {shares}; heaviest: {heaviest}")
            else:
                lines.append(f"largest weight: {heaviest}")
        if self.digests_equal is not None:
            lines.append("models equal after every round" if self.digests_equal else "models differed in some round")
        lines += format_kept_round(self.kept) if self.kept else []
        lines += format_site_table(self.kept["sites"] if self.kept else self.sites)
        lines += format_coefficients(self.coefficients, "r2" in self.metrics)
        return lines + ([] if self.verdict is None else self.verdict.lines())


def summarize_run(history: History, byzantine: Collection[NodeId] = ()) -> Summary:
    """Return the summary of a run with these Byzantine nodes."""
    rounds = list(history)
    last_metrics, best_metrics = _find_last_and_best_metrics(history)
    shares = compute_mean_weights(rounds)
    verdict = make_verdict(history)
    digests = [report.digests for report in rounds if report.digests]
    problems = [report.problem for report in rounds if report.problem]
    honest_weight, byzantine_weight = _sum_honest_and_byzantine(shares, byzantine)
    heaviest, heaviest_name = _find_heaviest_node(rounds, shares)
    return Summary(
        rounds=len(rounds),
        metrics=last_metrics,
        best=best_metrics,
        seconds_per_round=fmean(report.seconds for report in rounds) if rounds else 0.0,
        honest_weight=honest_weight,
        byzantine_weight=byzantine_weight,
        heaviest=heaviest,
        rejected=_count_rounds_by_node(report.rejected for report in rounds),
        reasons={node: reason for report in rounds for node, reason in report.rejected.items()},
        missing=_count_rounds_by_node(report.missing for report in rounds),
        errors=_count_rounds_by_node(report.errors for report in rounds),
        digests_equal=all(len(values) == 1 for values in digests) if digests else None,
        idle_rounds=len(problems),
        problem=problems[-1] if problems else "",
        sites=get_site_results(rounds),
        ignored=_name_ignored_sites(rounds, shares, byzantine),
        attacked=bool(byzantine),
        heaviest_name=heaviest_name,
        unfinished="" if verdict is None else verdict.training.get("improving", ""),
        verdict=verdict,
    )


def _find_last_and_best_metrics(history: History) -> tuple[dict[str, float], dict[str, float]]:
    last, best = {}, {}
    for name in dict.fromkeys(name for report in history for name in report.metrics):
        values = history.metric(name)
        last[name] = values[-1]
        best[name] = max(values, key=partial(compute_sort_key, name))
    return last, best


def _sum_honest_and_byzantine(
    shares: Mapping[NodeId, float], byzantine: Collection[NodeId]
) -> tuple[float | None, float | None]:
    if not shares:
        return None, None
    honest_weight = sum(share for node, share in shares.items() if node not in byzantine)
    return honest_weight, sum(share for node, share in shares.items() if node in byzantine)


def _find_heaviest_node(
    rounds: list[RoundReport], shares: Mapping[NodeId, float]
) -> tuple[tuple[NodeId, float] | None, str]:
    """Return the node with its weight, and the name of its site."""
    if not shares or rounds[-1].solver:
        return None, ""
    heaviest = max(shares.items(), key=lambda item: item[1])
    site_names = {node: name for report in rounds for node, name in report.names.items()}
    return heaviest, site_names.get(heaviest[0], "")


def _count_rounds_by_node(nodes_by_round: Iterable[Iterable[NodeId]]) -> dict[NodeId, int]:
    return dict(Counter(node for nodes in nodes_by_round for node in nodes))


def _name_ignored_sites(
    rounds: list[RoundReport], nodes: Iterable[NodeId], byzantine: Collection[NodeId]
) -> tuple[str, ...]:
    if not rounds or rounds[-1].moved:  # a graph has no single model
        return ()
    ignored_names = find_ignored(convert_run(rounds))
    ignored = [node for node in nodes if name_node(node, rounds[-1].names.get(node)) in ignored_names]
    return tuple(rounds[-1].site_name(node) for node in ignored if node not in byzantine)


def list_statuses(federation: Federation) -> Statuses:
    """Return the states that only a running federation knows: of nodes that are lost, away or restarted."""
    report = federation.history[-1]
    statuses = {node: ("connected", event) for node, event in report.events.items() if node not in report.errors}
    statuses |= dict.fromkeys(report.away, ("away", "skipped the round: churn"))
    statuses |= {member.id: ("lost", member.lost) for member in federation.members.values() if member.lost}
    return {name_node(node, report.names.get(node)): status for node, status in statuses.items()}
