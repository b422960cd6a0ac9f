"""The metrics that `Robust` reports: each name has Flower's weighted mean, and "robust-NAME" the trimmed estimate."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from flwr.app import MetricRecord, RecordDict
from numpy.typing import NDArray

from byzflow.aggregation.participation import compute_sample_f
from byzflow.aggregation.reported_scores import cap_counts, compute_clipped_mean
from byzflow.aggregation.rules.choice import DEFAULT_NUM_ROUNDS
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow_flower.arrays.records import select_records
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.replies.claims import Claims, as_float, list_numeric_claims
from byzflow_flower.robust.replies.observation import omit_identities, read_scores
from byzflow_flower.robust.replies.validation import Reply

ROBUST_PREFIX = "robust-"


class ScoreTolerance(NamedTuple):
    """How many scores of a step may be false."""

    f: int
    """The values to trim at each end."""
    min_values: int = 1
    """With fewer, false ones could be half of them."""
    is_reachable: bool = True
    """Whether the step asks so many clients if all members are connected."""


def choose_score_tolerance(
    rule: Tolerance, round_f: int, nodes: Participants, asked: int, connected: int
) -> ScoreTolerance:
    """Return the tolerance for a step that asks so many of the connected clients.

    Without a given f, a fifth of the members may lie, also with validation data: the largest minority would leave only
    the median. An evaluation may ask more clients than the training, and then holds more of them.
    """
    minority = (asked - 1) // 2
    is_given = isinstance(rule.f, int) or (rule.f is None and not rule.chooses_f and round_f > 0)
    if is_given:
        f = max(round_f, min(math.ceil(round_f * asked / (nodes.max_sampled or asked)), minority))
        return ScoreTolerance(min(f, minority), 2 * f + 1)
    connected = max(connected, asked)
    malicious = rule.count_malicious(max(nodes.num_members, connected))  # those that left may all be honest
    f = compute_sample_f(connected, min(malicious, connected), asked, DEFAULT_NUM_ROUNDS)
    # Chance may give a small sample more than its share. The scores need not withstand more of that than the model.
    model_f = rule.count_malicious(nodes.max_sampled) if rule.tolerates_minority else round_f
    tolerated = min(f, max(model_f, rule.count_malicious(asked)))
    return ScoreTolerance(min(f, minority), 2 * tolerated + 1)


class Scores:
    """The metrics in the replies of one step.

    Parameters
    ----------
    weighted_by : name of the metric with a client's number of examples.
    tolerance : the clients whose scores and numbers of examples may be false.
    max_examples : the cap on each number of examples in the trimmed estimates, if there is one.
    sizes : declared numbers of examples by node, up to which f cuts no claim.

    Attributes
    ----------
    trimmed : the clipped mean of each metric, by its plain name.
    twins : the same under their own names, with NaN where too few clients have a finite value.
    has_too_few : whether too few clients have reported a metric at all.
    non_finite : for each metric, the nodes with a value that is not finite, which no mean includes.
    """

    def __init__(
        self,
        replies: Sequence[Reply],
        weighted_by: str,
        tolerance: ScoreTolerance,
        max_examples: float | None,
        sizes: Mapping[int, float],
    ) -> None:
        self.weighted_by = weighted_by
        self.f = f = tolerance.f
        self.twins: dict[str, Any] = {}
        self.has_too_few = False
        self.trimmed: dict[str, Any] = {}
        self.non_finite: dict[str, list[int]] = {}
        if not replies:
            return
        claims = [read_scores(reply, weighted_by) for reply in replies]
        examples = [min(reply.examples, max_examples or math.inf) for reply in replies]
        weights = cap_counts(examples, f, [sizes.get(reply.node_id, 0.0) for reply in replies])
        backed = {}
        for name, clients, numbers in self._list_common_metrics(claims):
            mean = compute_clipped_mean(numbers, weights[clients], f)
            self.trimmed[name] = _match_form(mean, claims[clients[0]][name])
            is_backed = np.isfinite(numbers).sum(0) >= tolerance.min_values
            backed[name] = _match_form(np.where(is_backed, mean, np.nan), claims[clients[0]][name])
            self.has_too_few |= len(clients) < tolerance.min_values
            if rows := np.flatnonzero(np.isnan(numbers).any(1)).tolist():
                self.non_finite[name] = [replies[clients[row]].node_id for row in rows]
        if tolerance.is_reachable:
            self.twins = {ROBUST_PREFIX + name: mean for name, mean in omit_identities(backed).items()}

    def add_twins(self, metrics: Any) -> Any:
        """Return a copy of a result with the twins. What is no mapping, such as None, stays as it is."""
        if not isinstance(metrics, Mapping):
            return metrics
        merged = {**metrics, **self.twins}
        return MetricRecord(merged) if isinstance(metrics, MetricRecord) else merged

    def compute_means(self, contents: Iterable[RecordDict], weighted_by: str) -> MetricRecord:
        """Return what Flower's own metric function does, but without values that are not finite.

        Unlike that function, it accepts replies that differ in their metrics.
        """
        claims: list[dict[str, Any]] = []
        for content in contents:
            records = select_records(content, MetricRecord).values()
            claims.append(dict(next((record.items() for record in records if weighted_by in record), ())))
        weights = np.array([as_float(values.pop(weighted_by)) for values in claims])
        means = MetricRecord()
        for name, clients, numbers in self._list_common_metrics(claims):
            means[name] = _match_form(compute_clipped_mean(numbers, weights[clients], f=0), claims[clients[0]][name])
        return means

    def _list_common_metrics(self, claims: Sequence[Claims]) -> Iterator[tuple[str, list[int], NDArray[np.float64]]]:
        """Yield each metric that most clients report, or more than 2f, in its most common form.

        f clients could invent any number of names.
        """
        seen = set()
        for name, clients, numbers in list_numeric_claims(claims):
            is_common = 2 * len(clients) > len(claims) or len(clients) > 2 * self.f
            if is_common and name not in seen:
                seen.add(name)
                yield name, clients, numbers


def _match_form(mean: NDArray[np.float64], reported: Any) -> Any:
    return mean.tolist() if isinstance(reported, list) else float(mean[0])
