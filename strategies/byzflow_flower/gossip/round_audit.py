"""Audit of one gossip round, and the distance between the nodes' models."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import mode

import numpy as np
from flwr.app import ArrayRecord, MetricRecord

import byzflow
from byzflow.engine.run.row_audit import measure_distances
from byzflow.rows import Rows
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.rounds import Round, name_node
from byzflow_flower.arrays.buffers import compute_median_buffers
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.audit.round_audit import Rejection, RoundAudit
from byzflow_flower.gossip.client import PeerModel
from byzflow_flower.robust.results.scores import ROBUST_PREFIX
from byzflow_flower.robust.stored.checkpoint import Evaluate


@dataclass(frozen=True)
class GossipRound:
    """Rejected nodes, dropped neighbours and distance between models in one round.

    `rejected` has the nodes whose replies the server could not relay or keep: errors, silence, or a model that is
    missing, too large or unreadable. `dropped` has the neighbours that each node dropped, with reasons. `kept` has the
    reasons why nodes kept their own models. Both are claims of the nodes.

    `consensus_distance` is the median distance between a node's model and the coordinate-wise median of all models. A
    minority of malicious nodes cannot move it beyond the values of honest nodes.
    """

    server_round: int
    rejected: tuple[Rejection, ...]
    dropped: Mapping[int, Sequence[Rejection]]
    kept: Mapping[int, str]
    consensus_distance: float

    def lines(self) -> list[str]:
        """Return the audit as lines for a log."""
        lines = [f"round {self.server_round}: consensus distance {self.consensus_distance:.4g}"]
        lines += [f"node {entry.node_id} rejected: {entry.reason}" for entry in self.rejected]
        for node, dropped in self.dropped.items():
            lines += [f"node {node} dropped its neighbour {entry.node_id}: {entry.reason}" for entry in dropped]
        return lines + [f"node {node} kept its own model: {reason}" for node, reason in self.kept.items()]


def judge_gossip_round(
    audit: GossipRound, neighbours: Mapping[int, Sequence[int]], accused: Mapping[int, Collection[int] | None]
) -> Round:
    """Return the round for the verdict. `accused` has the neighbours against which each node claims strong evidence.

    Any node may lie. So a suspect needs most of its neighbours, and a node that drops most of its own is ignored.
    """
    claims = defaultdict[int, dict[int, str]](dict)  # by the dropped node, and the one that has dropped it
    for node, dropped in audit.dropped.items():
        if 2 * len(dropped) <= len(neighbours[node]):
            for entry in dropped:
                claims[entry.node_id][node] = entry.reason
    suspects = {}
    unusual = {}
    for node, reasons in claims.items():
        fact = f"dropped by {len(reasons)} of its {len(neighbours[node])} neighbours: {mode(reasons.values())}"
        accusers = sum(node in (accused.get(other) or ()) for other in reasons)
        if 2 * accusers > len(neighbours[node]):
            suspects[node] = fact
        else:
            unusual[node] = fact
    has_evidence = any(nodes is not None for nodes in accused.values())
    findings = RoundAudit(
        audit.server_round, "", {}, audit.rejected, suspects=suspects if has_evidence else None, unusual=unusual
    )
    return replace(convert_record(findings), participants=list(map(name_node, neighbours)))


def list_states(audit: GossipRound, round: Round) -> dict[tuple[str, str], str]:
    """Return the reason for each state that holds in a round, by the node's name and the state."""
    states = {(name_node(entry.node_id), "rejected"): entry.reason for entry in audit.rejected}
    states |= {(name_node(node), "keeping its own model"): reason for node, reason in audit.kept.items()}
    states |= {(name, "unusual"): fact for name, fact in round.unusual.items()}
    return states | {(name, "suspect"): fact for name, fact in (round.suspects or {}).items()}


def describe_changes(before: Mapping[tuple[str, str], str], after: Mapping[tuple[str, str], str]) -> list[str]:
    """Return a line for each new state, and for each node that no longer has any."""
    lines = [f"{name} is {state}: {reason}" for (name, state), reason in after.items() if (name, state) not in before]
    still_named = {name for name, _ in after}
    return lines + [f"{name} is no longer {state}" for name, state in before if name not in still_named]


def compute_consensus(initial: SentModel, models: Sequence[PeerModel]) -> tuple[ArrayRecord, float]:
    """Return the coordinate-wise median of all models, and the median of their distances from it."""
    centre = byzflow.aggregate("median", [model.update for model in models])
    squares = measure_distances(Rows.of([model.update for model in models]), Rows.of([centre])).square().numpy()
    buffers = compute_median_buffers(initial, [model.arrays for model in models])
    return initial.apply_update(centre, buffers), math.sqrt(np.median(squares))


def evaluate_models(evaluate: Evaluate, server_round: int, models: Iterable[ArrayRecord]) -> MetricRecord:
    """Return the mean of each metric over the models, and its median as "robust-NAME".

    Lists, NaN and Inf are ignored.
    """
    values: dict[str, list[float]] = {}
    for model in models:
        for name, value in (evaluate(server_round, model) or {}).items():
            if not isinstance(value, list) and math.isfinite(value):
                values.setdefault(name, []).append(value)
    means = {name: float(np.mean(series)) for name, series in values.items()}
    medians = {ROBUST_PREFIX + name: float(np.median(series)) for name, series in values.items()}
    return MetricRecord({**means, **medians})
