"""The types of the argument `state` in `screened_mean` and the rules built on it, which declare its parts."""

from __future__ import annotations

from typing import Protocol, TypeVar

from byzflow.gram import Floats, Indices

BySender = TypeVar("BySender")
"""`Floats` for the n senders of a round, and `float` for the one sender of `explain_exclusion`."""


class OwnerState(Protocol):
    family_members: Floats | None  # a row for each array of a personal family
    array_claims: Floats  # on those arrays, (n, members)


class ScreeningState(OwnerState, Protocol[BySender]):
    sender_evidence: Floats
    recent_damping: BySender  # the share of its weight that the drift test has removed
    sample_seed: int | None
    drift_values: Floats | None
    drift_arrays: Indices | None  # the keys of the arrays from which those are sampled


class GrossState(Protocol):
    has_raised: int
    usual_norm: float  # the peak of the (f + 1)-th largest norm, in the rounds without gross faults
    peak_median: float  # of the norms, in the rounds that did not reverse the last step


class AdaptiveState(ScreeningState[BySender], GrossState, Protocol):
    is_gross: BySender  # 0 or 1, in its latest round
    raised_f: int | None  # None if the latest round kept its f
    last_step: Floats | None  # on the coordinates of the drift
    latest_stretch: float | None  # None if the latest round had none
    stretch_limit: float
    max_stretch: float | None  # it only falls


class HarmState(ScreeningState[BySender], Protocol):
    """The losses and the spread are None until a round has been validated."""

    harm_score: BySender
    harmful_rounds: BySender  # since that score was last 0 or less
    total_rise: BySender  # of the loss, in those rounds
    skipped_rounds: BySender  # since the sender was last measured
    decision: BySender
    recent_spread: float | None  # as a share of the loss
    initial_validation_loss: float | None
    latest_validation_loss: float | None


class VettedState(HarmState[BySender], GrossState, Protocol):
    raised_f: int | None  # None if the latest round kept its f
    slowness_score: BySender  # the part of the harm score that is due to `min_progress`
    recent_rise: BySender  # of the loss by a whole update, as a share of the initial loss
    recent_gain: BySender  # the opposite, as a share of the latest loss, and without merely slowing a bad step
    has_material_harm: BySender  # 0 or 1
    has_opposed_harm: BySender
    own_effect: BySender  # a fading sum of the rises by its updates alone
    is_outvoted: int | None  # in the latest round
    result_validation_loss: float | None  # None if the latest round did not measure its result
    latest_stretch: float | None  # None if the latest round had none
    validated_rounds: int
    majority_rise: float  # the median client's own effect on the loss, summed over those rounds
    rising_rounds: int  # in a row
    is_mismatched: int
    majority_limits: Floats | None  # of the clipping, in the last round with more than f replies
