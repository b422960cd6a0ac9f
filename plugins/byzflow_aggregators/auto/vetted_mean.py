"""The rule of "auto" with validation data. The manual's page "Method" defines it, with the reason for each number."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.gram import Floats, Indices
from byzflow.operators import Exclusion, LossReport, Source, make_exclusion, param, sender_state, shared_state
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto import exclusion, harm_scores
from byzflow_aggregators.auto.array_limits import MAX_NORM_RATIO, TINY
from byzflow_aggregators.auto.exclusion import Mask, find_reference
from byzflow_aggregators.auto.gross_faults import RoundFacts, count_minority, find_gross_faults
from byzflow_aggregators.auto.groups import iterate_groups
from byzflow_aggregators.auto.harm_scores import MAX_HARM, MAX_SHARE, STRONG_SCORE, Decision, LossSizes, add_to_average
from byzflow_aggregators.auto.sampled_rounds import KEPT_STATE, Population, drop_most_harmful
from byzflow_aggregators.auto.screened_mean import (
    ScreenedMean,
    Screening,
    Shares,
    damp_drivers,
    limit_outliers,
    track_drift,
)
from byzflow_aggregators.auto.states import VettedState
from byzflow_aggregators.auto.stretch import (
    MAX_STRETCH,
    choose_examples,
    choose_stretch,
    clip_by_stored_limits,
    make_stretched_sum,
    store_limits,
)
from byzflow_aggregators.auto.validation import MAX_CHANGE, Effects, Validation
from byzflow_aggregators.clamped_mean import compute_shares
from byzflow_aggregators.loss_selection import MapLosses, ServerLoss, require_server_loss

# This limits the calls of the loss in a large round.
MAX_MEASURED = 22
# The whole step with an excluded client overshoots, which would confirm its exclusion.
MEASURED_STEP = 0.5
HARM_TOLERANCE = 0.3
# The loss may drop this share of the clients without evidence from their directions.
DROPPED_SHARE = 0.2
GROUP_GAIN = 0.01
MATERIAL_RISE = 0.02
# By chance, healthy clients raise the loss by up to this multiple of the root of the spread.
CHANCE_FACTOR = 0.6
# From this multiple on, a rise confirms an opposed direction.
CONFIRMING_FACTOR = 0.1
# With a larger spread, as with client momentum, healthy updates overshoot far.
MAX_TELLING_SPREAD = 1.5
STEADY_ROUNDS = 5
# After these rounds, with this score and multiple of chance, a harm counts even if slowness could explain it.
LONG_HARM_ROUNDS = 6
LONG_HARM_SCORE = 0.75
LONG_HARM_FACTOR = 0.3
MISMATCH = (
    "most clients have raised the validation loss since the start, so it may not match their objective, and may favour "
    "a faulty client: use their own training loss, with the same class weights, on samples like their pooled data."
)


@dataclass(frozen=True)
class VettedMean(ScreenedMean):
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

    With `raise_f=true`, a round with more than f gross faults, as in adaptive_mean, takes the largest minority as its
    f. The loss then decides who is left out. A server passes `model_norm` for that test.

    With `judge_samples=true`, a sampled round of `Robust` or `RobustServer` has one more step if the result of step 7
    clearly raises the loss, or if half of its clients are among the most harmful minority of all clients. It tries the
    mean without that minority. These servers pass `max_faulty` and `list_absent_effects` for that.

    In each array, a <= f attackers contribute at most 1.5 a / (n - f) times the largest honest norm, whatever the loss
    says, and six times that with `stretch`. A backdoor does not raise the loss, and passes. Sizes and trust work as in
    screened_mean.

    `server_loss` is as in loss_selection. Add no constant to it, since harms are relative to its absolute value. It is
    usually called n + 4 times; the manual's page "Method" has the limits. `max_validated` measures fewer updates in
    step 3, in turns. A server with a pool passes `map_losses`, which runs independent calls at once.
    """

    name: ClassVar[str] = "vetted_mean"
    needs_server_loss: ClassVar[bool] = True
    readmission: ClassVar[float] = 0.5  # type: ignore[misc]
    per_row: ClassVar[tuple[str, ...]] = (*ScreenedMean.per_row, "reported_examples")
    _harm_state: ClassVar[str] = "harm_score"
    _stretch_state: ClassVar[str] = "latest_stretch"
    _allows_loss_test: ClassVar[bool] = True
    harm_score = sender_state()
    slowness_score = sender_state()
    harmful_rounds = sender_state()
    total_rise = sender_state()
    skipped_rounds = sender_state()
    recent_rise = sender_state()
    recent_gain = sender_state()
    has_material_harm = sender_state()
    has_opposed_harm = sender_state()
    decision = sender_state(Decision.INCLUDED)
    own_effect = sender_state()
    is_outvoted = shared_state()
    latest_stretch = shared_state()
    result_validation_loss = shared_state()
    recent_spread = shared_state()
    initial_validation_loss = shared_state()
    latest_validation_loss = shared_state()
    validated_rounds = shared_state(0)
    majority_rise = shared_state(0.0)
    rising_rounds = shared_state(0)
    is_mismatched = shared_state(0)
    majority_limits = shared_state()
    raised_f = shared_state()
    has_raised = shared_state(0)
    usual_norm = shared_state(0.0)
    peak_median = shared_state(0.0)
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

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        if not self.stretch:
            return super().bounds(n, f, d)
        limit = f"{MAX_STRETCH * MAX_NORM_RATIO:g} times the largest honest one of the last round with a majority"
        return Bounds(breakdown=0.5, note=f"no kappa; unweighted, each array's norm is at most {limit}")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: VettedState[Floats],
        *,
        server_loss: ServerLoss | None = None,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        reported_examples: Tensor | None = None,
        neutral_votes: int = 0,
        max_faulty: int = 0,
        list_absent_effects: Callable[[], Sequence[float]] = tuple,
        max_validated: int = MAX_MEASURED,
        map_losses: MapLosses | None = None,
        model_norm: float = 0.0,
    ) -> ClippedSum:
        """Return the sum."""
        server_loss = require_server_loss(self, server_loss)
        if max_faulty and not self.judge_samples:
            raise ExtraError(f"{self} ignores max_faulty: remove it, or set judge_samples=true")
        if reported_examples is not None and not self._uses_reported_examples:
            raise ExtraError(f"{self} ignores reported_examples: remove them, or set stretch=true")
        state.is_outvoted = None
        state.latest_stretch = None
        state.result_validation_loss = None
        shares = self._compute_shares(arrays, sample_weights, declared_sizes, absent_size, trusted)
        is_reply = np.arange(arrays.n) < arrays.n - neutral_votes
        examples = choose_examples(shares, reported_examples)
        state.raised_f = None
        if self.raise_f and self._has_gross_faults(arrays, shares, examples, model_norm, state):
            f = count_minority(arrays)
            result = replace(self, f=f, raise_f=False).weights(
                arrays,
                state,
                server_loss=server_loss,
                declared_sizes=declared_sizes,  # without `sample_weights`, whose claims are capped for the smaller f
                absent_size=absent_size,
                trusted=trusted,
                reported_examples=reported_examples if self.stretch else None,
                neutral_votes=neutral_votes,
                max_faulty=max_faulty,
                list_absent_effects=list_absent_effects,
                max_validated=max_validated,
                map_losses=map_losses,
            )
            state.raised_f = f
            return result
        has_majority = find_reference(arrays.norms.row_squares, self.f, shares.is_trusted).any()
        if self.stretch and not has_majority and state.majority_limits is not None:
            votes, _ = compute_shares(self, arrays.n, sample_weights, declared_sizes)  # no norm is known to be usual
            shares = shares._replace(votes=votes * arrays.is_finite * is_reply)
            clipping = clip_by_stored_limits(arrays, shares, state.majority_limits)
            validation = Validation(arrays, clipping, shares, server_loss)
            return _step_without_majority(validation, examples * is_reply, state)
        if shares.is_trusted is None and np.count_nonzero(arrays.norms.row_squares) <= self.f:
            return ClippedSum(0.0, 0.0, shares.compute_weights(np.ones(arrays.n)))  # clipping leaves nothing to judge
        is_sample = max_faulty > self.f
        earlier_state = deepcopy(vars(state)) if is_sample else {}
        screening = self._screen_updates(arrays, state, shares)
        validation = Validation(arrays, screening, shares, server_loss, map_losses=map_losses)
        judged = _list_judged(validation, state)
        if not self.f or not len(judged):
            state.decision[:] = Decision.INCLUDED
            return validation.make_sum(np.ones(arrays.n))

        has_vote = is_reply if self.stretch else np.ones(arrays.n, bool)
        max_measured = min(max_validated, MAX_MEASURED - 1 if self.stretch else MAX_MEASURED)
        effects = validation.measure_effects(harm_scores.choose_measured(judged, max_measured, state), MEASURED_STEP)
        expected = self._expect_progress(screening, effects.rows)
        rises, allowance = _score_harms(validation, effects, expected, self.early_allowance, state)
        factors = usual = self._choose_factors(validation, screening, judged, has_vote, rises, allowance, state)
        if is_sample and rises.any():
            population = Population(max_faulty, list_absent_effects)
            factors = drop_most_harmful(validation, usual, effects, allowance, population, state)
        if state.is_outvoted:
            vars(state).update({name: value for name, value in earlier_state.items() if name not in KEPT_STATE})
        else:
            track_drift(screening, shares.compute_weights(factors), state)
        if factors is not usual:
            state.decision[factors > 0] = Decision.INCLUDED
        if not self.stretch or not has_majority:
            return make_stretched_sum(validation, factors, 1.0, state)
        if not state.is_outvoted:
            store_limits(validation, self.f, state)
        return make_stretched_sum(
            validation, factors, choose_stretch(validation, factors, examples, state.sample_seed), state
        )

    @property
    def _effect_state(self) -> str:
        return "own_effect" if self.judge_samples else ""

    @property
    def _uses_reported_examples(self) -> bool:
        return self.stretch or self.raise_f

    @property
    def _raised_f_state(self) -> str:
        return "raised_f" if self.raise_f else ""

    def _has_gross_faults(
        self, arrays: ArrayPasses, shares: Shares, examples: Floats, model_norm: float, state: VettedState[Floats]
    ) -> bool:
        if self.f >= count_minority(arrays):
            return False
        is_trusted = np.zeros(arrays.n, bool) if shares.is_trusted is None else shares.is_trusted
        are_declared = shares.sizes is not None
        facts = RoundFacts(examples, are_declared, is_trusted, np.zeros(arrays.n), model_norm, state.sample_seed)
        return find_gross_faults(arrays, self.f, facts, state) is not None

    def _choose_factors(
        self,
        validation: Validation,
        screening: Screening,
        judged: Indices,
        has_vote: Mask,
        rises: Floats,
        allowance: float,
        state: VettedState[Floats],
    ) -> Floats:
        """Return the factor of each vote, and record the decisions."""
        shares = validation.shares
        is_useful = None
        places = self._count_places(screening, state)
        is_harmful, is_opposed = self._exclude_clients(screening, places, state)
        usual = np.where(is_harmful | is_opposed, 0.0, 1.0)
        if rises.any():
            is_in_group = self._find_useless_group(screening, judged, state)
            is_useful = state.recent_gain / len(rises) > GROUP_GAIN * LossSizes.from_state(state).chance
        else:  # the loss says nothing, as when no validator answers
            is_in_group = state.decision == Decision.IN_GROUP
            usual *= limit_outliers(screening, self.f, shares.is_trusted)
        usual[is_in_group] = 0
        is_worst = _add_largest(is_harmful, rises, places)
        damping = has_vote * damp_drivers(validation.arrays, screening, shares, state, is_useful)
        factors = validation.choose_better(usual * damping, [np.where(is_worst | is_in_group, 0.0, damping)], allowance)

        reasons = [is_harmful, is_opposed & (factors == 0), is_in_group]
        state.decision = np.select(reasons, [Decision.HARMFUL, Decision.OPPOSED, Decision.IN_GROUP], Decision.INCLUDED)
        return factors

    def _expect_progress(self, screening: Screening, rows: Indices) -> Floats:
        """Return the share of the usual progress that each of these rows must make. A short update makes less."""
        lengths = np.linalg.norm(screening.sample[rows], axis=1)
        shares: Floats = self.min_progress * np.minimum(lengths / max(lengths.mean(), TINY), 1)
        return shares

    def explain_exclusion(self, state: VettedState[float]) -> Exclusion | None:  # type: ignore[override]
        """The evidence is strong for a material harm, an abnormal shape, or if direction and loss agree."""
        if state.decision == Decision.INCLUDED:
            return None
        if state.decision == Decision.IN_GROUP:
            return make_exclusion(Source.GROUP, False)
        entry = exclusion.resize_table(state.sender_evidence, exclusion.COLUMNS)
        has_normal_shape = entry[exclusion.CAUSE] == exclusion.Shape.NORMAL
        is_unmeasured = state.harm_score == 0
        spread = state.recent_spread or 0
        exceeds_chance = state.recent_rise > CONFIRMING_FACTOR * spread**0.5
        is_lasting = entry[exclusion.EXCLUDED_ROUNDS] >= exclusion.LASTING_ROUNDS
        has_opposed_harm = state.has_opposed_harm > 0 and (exceeds_chance or is_lasting)
        direction = exclusion.explain_entry(entry, has_opposed_harm or is_unmeasured or not has_normal_shape)
        if state.decision == Decision.OPPOSED or state.harm_score <= 0:
            return direction
        harm = {"rounds": int(state.harmful_rounds), "size": harm_scores.compute_mean_rise(state)}
        if state.has_material_harm and spread < MAX_TELLING_SPREAD:
            return make_exclusion(Source.VALIDATION, True, **harm)
        if direction is not None and direction.is_strong:
            return make_exclusion(Source.VALIDATION, True, agreement=direction.agreement, **harm)
        is_steady = state.harmful_rounds >= STEADY_ROUNDS and state.recent_rise > MATERIAL_RISE
        is_decisive = state.harm_score - state.slowness_score > harm_scores.DECISIVE_SCORE  # slowness is no fault
        min_score = LONG_HARM_SCORE if state.recent_rise > MATERIAL_RISE else STRONG_SCORE
        is_long = state.harmful_rounds >= LONG_HARM_ROUNDS and state.harm_score > min_score
        is_long_harm = is_long and state.recent_rise > LONG_HARM_FACTOR * spread**0.5
        disagrees = entry[exclusion.SCORE] > exclusion.RETURN_SCORE  # a healthy site may be dropped as often
        is_confirmed = disagrees and (is_long_harm or (is_steady and is_decisive))
        return make_exclusion(Source.VALIDATION, is_confirmed, agreement=float(entry[exclusion.AGREEMENT]), **harm)

    def _report_server_loss(self, state: VettedState[Any]) -> LossReport:
        warning = MISMATCH if state.is_mismatched else ""
        return LossReport(state.initial_validation_loss, state.latest_validation_loss, warning, excuses_changes=True)

    def _count_places(self, screening: Screening, state: VettedState[Floats]) -> int:
        """Return how many clients the loss may drop. Skewed validation data must not drop all who are unlike them."""
        is_doubtful = screening.is_excluded | ((screening.agreements < 0) & (state.recent_rise > 0))
        return min(self.f, max(int(is_doubtful.sum()), round(DROPPED_SHARE * len(is_doubtful))))

    def _exclude_clients(self, screening: Screening, places: int, state: VettedState[Floats]) -> tuple[Mask, Mask]:
        """Return who is excluded for a harm, and who only for a direction or shape: at most f together."""
        scores = state.sender_evidence[:, exclusion.SCORE]
        was_strongly_opposed = (scores > exclusion.STRONG_SCORE) | (state.has_opposed_harm > 0)
        has_opposed_harm = screening.is_excluded & was_strongly_opposed & (state.recent_rise > 0)
        state.has_opposed_harm[:] = has_opposed_harm
        harms = state.harm_score * harm_scores.find_harmful(state, places)
        is_harmful = _add_largest(has_opposed_harm, harms, self.f)
        is_opposed = screening.is_excluded & ~harm_scores.find_cleared(state)
        return is_harmful, _add_largest(is_harmful, scores * is_opposed, self.f) & ~is_harmful

    def _find_useless_group(self, screening: Screening, judged: Indices, state: VettedState[Floats]) -> Mask:
        """Return up to f members of the most coherent group that has not clearly lowered the loss."""
        n = len(screening.sample)
        is_member = np.zeros(n, bool)
        if self.f < 2:
            return is_member
        min_gain = GROUP_GAIN * LossSizes.from_state(state).chance
        for group in iterate_groups(screening.sample[judged], np.random.default_rng(state.sample_seed)):
            gains = state.recent_gain[judged[group]]
            mean_gain = gains.sum() / max(np.count_nonzero(gains), 1)  # some have not had their turn
            if mean_gain * len(group) / n <= min_gain:
                is_member[judged[group[: self.f]]] = True
                break
        return is_member


def _step_without_majority(validation: Validation, examples: Floats, state: VettedState[Floats]) -> ClippedSum:
    """Return the mean of at most f replies if it lowers the loss, and otherwise that of the trusted ones.

    All of them may be attackers, so the round gives no evidence, and excluded clients stay out.
    """
    trusted = np.ones(validation.arrays.n)
    trusted[validation.untrusted] = 0
    factors = np.where(state.decision == Decision.INCLUDED, 1.0, trusted)
    stretch = choose_stretch(validation, factors, examples, state.sample_seed)
    if validation.compute_loss(factors, stretch) < validation.compute_loss(trusted):
        return make_stretched_sum(validation, factors, stretch, state)
    return make_stretched_sum(validation, trusted, 1.0, state)


def _list_judged(validation: Validation, state: VettedState[Floats]) -> Indices:
    """Return the rows that are neither trusted nor zero, like those of absent clients. Trust erases the evidence."""
    if validation.shares.is_trusted is not None:
        for values in state.harm_score, state.recent_rise, state.decision:
            values[validation.shares.is_trusted] = 0
    return np.intersect1d(validation.untrusted, np.flatnonzero(validation.arrays.norms.row_squares))


def _score_harms(
    validation: Validation, effects: Effects, expected: Floats, early_allowance: float, state: VettedState[Floats]
) -> tuple[Floats, float]:
    """Add the effects to the state. Return each update's rise of the loss, and the rise that is tolerated."""
    n = validation.arrays.n
    rows = effects.rows
    rises = np.zeros(n)
    if not effects.rises.any() or abs(validation.loss_before) >= MAX_CHANGE:  # that accuses nobody, and clears nobody
        state.harm_score = np.maximum(state.harm_score, 0)
        return rises, 0.0
    rises[rows] = effects.rises
    sizes = harm_scores.track_losses(validation, effects, state)
    allowance = HARM_TOLERANCE * sizes.compute_allowance(n, early_allowance, effects.progress)
    usual_progress = min(max(effects.progress, 0), MAX_CHANGE) / (n - 1)
    own_harms = (effects.rises - usual_progress - allowance) / effects.unit
    harms = own_harms + expected * usual_progress / effects.unit
    harm_scores.add_harms(harms, effects, state)
    slowness = harms.clip(-MAX_HARM, MAX_HARM) - own_harms.clip(-MAX_HARM, MAX_HARM)
    state.slowness_score[rows] = add_to_average(state.slowness_score[rows], slowness)
    _track_rises(effects, sizes, state)
    _track_mismatch((n - 1) * float(np.median(effects.rises)) - effects.progress, sizes, state)
    return rises, allowance


def _track_rises(effects: Effects, sizes: LossSizes, state: VettedState[Floats]) -> None:
    """Record the size of each update's effect, and whether it suggests a fault."""
    n = len(state.recent_rise)
    rows = effects.rows
    rises = n * effects.rises / sizes.largest
    gains = n * (min(effects.progress, 0) / (n - 1) - effects.rises) / sizes.latest
    state.recent_rise[rows] = add_to_average(state.recent_rise[rows], rises.clip(-MAX_SHARE, MAX_SHARE))
    state.recent_gain[rows] = add_to_average(state.recent_gain[rows], gains.clip(-MAX_SHARE, MAX_SHARE))
    # Rises by chance shrink with the loss, unless single updates overshoot, as with momentum.
    scale = np.clip(state.recent_spread or 0, sizes.latest / sizes.largest, 1)
    min_rise = max(MATERIAL_RISE, CHANCE_FACTOR * sizes.chance * scale)
    state.has_material_harm[:] = (state.harm_score > STRONG_SCORE) & (state.recent_rise > min_rise)


def _track_mismatch(median_rise: float, sizes: LossSizes, state: VettedState[Floats]) -> None:
    """Record whether most clients raise the loss from the start. That changes no weight."""
    state.validated_rounds += 1
    state.majority_rise += np.clip(median_rise / sizes.largest, -MAX_SHARE, MAX_SHARE)
    state.rising_rounds = state.rising_rounds + 1 if median_rise > 0 else 0
    earlier_rounds = state.validated_rounds - state.rising_rounds
    is_steady = state.rising_rounds >= STEADY_ROUNDS + earlier_rounds
    excess = state.majority_rise / state.validated_rounds - MATERIAL_RISE
    if excess <= 0:
        state.is_mismatched = 0
    elif is_steady and excess > sizes.progress / sizes.largest:  # a loss that falls is of some use
        state.is_mismatched = 1


def _add_largest(is_chosen: Mask, values: Floats, count: int) -> Mask:
    """Return the chosen rows, and those with the largest positive values until there are `count`."""
    rows = np.lexsort((-values, ~is_chosen))[:count]
    is_added = np.zeros_like(is_chosen)
    is_added[rows] = values[rows] > 0
    return is_chosen | is_added
