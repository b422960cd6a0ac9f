"""The rule of "auto" at a server with validation data. The manual's page "Method" defines its steps."""

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.operators import Exclusion, LossReport, StateReport, Traits, param
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto.server_rule import ServerRule, ServerState
from byzflow_aggregators.auto.steps.choose import choose_mean
from byzflow_aggregators.auto.steps.clip import clip_arrays
from byzflow_aggregators.auto.steps.directions import LASTING_STATE, READMISSION, compare_directions
from byzflow_aggregators.auto.steps.drift import add_to_drift, damp_drift, sample_drift
from byzflow_aggregators.auto.steps.effects import MAX_MEASURED, measure_effects
from byzflow_aggregators.auto.steps.evidence import MISMATCH, EvidenceState, explain_decision, record_evidence
from byzflow_aggregators.auto.steps.exclude import Decision, clear_trusted, exclude_clients
from byzflow_aggregators.auto.steps.gross_faults import RaisedState, count_minority, raise_f_under_gross_faults
from byzflow_aggregators.auto.steps.group import find_useless_group
from byzflow_aggregators.auto.steps.notation import MAX_NORM_RATIO
from byzflow_aggregators.auto.steps.own_arrays import RefuseHeads
from byzflow_aggregators.auto.steps.restore import MAX_RESTORATION, RestoreState, restore_shares
from byzflow_aggregators.auto.steps.sampled_rounds import Population, SampleState, judge_sample
from byzflow_aggregators.auto.steps.stretch import (
    MAX_STRETCH,
    choose_stretch,
    make_stretched_sum,
    step_without_majority,
    store_limits,
)
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.auto.steps.validation import Validation
from byzflow_aggregators.loss_selection import MapLosses, ServerLoss, require_server_loss


class VettedState(ServerState, RaisedState, EvidenceState, SampleState, RestoreState):
    """The state of all its steps."""


@dataclass(frozen=True)
class VettedMean(VettedState, ServerRule):
    """Average clipped updates, without clients and groups that fail on the validation data. Needs n >= 2f + 1.

    The method is original to byzflow. It is made to lose little with the largest f, so `Robust` and `RobustServer`
    choose that f if you give none.

    1. Updates are clipped, as in screened_mean.
    2. Their directions are compared, as in screened_mean.
    3. Each update's effect on the loss is measured on half of the round's step.
    4. Up to f clients are excluded while they keep raising the loss, or oppose the others without lowering it. The
       loss alone excludes at most a fifth of the clients.
    5. Up to f updates that deviate in one common direction are left out, unless they clearly lower the loss.
    6. With `damp_drift=true`, updates are damped as in screened_mean, unless they clearly lower the loss.
    7. The mean without this round's most harmful updates is used instead, if its loss is clearly lower.
    8. With `stretch=true`, the result gets the norm of FedAvg's step, up to six times its own, if its loss is then
       clearly lower. `reported_examples` are FedAvg's weights, and change no client's share. At most f updates are
       clipped by the limits of the last round that had more, and used if they lower the loss.
    9. With `restore=true`, a long update gets its term of FedAvg while the result lowers the loss by under 1%, once
       that term has gained more than the whole result in three trials in a row.

    With `raise_f=true`, a round with more than f gross faults, as in adaptive_mean, takes the largest minority as its
    f. The loss then decides who is left out. A server passes `model_norm` for that test.

    With `judge_samples=true`, a sampled round of `Robust` or `RobustServer` has one more step if the result of step 7
    clearly raises the loss, or if half of its clients are among the most harmful minority of all clients. It tries the
    mean without that minority. These servers pass `max_faulty` and `list_absent_effects` for that.

    In each array, a <= f attackers contribute at most 1.5 a / (n - f) times the largest honest norm, whatever the loss
    says, six times that with `stretch`, and 36 times with `restore`. A backdoor does not raise the loss, and passes.
    Sizes and trust work as in screened_mean.

    `server_loss` is as in loss_selection. Add no constant to it, since harms are relative to its absolute value. It is
    usually called n + 4 times; the manual's page "Method" has the limits. `max_validated` measures fewer updates in
    step 3, in turns. A server with a pool passes `map_losses`, which runs independent calls at once.
    """

    name: ClassVar[str] = "vetted_mean"
    needs_server_loss: ClassVar[bool] = True
    per_row: ClassVar[tuple[str, ...]] = (*ServerRule.per_row, "reported_examples")
    damp_drift: bool = param("whether to damp updates that keep following the earlier results", False, kw_only=True)
    own_arrays: bool = param("whether to learn the heads or prototypes of single sites", False, kw_only=True)
    min_progress: float = param(
        "share of the usual fall of the loss that an update of usual norm must reach, or count as harmful",
        0.0,
        ge=0,
        le=1,
        kw_only=True,
    )
    stretch: bool = param("whether to lengthen the step to FedAvg's if that lowers the loss", False, kw_only=True)
    early_allowance: float = param(
        "share of the initial loss up to whose fall the tolerated harm grows in proportion, which keeps healthy "
        "clients once a weak signal is learned",
        0.0,
        ge=0,
        le=1,
        kw_only=True,
    )
    judge_samples: bool = param(
        "whether a sampled round may drop most of its updates, if they raise the loss", False, kw_only=True
    )
    raise_f: bool = param("whether a round with more than f gross faults tolerates any minority", False, kw_only=True)
    restore: bool = param(
        "whether a clipped update regains its share if only that lowers the loss", False, kw_only=True
    )

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        if not self.stretch and not self.restore:
            return super().bounds(n, f, d)
        ratio = MAX_STRETCH if self.stretch else 1.0
        if self.restore:
            ratio += MAX_RESTORATION * f / (n - f)
        limit = f"{ratio * MAX_NORM_RATIO:.3g} times the largest honest one of the last round with a majority"
        return Bounds(breakdown=0.5, note=f"no kappa; unweighted, each array's norm is at most {limit}")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: VettedState,
        *,
        server_loss: ServerLoss | None = None,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        trusted_norms: Tensor | None = None,
        reported_examples: Tensor | None = None,
        neutral_votes: int = 0,
        max_faulty: int = 0,
        list_absent_effects: Callable[[], Sequence[float]] = tuple,
        max_validated: int = MAX_MEASURED,
        map_losses: MapLosses | None = None,
        model_norm: float = 0.0,
        heads: Collection[str] | None = None,
        refuse_heads: RefuseHeads | None = None,
    ) -> ClippedSum:
        """Return the sum. The numbers are those of the steps in the method."""
        server_loss = require_server_loss(self, server_loss)
        self._check_extras(max_faulty, reported_examples)
        state.raised_f = state.is_outvoted = state.latest_stretch = state.result_validation_loss = None
        facts = sample_weights, declared_sizes, absent_size, trusted, trusted_norms, reported_examples, neutral_votes
        updates = Updates(self, arrays, *facts)
        if self.raise_f and self.f < count_minority(arrays):  # the loss then decides who is left out
            updates, _ = raise_f_under_gross_faults(updates, model_norm, state)
        if not updates.has_majority:
            if self.stretch and state.majority_limits is not None:
                return step_without_majority(updates, server_loss, state)
            if updates.is_trusted is None:  # clipping leaves nothing to judge
                return ClippedSum(0.0, 0.0, updates.compute_weights(np.ones(updates.n)))
        state_before = deepcopy(state) if max_faulty > updates.f else None  # for a sample, which may be outvoted

        clipping = clip_arrays(updates, self.own_arrays, state, heads, refuse_heads)  # 1
        directions = compare_directions(updates, clipping, READMISSION, state)  # 2
        drift_sample = sample_drift(updates, clipping, directions, state) if self.damp_drift else None
        clear_trusted(updates, state)
        if not updates.f or not len(updates.judged):
            state.decision[:] = Decision.INCLUDED
            return clipping.make_sum(updates.compute_weights(np.ones(updates.n)))

        validation = Validation(updates, clipping.scales, clipping.limits, server_loss, map_losses)
        count = min(max_validated, MAX_MEASURED - 1 if self.stretch else MAX_MEASURED)  # the stretch takes one call
        harms = measure_effects(validation, directions, count, self.min_progress, self.early_allowance, state)  # 3
        record_evidence(harms, state)
        excluded = exclude_clients(updates.f, directions, harms.rises, state)  # 4
        is_in_group = find_useless_group(updates, directions, harms, state)  # 5
        damping = damp_drift(updates, drift_sample, state, harms.is_useful)  # 6
        if self.stretch:
            damping *= updates.is_reply
        factors = choose_mean(validation, directions, harms, excluded, is_in_group, damping, state)  # 7
        if state_before is not None and harms.is_validated:
            population = Population(max_faulty, list_absent_effects)
            factors = judge_sample(validation, factors, harms, population, state_before, state)
        if not state.is_outvoted:
            add_to_drift(drift_sample, updates.compute_weights(factors), state)

        stretch = 1.0
        if self.stretch and updates.has_majority:
            if not state.is_outvoted:
                store_limits(updates, clipping, state)
            stretch = choose_stretch(validation, factors, updates.examples, state.sample_seed)  # 8
        result = make_stretched_sum(validation, factors, stretch, state)
        if self.restore and updates.has_majority and harms.is_validated and not state.is_outvoted:
            return restore_shares(validation, result, harms.effects.rows, state)  # 9
        return result

    def _check_extras(self, max_faulty: int, reported_examples: Tensor | None) -> None:
        if max_faulty and not self.judge_samples:
            raise ExtraError(f"{self} ignores max_faulty: remove it, or set judge_samples=true")
        if reported_examples is not None and not self.declare_traits().reads_examples:
            raise ExtraError(f"{self} ignores reported_examples: remove them, or set stretch=true")

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        return explain_decision(state)

    def _report_server_loss(self, state: Any) -> LossReport:
        warning = MISMATCH if state.is_mismatched else ""
        return LossReport(state.initial_validation_loss, state.latest_validation_loss, warning, excuses_changes=True)

    def declare_traits(self) -> Traits:
        return Traits(
            raises_f=self.raise_f,
            judges_samples=self.judge_samples,
            reads_examples=self.stretch or self.raise_f or self.restore,
            follows_filters=self.judge_samples,
            allows_loss_test=True,
            lasting_state=LASTING_STATE,
        )

    def report_state(self, state: Mapping[str, Any]) -> StateReport:
        return StateReport(
            raised_f=state.get("raised_f", 0),
            stretch=state.get("latest_stretch", 1.0),
            is_outvoted=bool(state.get("is_outvoted")),
            result_loss=state.get("result_validation_loss"),
            damping=state.get("recent_damping", {}),
            harm=state.get("harm_score", {}),
            effects=state.get("own_effect", {}),
        )
