"""What a rule with validation data reports: how strong each exclusion is, and whether the loss may be the wrong one.

Nothing here changes a weight.
"""

from typing import Any

import numpy as np

from byzflow.gram import Floats
from byzflow.operators import Exclusion, Source, make_exclusion, sender_state, shared_state
from byzflow_aggregators.auto.steps.directions import (
    AGREEMENT,
    CAUSE,
    COLUMNS,
    EXCLUDED_ROUNDS,
    LASTING_ROUNDS,
    RETURN_SCORE,
    SCORE,
    Shape,
    explain_entry,
)
from byzflow_aggregators.auto.steps.effects import DECISIVE_SCORE, MAX_SHARE, Harms, LossSizes
from byzflow_aggregators.auto.steps.exclude import Decision, ExclusionState
from byzflow_aggregators.auto.steps.notation import resize_table
from byzflow_aggregators.auto.steps.validation import MAX_CHANGE

STRONG_HARM_SCORE = 1.3  # honest clients with non-IID data reach about 1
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


class EvidenceState(ExclusionState):
    has_material_harm: Floats = sender_state()  # 0 or 1
    validated_rounds: int = shared_state(0)
    majority_rise: float = shared_state(0.0)  # the median client's own effect on the loss, summed over those rounds
    rising_rounds: int = shared_state(0)  # in a row
    is_mismatched: int = shared_state(0)


def record_evidence(harms: Harms, state: EvidenceState) -> None:
    if harms.is_validated:
        sizes = LossSizes.from_state(state)
        _find_material_harm(sizes, state)
        n = len(harms.rises)
        _track_mismatch((n - 1) * float(np.median(harms.effects.rises)) - harms.effects.progress, sizes, state)


def _find_material_harm(sizes: LossSizes, state: EvidenceState) -> None:
    # Rises by chance shrink with the loss, unless single updates overshoot, as with momentum.
    scale = np.clip(state.recent_spread or 0, sizes.latest / sizes.largest, 1)
    min_rise = max(MATERIAL_RISE, CHANCE_FACTOR * sizes.chance * scale)
    state.has_material_harm[:] = (state.harm_score > STRONG_HARM_SCORE) & (state.recent_rise > min_rise)


def _track_mismatch(median_rise: float, sizes: LossSizes, state: EvidenceState) -> None:
    """Record whether most clients raise the loss from the start."""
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


def explain_decision(state: Any) -> Exclusion | None:
    """The evidence is strong for a material harm, an abnormal shape, or if direction and loss agree."""
    if state.decision == Decision.INCLUDED:
        return None
    if state.decision == Decision.IN_GROUP:
        return make_exclusion(Source.GROUP, False)
    entry = resize_table(state.sender_evidence, COLUMNS)
    has_normal_shape = entry[CAUSE] == Shape.NORMAL
    is_unmeasured = state.harm_score == 0
    spread = state.recent_spread or 0
    exceeds_chance = state.recent_rise > CONFIRMING_FACTOR * spread**0.5
    is_lasting = entry[EXCLUDED_ROUNDS] >= LASTING_ROUNDS
    has_opposed_harm = state.has_opposed_harm > 0 and (exceeds_chance or is_lasting)
    direction = explain_entry(entry, has_opposed_harm or is_unmeasured or not has_normal_shape)
    if state.decision == Decision.OPPOSED or state.harm_score <= 0:
        return direction
    harm = {"rounds": int(state.harmful_rounds), "size": _compute_mean_rise(state)}
    if state.has_material_harm and spread < MAX_TELLING_SPREAD:
        return make_exclusion(Source.VALIDATION, True, **harm)
    if direction is not None and direction.is_strong:
        return make_exclusion(Source.VALIDATION, True, agreement=direction.agreement, **harm)
    is_steady = state.harmful_rounds >= STEADY_ROUNDS and state.recent_rise > MATERIAL_RISE
    is_decisive = state.harm_score - state.slowness_score > DECISIVE_SCORE  # slowness is no fault
    min_score = LONG_HARM_SCORE if state.recent_rise > MATERIAL_RISE else STRONG_HARM_SCORE
    is_long = state.harmful_rounds >= LONG_HARM_ROUNDS and state.harm_score > min_score
    is_long_harm = is_long and state.recent_rise > LONG_HARM_FACTOR * spread**0.5
    disagrees = entry[SCORE] > RETURN_SCORE  # a healthy site may be dropped as often
    is_confirmed = disagrees and (is_long_harm or (is_steady and is_decisive))
    return make_exclusion(Source.VALIDATION, is_confirmed, agreement=float(entry[AGREEMENT]), **harm)


def _compute_mean_rise(state: Any) -> float:
    """Return one client's rise of the loss in its harmful rounds, as a share of each round's loss."""
    initial_loss = max(abs(state.initial_validation_loss or 0), 1 / MAX_CHANGE)
    return float(state.total_rise / max(state.harmful_rounds, 1) / initial_loss)
