"""The rule of "auto" where no round may raise f: per layer, or behind a stage that mixes updates.

A server's usual rule is `adaptive_mean`. The manual's page "Method" defines the steps of both.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from byzflow.operators import Exclusion, StateReport, Traits, param
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto.server_rule import ServerRule, ServerState, average_own_arrays
from byzflow_aggregators.auto.steps.clip import clip_arrays
from byzflow_aggregators.auto.steps.directions import LASTING_STATE, compare_directions, explain_entry
from byzflow_aggregators.auto.steps.drift import add_to_drift, damp_drift, sample_drift
from byzflow_aggregators.auto.steps.outliers import damp_outliers
from byzflow_aggregators.auto.steps.own_arrays import PARTIAL_STATE, RefuseHeads
from byzflow_aggregators.auto.steps.updates import Updates


@dataclass(frozen=True)
class ScreenedMean(ServerRule):
    """Average updates, clipping each array and excluding up to f clients that keep opposing others. Needs n >= 2f + 1.

    The method is original to byzflow, and designed for federated learning. Exclusion needs several rounds, so in a
    custom loop, use `byzflow.RobustServer`. Pass updates as named arrays, since a flat vector counts as one array.

    1. Each array of an update is clipped to 1.5 times the (f + 1)-th largest L1, L2 and maximum norm of that array.
    2. An update loses weight if it points against the majority's mean, or lies over twice as far from it as the
       others. Its weight also decays once its norm exceeds 20 times the (f + 1)-th largest norm.
    3. A client is excluded while its recent updates have a clearly negative mean cosine with those of the others.
       The same holds while they are concentrated on a few coordinates, or exceed that norm. The client is still scored,
       and returns once its updates are normal again.
    4. The weights are divided by their sum, but at least by n - f.

    With `damp_drift=true`, an update also loses weight if it follows the sum of the earlier results far more than the
    others do, as under Min-Max, ALIE or PoisonedFL. An attacker that knows this test evades it.

    With `own_arrays=true`, the heads, experts or prototypes that few sites train are learned if more than 2f sites have
    such arrays. All that a site owns of one family is then clipped as one array, and B below is the largest such change
    of an honest site so far. A server passes the names of its `heads`, or `refuse_heads` to report such arrays outside
    any family. A Flower server passes `are_partial` for arrays that only some clients send.

    In each array and each of the three norms, let B be the largest honest value. The result is at most 1.5 B, of which
    f attackers contribute at most 1.5 B f / (n - f). Proof: an (f + 1)-th largest value is at most B. This also holds
    if all excluded clients are honest, because their norms still count in step 1.

    Directions are compared on 1,024 coordinates, which `sample_seed` chooses. That seed is derived from all updates of
    the first round, so that no client knows it. An attacker that learns it can evade the comparison, but not the bound.

    `sample_weights` and `declared_sizes` work as in clamped_mean. The bound is stated without them. A site with
    a large declared size is excluded only on stronger evidence.

    An update that `trusted` marks is never clipped, lowered or excluded, and counts as the smallest in step 1. The
    bound then holds only for the others' part of the result. `trusted_norms` limit the L2 norm of each such update.
    """

    name: ClassVar[str] = "screened_mean"
    readmission: float = param(
        "share of the others' mean cosine that an excluded client must reach to return; with 0, it only must stop "
        "opposing them",
        0.0,
        ge=0,
        lt=1,
        kw_only=True,
    )
    damp_drift: bool = param("whether to damp updates that keep following the earlier results", False, kw_only=True)
    own_arrays: bool = param("whether to learn the heads or prototypes of single sites", False, kw_only=True)

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: ServerState,
        *,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        trusted_norms: Tensor | None = None,
        are_partial: bool = False,
        heads: Collection[str] | None = None,
        refuse_heads: RefuseHeads | None = None,
    ) -> ClippedSum:
        """Run the steps, and return the weighted sum of the clipped updates, which the engine computes."""
        updates = Updates(self, arrays, sample_weights, declared_sizes, absent_size, trusted, trusted_norms)
        if are_partial:
            return average_own_arrays(updates, state, heads, refuse_heads)

        clipping = clip_arrays(updates, self.own_arrays, state, heads, refuse_heads)
        directions = compare_directions(updates, clipping, self.readmission, state)
        factors = damp_outliers(updates, directions) * ~directions.is_flagged
        drift_sample = sample_drift(updates, clipping, directions, state) if self.damp_drift else None
        factors *= damp_drift(updates, drift_sample, state)
        weights = updates.compute_weights(factors)
        add_to_drift(drift_sample, weights, state)
        return clipping.make_sum(weights)

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        return explain_entry(state.sender_evidence)

    def declare_traits(self) -> Traits:
        return Traits(lasting_state=LASTING_STATE, partial_state=PARTIAL_STATE if self.own_arrays else ())

    def report_state(self, state: Mapping[str, Any]) -> StateReport:
        return StateReport(damping=state.get("recent_damping", {}))
