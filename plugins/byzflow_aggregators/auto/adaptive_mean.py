"""The usual rule of "auto" at a server without validation data. The manual's page "Method" defines its steps."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Floats
from byzflow.operators import Exclusion, StateReport, Traits, param, sender_state
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto.server_rule import ServerRule, ServerState, average_own_arrays
from byzflow_aggregators.auto.steps.clip import clip_arrays
from byzflow_aggregators.auto.steps.directions import LASTING_STATE, READMISSION, compare_directions, explain_entry
from byzflow_aggregators.auto.steps.drift import add_to_drift, damp_drift, sample_drift
from byzflow_aggregators.auto.steps.gross_faults import RaisedState, raise_f_under_gross_faults
from byzflow_aggregators.auto.steps.notation import MAX_NORM_RATIO
from byzflow_aggregators.auto.steps.outliers import damp_outliers
from byzflow_aggregators.auto.steps.own_arrays import PARTIAL_STATE, RefuseHeads
from byzflow_aggregators.auto.steps.stretch_without_loss import (
    MAX_UNVALIDATED_STRETCH,
    StretchLimitState,
    stretch_without_loss,
    update_stretch_limit,
)
from byzflow_aggregators.auto.steps.updates import Updates


class AdaptiveState(ServerState, RaisedState, StretchLimitState):
    is_gross: Floats = sender_state()  # 0 or 1, in its latest round


@dataclass(frozen=True)
class AdaptiveMean(AdaptiveState, ServerRule):
    """Average as screened_mean does, with a larger f under gross faults, and at FedAvg's pace. Needs n >= 2f + 1.

    The method is original to byzflow. It adds two steps to `screened_mean(readmission=0.5, damp_drift=true)`.

    1. If more than f updates are grossly off, the round leaves them out, and takes the largest minority as its f. More
       `reported_examples`, or agreement with the others, excuse a large norm. A careful attacker avoids this test.
    2. With unequal examples or missing replies, the result gets the norm of FedAvg's step, up to three times its own,
       while most updates still point along the last result. No client's share changes.

    For at most f attackers, the result is at most 4.5 times the largest honest norm in each array. With
    `stretch=false`, which omits step 2, it is at most 1.5 times that norm. A server passes `model_norm` for step 1,
    and `statistics_norms`, the maximum norm of each client's BatchNorm statistics.
    """

    name: ClassVar[str] = "adaptive_mean"
    per_row: ClassVar[tuple[str, ...]] = (*ServerRule.per_row, "reported_examples", "statistics_norms")
    own_arrays: bool = param("whether to learn the heads or prototypes of single sites", False, kw_only=True)
    stretch: bool = param("whether to lengthen a step that unequal or absent sites have shortened", True, kw_only=True)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        if not self.stretch:
            return super().bounds(n, f, d)
        limit = f"{MAX_UNVALIDATED_STRETCH * MAX_NORM_RATIO:g} times the largest honest one"
        return Bounds(breakdown=0.5, note=f"no kappa; unweighted, each array's norm is at most {limit}")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: AdaptiveState,
        *,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        trusted_norms: Tensor | None = None,
        reported_examples: Tensor | None = None,
        statistics_norms: Tensor | None = None,
        model_norm: float = 0.0,
        neutral_votes: int = 0,
        are_partial: bool = False,
        heads: Collection[str] | None = None,
        refuse_heads: RefuseHeads | None = None,
    ) -> ClippedSum:
        """Run the steps, and return the weighted sum of the clipped updates, which the engine computes."""
        last_f = state.raised_f or 0
        state.raised_f = state.latest_stretch = None
        facts = sample_weights, declared_sizes, absent_size, trusted, trusted_norms, reported_examples, neutral_votes
        if are_partial:  # the shared arrays of the last round have shown its f
            rule = replace(self, f=max(self.f, min(last_f, (arrays.n - 1) // 2)))
            return average_own_arrays(Updates(rule, arrays, *facts), state, heads, refuse_heads)
        updates = Updates(self, arrays, *facts)

        updates, is_gross = raise_f_under_gross_faults(updates, model_norm, state, statistics_norms, state.last_step)
        state.is_gross[:] = is_gross
        clipping = clip_arrays(updates, self.own_arrays, state, heads, refuse_heads)
        directions = compare_directions(updates, clipping, READMISSION, state)
        factors = damp_outliers(updates, directions)
        drift_sample = sample_drift(updates, clipping, directions, state)
        factors *= damp_drift(updates, drift_sample, state)
        factors[is_gross | directions.is_flagged | ~updates.is_reply] = 0
        weights = updates.compute_weights(factors)
        if drift_sample is None:  # there are at most f updates
            return clipping.make_sum(weights)
        update_stretch_limit(updates, drift_sample, weights, state)
        add_to_drift(drift_sample, weights, state)
        if self.stretch:
            weights = stretch_without_loss(updates, clipping, factors, state)
        return clipping.make_sum(weights)

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        if state.is_gross:
            return Exclusion("its model is far from those of most clients")
        return explain_entry(state.sender_evidence)

    def declare_traits(self) -> Traits:
        return Traits(
            raises_f=True,
            reads_examples=True,
            follows_filters=True,
            lasting_state=LASTING_STATE,
            partial_state=PARTIAL_STATE if self.own_arrays else (),
        )

    def report_state(self, state: Mapping[str, Any]) -> StateReport:
        return StateReport(
            raised_f=state.get("raised_f", 0),
            stretch=state.get("latest_stretch", 1.0),
            damping=state.get("recent_damping", {}),
        )
