"""Combines the findings and weights of peers, each of which aggregates for itself."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

from byzflow.federation.rounds.aggregation import Outcome
from byzflow.peers.network.messages import NodeId


def merge_findings(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the nodes that any peer reports, as fields of a report; none if no peer compares its neighbours."""
    if all(outcome.suspects is None for outcome in outcomes):
        return {}
    suspects: dict[NodeId, str] = {}
    unusual: dict[NodeId, str] = {}
    for outcome in outcomes:
        suspects.update(outcome.suspects or {})
        unusual.update(outcome.unusual)
    return {"suspects": suspects, "unusual": {node: note for node, note in unusual.items() if node not in suspects}}


def count_lag_votes(outcomes: Sequence[Outcome]) -> dict[NodeId, str]:
    """Return the nodes that most of their neighbours oppose. One that only lags is behind few of them."""
    shares: dict[NodeId, float] = defaultdict(float)
    opposed = {}
    for node, share, evidence in chain.from_iterable(outcome.lag_votes for outcome in outcomes):
        shares[node] += share
        if shares[node] > 1 / 2:
            opposed[node] = evidence
    return opposed


def average_weights(outcomes: Iterable[Outcome]) -> dict[NodeId, float]:
    total: dict[NodeId, float] = defaultdict(float)
    receivers: dict[NodeId, float] = defaultdict(float)
    for outcome in outcomes:
        for sender, weight in outcome.weights.items():
            count = outcome.receivers.get(sender, 1)
            total[sender] += count * weight
            receivers[sender] += count
    return {sender: total[sender] / receivers[sender] for sender in total}
