"""The metrics that `Robust` reports in place of Flower's weighted means."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from byzflow.aggregation.choice import DEFAULT_NUM_ROUNDS
from byzflow.aggregation.participation import compute_sample_f
from byzflow.aggregation.reported_scores import cap_counts
from byzflow_flower.robust.claims import Claims, compute_mean_metrics, compute_median_metrics, omit_metric
from byzflow_flower.robust.identities import IDENTITY_KEY
from byzflow_flower.robust.participants import Participants
from byzflow_flower.robust.replies import Reply

if TYPE_CHECKING:
    from byzflow_flower.robust.strategy import Robust

MIN_METRIC_GAP = 0.05  # relative; a smaller one hardly changes how a score reads


def choose_score_f(settings: Robust, nodes: Participants, asked: int) -> int:
    """Return how many of the clients that a step asks may report false scores.

    Without a given f, a fifth of the members may, also with validation data: the largest minority would leave only the
    median. An evaluation may ask more clients than the training, and then holds more of them.
    """
    run = settings._run
    rule = run.rule
    is_given = isinstance(rule.f, int) or (rule.f is None and not rule.chooses_f and run.f > 0)
    if is_given:
        f = max(run.f, math.ceil(run.f * asked / (nodes.max_sampled or asked)))
    else:
        connected = max(len(nodes.connected), asked)
        malicious = rule.count_malicious(max(nodes.num_members, connected))  # those that left may all be honest
        f = compute_sample_f(connected, min(malicious, connected), asked, DEFAULT_NUM_ROUNDS)
    excluded = settings.audit[-1].exclusions if settings.audit else {}
    return max(f, len(excluded))


@dataclass(frozen=True)
class Scores:
    """Turns the metrics of one step's replies into those of the round.

    Parameters
    ----------
    weighted_by : name of the metric with a client's number of examples.
    f : clients whose scores and numbers of examples may be false; None for medians.
    max_examples : the cap on each number of examples, if there is one.
    sizes : declared numbers of examples by node, up to which f cuts no claim.
    """

    weighted_by: str
    f: int | None
    max_examples: float | None
    sizes: Mapping[int, float]

    def summarize(self, replies: Sequence[Reply]) -> dict[Any, Any]:
        claims = self._read_claims(replies)
        if self.f is None or not replies:
            return compute_median_metrics(claims)
        examples = [min(reply.examples, self.max_examples or math.inf) for reply in replies]
        declared = [self.sizes.get(reply.node_id, 0.0) for reply in replies]
        return compute_mean_metrics(claims, cap_counts(examples, self.f, declared).tolist(), self.f)

    def describe_gap(self, replies: Sequence[Reply]) -> str:
        """Return a line for the log if clipping has moved a score far from Flower's mean, or else ""."""
        if not self.f:
            return ""
        plain = compute_mean_metrics(self._read_claims(replies), [reply.examples for reply in replies], f=0)
        for name, value in self.summarize(replies).items():
            is_score = isinstance(value, float) and not IDENTITY_KEY.fullmatch(name)
            if is_score and abs(value - plain[name]) > MIN_METRIC_GAP * abs(plain[name]):
                return (
                    f"the reported metrics are clipped, so that f={self.f} clients cannot falsify them: {name!r:.40} "
                    f"is now {value:.3g}, and its plain weighted mean {plain[name]:.3g}. If you trust all clients' "
                    'metrics, pass function_metrics="mean"'
                )
        return ""

    def _read_claims(self, replies: Sequence[Reply]) -> list[Claims]:
        return [omit_metric(reply.metrics, self.weighted_by) for reply in replies]
