"""The rule of "auto" in a gossiping federation: plain gossip, with the steps of screened_mean."""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from byzflow.operators import Exclusion, param
from byzflow.passes import ClippedSum, Neighbourhood
from byzflow_gossip.peer_rule import PeerRule, mix_models
from byzflow_gossip.steps.directions import explain_neighbour
from byzflow_gossip.steps.peers import Peers


@dataclass(frozen=True)
class ScreenedGossip(PeerRule):
    """Mix all models, but clip each array and exclude up to f neighbours that oppose the others. Needs n >= 2f + 1.

    The method is original to byzflow. It has the weights, keyword arguments and proven bound of clamped_gossip. The
    neighbours' models minus `round_start` are clipped by array and scored as in screened_mean, on all their
    coordinates. An excluded neighbour counts as missing, so the local model gets its weight. It is still scored, and
    returns by itself.

    `bridges` marks the neighbours that link the node to another cluster; a federation finds them in its graph. They
    are clipped but not down-weighted for their norm, and not excluded for their direction: honest clusters pull such a
    node in opposite ways. A node with only two neighbours excludes neither for its direction, since two exclusions
    split a ring.

    With `damp_drift=true`, a neighbour also loses weight if it keeps following the recent change of `round_start` far
    more than the others do, as under Min-Max or ALIE. Bridges and rings are exempt, and frozen arrays do not count.
    An attacker that knows this test evades it.

    Pass the state to the next call. It has up to eight numbers for each neighbour against which there is evidence, and
    up to 1,024 for the drift.
    """

    name: ClassVar[str] = "screened_gossip"
    stackable: ClassVar[bool] = True
    damp_drift: bool = param("whether to damp models that keep following the earlier results", False, kw_only=True)

    def weights(  # type: ignore[override]
        self,
        models: Neighbourhood,
        state: Any,
        *,
        weights: Tensor | None = None,
        bridges: Tensor | None = None,
    ) -> ClippedSum:
        """Return the sum of the models minus `round_start`. The weights sum to 1."""
        peers = Peers(models, self.f, self.reference_index, weights, bridges)
        return mix_models(peers, state, damp_drift=self.damp_drift)

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        return explain_neighbour(state.sender_evidence)
