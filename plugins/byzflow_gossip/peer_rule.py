"""The rule of "auto" at a peer, as its steps. screened_gossip and adaptive_gossip choose which of them run."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from byzflow.operators import StateReport, Traits
from byzflow.passes import ClippedSum, ScreenedMixing
from byzflow_aggregators.auto.steps.directions import COLUMNS
from byzflow_aggregators.auto.steps.notation import resize_table
from byzflow_gossip.clamped_gossip import ModelMixing
from byzflow_gossip.steps.directions import compare_directions, exclude_opposed
from byzflow_gossip.steps.drift import DRIFT_SCORE, PeerDriftState, damp_neighbours, list_moving_sizes
from byzflow_gossip.steps.gross_faults import leave_out_gross_faults
from byzflow_gossip.steps.peers import Peers, clip_models, weigh_models


def mix_models(
    peers: Peers,
    state: Any,
    *,
    raise_f: bool = False,
    damp_drift: bool = True,
    fully_connected: bool = False,
    recent_directions: bool = False,
) -> ClippedSum:
    """Return the sum of the models minus `round_start`. `state` has the parts of the steps that run."""
    state.sender_evidence = resize_table(state.sender_evidence, DRIFT_SCORE + 1 if damp_drift else COLUMNS)
    if raise_f:
        peers = leave_out_gross_faults(peers, state)
    mixing = weigh_models(peers)
    clipping = clip_models(peers)
    tests_drift = damp_drift and peers.f > 0
    sizes = list_moving_sizes(peers, clipping, state) if tests_drift else np.array([peers.models.d])
    agreements, coordinates = compare_directions(peers, sizes, fully_connected, recent_directions, state)
    mixing = exclude_opposed(peers, mixing, agreements, coordinates, state)
    if tests_drift:
        mixing = damp_neighbours(peers, mixing, sizes, state)
    return ClippedSum(clipping.scales, clipping.limits, mixing)


@dataclass(frozen=True)
class PeerRule(PeerDriftState, ModelMixing, ScreenedMixing):
    per_row: ClassVar[tuple[str, ...]] = ("bridges",)

    def declare_traits(self) -> Traits:
        return Traits(stacked_state=("drift_origin", "frozen_arrays"))

    def report_state(self, state: Mapping[str, Any]) -> StateReport:
        return StateReport(damping=state.get("recent_damping", {}))
