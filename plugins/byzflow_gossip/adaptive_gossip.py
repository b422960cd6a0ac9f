"""The rule of "auto" in a `GossipPeer` without sizes and without validation data."""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from byzflow.errors import SpecError
from byzflow.operators import Exclusion, param
from byzflow.passes import ClippedSum, Neighbourhood
from byzflow_gossip.peer_rule import PeerRule, mix_models
from byzflow_gossip.steps.directions import MIN_STRONG_ROUNDS, ThreePeerState, explain_neighbour
from byzflow_gossip.steps.gross_faults import PeerGrossState
from byzflow_gossip.steps.peers import Peers, measure_work


@dataclass(frozen=True)
class AdaptiveGossip(PeerGrossState, ThreePeerState, PeerRule):
    """Mix as screened_gossip does, with a larger f under gross faults. Needs n >= 2f + 1.

    The method is original to byzflow. It adds the first step of adaptive_mean to `screened_gossip(damp_drift=true)`:
    if more than f models are grossly off, the round leaves them out, and takes the largest minority as its f. The
    others share their weight. A neighbour whose first update was long, but neither opposed nor a replaced model, may
    have more data, so its norm is excused. A careful attacker avoids this test.

    `norm_allowances` multiply each model's limits. A `GossipPeer` grants up to 3 to a neighbour that returns after
    rounds with fewer than 2f + 1 peers. The proven bound on the result's norm stays.

    With `fully_connected=true`, three nodes are no ring, so each may exclude one that opposes the other two. A node
    with a class of its own does so in a few large coordinates. With `recent_directions=true`, it therefore stays: as in
    screened_mean, the test then uses several rounds, and weighs up to 1,024 coordinates equally. It judges only a node
    that disagreed in its first round, or has turned abruptly. A careful attacker evades that test, but not the bound.
    """

    name: ClassVar[str] = "adaptive_gossip"
    per_row: ClassVar[tuple[str, ...]] = (*PeerRule.per_row, "norm_allowances")
    fully_connected: bool = param("whether all nodes are neighbours", False, kw_only=True)
    recent_directions: bool = param("whether three nodes compare directions as a server does", False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.recent_directions and not self.fully_connected:
            raise SpecError(f"{self} ignores recent_directions: remove it, or set fully_connected=true")

    def weights(  # type: ignore[override]
        self,
        models: Neighbourhood,
        state: Any,
        *,
        weights: Tensor | None = None,
        bridges: Tensor | None = None,
        norm_allowances: Tensor | None = None,
    ) -> ClippedSum:
        """Return the sum of the models minus `round_start`. The weights sum to 1."""
        work = measure_work(models, self.f, norm_allowances)
        peers = Peers(models, self.f, self.reference_index, weights, bridges, work)
        return mix_models(
            peers, state, raise_f=True, fully_connected=self.fully_connected, recent_directions=self.recent_directions
        )

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        if state.gross_rounds:
            return Exclusion("its model is far from those of most peers", state.gross_rounds >= MIN_STRONG_ROUNDS)
        return explain_neighbour(state.sender_evidence)
