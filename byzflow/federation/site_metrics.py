"""The metrics of single sites.

A site in another process only claims its metrics. Their size and range are checked, and a trimmed estimate needs
2f + 1 sites.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from statistics import fmean
from typing import Any

from byzflow.aggregation.reported_scores import compute_clipped_mean, summarize_scores
from byzflow.common.metric_names import ROBUST, compute_sort_key, drop_recalls, is_unit_interval_metric
from byzflow.common.text.name_lists import join_names
from byzflow.peers.network.messages import NodeId
from byzflow.records.record import RoundRecord
from byzflow.verdicts.evaluations import ScoreGaps
from byzflow.verdicts.rounds import MAX_NAMES, name_node

SAMPLES = "samples"
"""Among the metrics of a site, the number of its test samples."""
MAX_SITES = 100
"""With more nodes, a run has no metrics of single sites."""
MAX_VALUE = 1e30
SiteMetrics = Mapping[NodeId, Mapping[str, float]]


def encode_metrics(metrics: Mapping[str, float], names: Collection[str]) -> list[float | None]:
    """Return the values of these names for a message; None for one that is missing or out of range."""
    return [float(metrics[name]) if _is_valid_metric(name, metrics.get(name)) else None for name in names]


def _is_valid_metric(name: str, value: Any) -> bool:
    low = -MAX_VALUE if name in ("r2", "validation") else 0
    high = 1 if name == "r2" or is_unit_interval_metric(name) else 1e12 if name == SAMPLES else MAX_VALUE
    return isinstance(value, int | float) and not isinstance(value, bool) and low <= value <= high


class SiteInbox:
    """The metrics that workers have sent to the server, by the number of rounds that the model had.

    A message has one number or None for each of `names`, so that no text of a worker reaches a log or a file.
    Without names, all messages are dropped.
    """

    def __init__(self, names: Collection[str]) -> None:
        self.names = names
        self._claims: dict[int, dict[NodeId, list[float | None]]] = {}
        self._late: set[NodeId] = set()
        self._taken = -1

    def check(self, values: Any) -> str | None:
        """Return the fault of a message; None if it is valid."""
        if values is None or not self.names:
            return None
        if not isinstance(values, list) or len(values) != len(self.names):
            return "malformed metrics"
        pairs = zip(self.names, values, strict=True)
        is_valid = all(value is None or _is_valid_metric(name, value) for name, value in pairs)
        return None if is_valid else "metrics out of range"

    def put(self, node: NodeId, rounds_done: int, values: list[float | None] | None) -> None:
        """Keep a valid message, unless the report of its round is made. None says that the node will send none."""
        if values is None or not self.names:
            self._late.add(node)
            return
        if rounds_done > self._taken:
            self._claims.setdefault(rounds_done, {}).setdefault(node, values)
        if rounds_done >= self._taken:
            self._late.discard(node)

    def find_pending_sites(self, rounds_done: int, nodes: Collection[NodeId]) -> set[NodeId]:
        """Return the nodes that have not reported yet, except those whose last report is still missing."""
        return {*nodes} - self._claims.get(rounds_done, {}).keys() - self._late

    def take(self, rounds_done: int, nodes: Collection[NodeId]) -> dict[NodeId, dict[str, float]]:
        """Return the metrics of the nodes that have some, and forget them and all earlier ones."""
        self._late |= self.find_pending_sites(rounds_done, nodes)
        claims, self._taken = self._claims.get(rounds_done, {}), rounds_done
        self._claims = {later: values for later, values in self._claims.items() if later > rounds_done}
        sites = {
            node: {name: value for name, value in zip(self.names, claims[node], strict=True) if value is not None}
            for node in sorted(claims, key=lambda node: (isinstance(node, str), node))
        }
        return {node: metrics for node, metrics in sites.items() if metrics}


class ScoreLog:
    """Warns once of each site whose scores keep lying far from the others', or are missing from a pooled score."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._gaps = ScoreGaps()
        self._left_out: set[tuple[NodeId, str]] = set()

    def compare_sites(self, record: RoundRecord) -> None:
        sites = {name_node(node, record.names.get(node)): drop_recalls(own) for node, own in record.sites.items()}
        if sites and (remark := self._gaps.add(sites)):
            self._warn(f"round {record.round + 1}: {remark}")

    def note_left_out(self, round: int, sites: SiteMetrics, pooled: Mapping[str, float]) -> None:
        """A site that lacks a class has no recall of it, which needs no warning."""
        for name in drop_recalls(pooled):
            if name.startswith(ROBUST):
                continue
            nodes = [node for node, own in sites.items() if not math.isfinite(own.get(name, math.nan))]
            if new := [node for node in nodes if (node, name) not in self._left_out]:
                self._left_out.update((node, name) for node in new)
                names = join_names(new, MAX_NAMES)
                self._warn(f"round {round + 1}: {name} leaves out the nodes without a finite value: {names}")


def compute_pooled_mean(scores: Sequence[float], counts: Sequence[float]) -> float:
    """Return the mean of finite scores, weighted by their numbers of samples, as without any protection."""
    return float(compute_clipped_mean([[score] for score in scores], [max(count, 1) for count in counts], 0)[0])


def pool_sites(sites: SiteMetrics, f: int) -> dict[str, float]:
    """Return the pooled mean of each metric that sites report. With f > 0, the trimmed estimates follow."""
    pooled = {}
    for name in _list_metric_names(sites):
        reports = [metrics for metrics in sites.values() if name in metrics]
        counts = [metrics.get(SAMPLES, 1) for metrics in reports]
        pooled[name] = compute_pooled_mean([metrics[name] for metrics in reports], counts)
    if not f:
        return pooled
    return pooled | {ROBUST + name: value for name, value in summarize_sites(sites, f).items()}


def _list_metric_names(sites: SiteMetrics) -> list[str]:
    return list(dict.fromkeys(name for metrics in sites.values() for name in metrics if name != SAMPLES))


def summarize_sites(sites: SiteMetrics, f: int) -> dict[str, float]:
    """Return the clipped mean of each metric that 2f + 1 sites report. So it lies between the values of honest sites.

    The sites weigh as their capped numbers of test samples.
    """
    summary = {}
    for name in _list_metric_names(sites):
        reports = [metrics for metrics in sites.values() if name in metrics]
        if len(reports) > 2 * f:
            counts = [metrics.get(SAMPLES, 1) for metrics in reports]
            summary[name] = summarize_scores([metrics[name] for metrics in reports], counts, f)
    return summary


def compute_robust_gain(sites: SiteMetrics, best: SiteMetrics, name: str, f: int) -> float | None:
    """Return how much better a metric is at the sites than in the best round; None if at most 2f sites have both.

    Each site is compared with itself. The f largest and f smallest gains are dropped, and the result is the mean of the
    rest. So f sites can neither accept a round that helps no honest site, nor reject one that helps them all. The
    summaries of two rounds would allow both, as far as honest sites differ from each other.
    """
    now, before = _compute_merits(sites, name), _compute_merits(best, name)
    gains = sorted(now[node] - before[node] for node in now.keys() & before.keys())
    return fmean(gains[f : len(gains) - f]) if len(gains) > 2 * f else None


def _compute_merits(sites: SiteMetrics, name: str) -> dict[NodeId, float]:
    values = {node: metrics.get(name, math.nan) for node, metrics in sites.items()}
    return {node: compute_sort_key(name, value) for node, value in values.items() if math.isfinite(value)}
