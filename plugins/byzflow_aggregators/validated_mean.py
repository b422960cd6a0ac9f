"""`screened_mean`, corrected by the loss on the server's validation data."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Floats
from byzflow.operators import Exclusion, LossReport, Source, make_exclusion, param, sender_state, shared_state
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto import exclusion, harm_scores
from byzflow_aggregators.auto.harm_scores import MAX_SHARE, STRONG_SCORE, Decision, LossSizes
from byzflow_aggregators.auto.screened_mean import ScreenedMean, Screening, limit_outliers
from byzflow_aggregators.auto.validation import MAX_CANDIDATES, MAX_CHANGE, Effects, Validation
from byzflow_aggregators.loss_selection import ServerLoss, require_server_loss

MAX_MEASURED = 18  # clients in a round, so that the loss is called at most 30 times
# With `harm_tolerance`, the spread takes one call, and the server's test of the function three.
FURTHER_CALLS = 4
# A client must undo this share of the progress, since being worse than the others is no harm.
PROGRESS_SHARE = 0.5
# Healthy clients reach 3.
CHANCE_MARGIN = 5.0
# Otherwise small steps with full batches make suspects.
MIN_CHANCE = 0.15


@dataclass(frozen=True)
class ValidatedMean(ScreenedMean):
    """Apply screened_mean, but drop up to f updates if that clearly lowers the validation loss. Needs n >= 2f + 1.

    The clipped updates are ordered by the loss of the mean without each. The candidates are the means without the 0 to
    f most harmful ones, so they may include an excluded client. The best replaces the result of screened_mean if its
    loss is lower by a quarter of that result's own change in the loss, plus 0.2 % of the loss.

    With `memory=true`, each client also has a score, the moving average of how much its update raises the loss. Up to f
    clients are excluded while that is clearly positive, so steady small harm does not pass. A client that clearly
    lowers the loss is not excluded for its direction.

    Once training slows, some healthy clients raise the loss by chance in every round. With `harm_tolerance=t`, each of
    n clients may add t / n of the loss in a round, times the cube of the share of the initial loss that is gone. The
    loss alone then makes a client suspect only if its whole update adds at least 0.15 t of the initial loss, and more
    if the clients' models differ much. Such a client loses its allowance. Sizes are relative to the loss's absolute
    value, so add no constant to it.

    Each candidate has the bound of screened_mean. So that bound also holds for skewed validation data, and for an
    attacker that knows them. A backdoor does not raise the loss, and passes.

    `server_loss` is as in loss_selection. It is called at most n + 11 times. With `memory=true`, it is called at most
    30 times, and the clients of a large round take turns. With `harm_tolerance`, a server also tests the function.
    """

    name: ClassVar[str] = "validated_mean"
    needs_server_loss: ClassVar[bool] = True
    damp_drift: ClassVar[bool] = False  # type: ignore[misc]
    _harm_state: ClassVar[str] = "harm_score"
    harm_score = sender_state()
    harmful_rounds = sender_state()
    measured_rounds = sender_state()  # these two count since the score was last 0 or less
    skipped_rounds = sender_state()
    decision = sender_state(Decision.INCLUDED)
    recent_harm = sender_state()  # of a whole update, as a share of the initial loss; the rest is for `harm_tolerance`
    total_rise = sender_state()  # of the loss, in the harmful rounds
    had_material_harm = sender_state()  # in the present exclusion
    recent_spread = shared_state()  # as a share of the loss
    initial_validation_loss = shared_state()
    latest_validation_loss = shared_state()
    memory: bool = param("whether to exclude clients that raise the loss in most rounds", False, kw_only=True)
    harm_tolerance: float = param(
        "share of the loss that one whole update may add once training has slowed; needs memory",
        0.0,
        ge=0,
        le=1,
        kw_only=True,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.harm_tolerance and not self.memory:
            raise SpecError(f"validated_mean: harm_tolerance={self.harm_tolerance:g} needs memory=true: add it")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: Any,
        *,
        server_loss: ServerLoss | None = None,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
    ) -> ClippedSum:
        """Return the sum."""
        server_loss = require_server_loss(self, server_loss)
        shares = self._compute_shares(arrays, sample_weights, declared_sizes, absent_size, trusted)
        screening = self._screen_updates(arrays, state, shares)
        validation = Validation(arrays, screening, shares, server_loss, repeats_calls=not self.harm_tolerance)
        outlier_factors = limit_outliers(screening, self.f, shares.is_trusted)
        usual = outlier_factors * ~screening.is_excluded
        if not self.f or not len(validation.untrusted):
            state.decision[:] = Decision.INCLUDED
            return validation.make_sum(usual)
        if self.memory:
            return validation.make_sum(self._choose_with_memory(validation, screening, outlier_factors, state))
        order = np.argsort(validation.list_losses_without(validation.untrusted), kind="stable")  # NaN comes last
        return validation.make_sum(validation.choose_factors(usual, order, self.f))

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        """With `memory`, a direction is strong evidence only if the client also raises the loss."""
        direction = super().explain_exclusion(state)
        if not self.memory:
            return direction
        if state.decision == Decision.HARMFUL:
            return self._explain_harm(state, direction or Exclusion("", is_strong=False))
        if state.decision == Decision.OPPOSED and direction is not None:
            is_unmeasured = self.harm_tolerance > 0 and state.harm_score == 0
            is_confirmed = direction.agreement is None or state.harm_score > 0 or is_unmeasured
            return exclusion.explain_entry(state.sender_evidence, is_confirmed)
        return None

    def _explain_harm(self, state: Any, direction: Exclusion) -> Exclusion:
        rounds = int(state.harmful_rounds)
        if not self.harm_tolerance or state.recent_spread is None:
            is_strong = direction.is_strong or state.harm_score > STRONG_SCORE
            return make_exclusion(Source.VALIDATION, is_strong, rounds=rounds)
        size = harm_scores.compute_mean_rise(state)
        if self._is_material(state):
            return make_exclusion(Source.VALIDATION, True, rounds=rounds, size=size)
        return make_exclusion(
            Source.VALIDATION, direction.is_strong, rounds=rounds, size=size, agreement=direction.agreement
        )

    @property
    def _allows_loss_test(self) -> bool:
        return self.harm_tolerance > 0

    def _report_server_loss(self, state: Any) -> LossReport:
        return LossReport(state.initial_validation_loss, state.latest_validation_loss)

    def _is_material(self, state: Any) -> Any:
        """Return whether the harm of a client, or of each one, is large enough to accuse it."""
        sizes = LossSizes.from_state(state)
        in_fine_tuning = (CHANCE_MARGIN * sizes.chance * sizes.latest - sizes.progress) / sizes.largest
        min_harm = self.harm_tolerance * max(sizes.chance, MIN_CHANCE, in_fine_tuning)
        return (state.harm_score > STRONG_SCORE) & (state.recent_harm > min_harm)

    def _choose_with_memory(
        self, validation: Validation, screening: Screening, outlier_factors: Floats, state: Any
    ) -> Floats:
        """Return the factor of each vote, and update the state."""
        rows = harm_scores.choose_measured(validation.untrusted, self._count_measured(), state)
        effects = validation.measure_effects(rows)
        harms = np.full(validation.arrays.n, -np.inf)  # that of a trusted client
        harms[validation.untrusted] = state.harm_score[validation.untrusted]  # it stands in until a client's turn
        state.harm_score[np.isneginf(harms)] = 0
        allowance = 0.0
        if self.harm_tolerance and not effects.rises.any():  # equal losses accuse nobody, and clear nobody
            state.harm_score = np.maximum(state.harm_score, 0)
        else:
            harms[rows], allowance = self._score_harms(validation, effects, state)
        is_harmful = harm_scores.find_harmful(state, self.f)
        is_opposed = screening.is_excluded & ~is_harmful & ~harm_scores.find_cleared(state)
        is_opposed[np.lexsort((-harms, ~is_opposed, ~is_harmful))[self.f :]] = False  # both kinds share the f places
        usual = outlier_factors * ~(is_harmful | is_opposed)
        order = np.lexsort((-harms, ~is_harmful))
        factors = validation.choose_factors(usual, order, self.f, int(is_harmful.sum()), allowance)
        state.decision = np.select(
            [is_harmful, is_opposed & (factors == 0)], [Decision.HARMFUL, Decision.OPPOSED], Decision.INCLUDED
        )
        return factors

    def _count_measured(self) -> int:
        if not self.harm_tolerance:
            return MAX_MEASURED
        return min(MAX_MEASURED, MAX_MEASURED + max(MAX_CANDIDATES - self.f - 1, 0) - FURTHER_CALLS)

    def _score_harms(self, validation: Validation, effects: Effects, state: Any) -> tuple[Floats, float]:
        """Update the state. Return the harms of the measured rows, in median effects, and the largest allowance."""
        n = validation.arrays.n
        rows = effects.rows
        harms = effects.rises - PROGRESS_SHARE * max(effects.progress, 0) / (n - 1)
        allowances = np.zeros(len(rows))
        if self.harm_tolerance and abs(validation.loss_before) < MAX_CHANGE:
            sizes = harm_scores.track_losses(validation, effects, state)
            shares = (n * harms / sizes.largest).clip(-MAX_SHARE, MAX_SHARE)
            state.recent_harm[rows] = harm_scores.add_to_average(state.recent_harm[rows], shares)
            state.had_material_harm[self._is_material(state)] = 1
            allowances[state.had_material_harm[rows] == 0] = self.harm_tolerance * sizes.compute_allowance(n)
        harms = (harms - allowances) / effects.unit
        harm_scores.add_harms(harms, effects, state)
        state.measured_rounds[rows] += 1
        state.measured_rounds[state.harm_score <= 0] = 0
        state.had_material_harm[state.harm_score <= 0] = 0
        return harms, allowances.max()
