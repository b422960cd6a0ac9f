"""Exclude the clients that keep raising the loss, or oppose the others without lowering it."""

from enum import IntEnum
from typing import NamedTuple

import numpy as np

from byzflow.gram import Floats
from byzflow.operators import sender_state
from byzflow_aggregators.auto.steps.directions import CAUSE, SCORE, STRONG_SCORE, Directions, DirectionState, Shape
from byzflow_aggregators.auto.steps.effects import DECISIVE_SCORE, EffectState
from byzflow_aggregators.auto.steps.notation import Mask, add_largest, find_reference
from byzflow_aggregators.auto.steps.updates import Updates

# The loss may drop this share of the clients without evidence from their directions.
DROPPED_SHARE = 0.2


class Decision(IntEnum):
    """Why a client is excluded, as checkpoints store it."""

    INCLUDED = 0
    OPPOSED = 1
    HARMFUL = 2
    IN_GROUP = 3


class ExclusionState(EffectState, DirectionState):
    has_opposed_harm: Floats = sender_state()  # 0 or 1
    decision: Floats = sender_state(Decision.INCLUDED)  # the step `choose` has the last word


class Excluded(NamedTuple):
    """Who is excluded for a harm, and who only for a direction or shape: at most f together."""

    is_harmful: Mask
    is_opposed: Mask
    is_worst: Mask
    """The harmful clients, and in the remaining places those that raise the loss most in this round."""


def clear_trusted(updates: Updates, state: ExclusionState) -> None:
    """Trust erases the evidence of the loss."""
    if updates.is_trusted is not None:
        for values in state.harm_score, state.recent_rise, state.decision:
            values[updates.is_trusted] = 0


def exclude_clients(f: int, directions: Directions, rises: Floats, state: ExclusionState) -> Excluded:
    places = count_places(f, directions, state)
    scores = state.sender_evidence[:, SCORE]
    was_strongly_opposed = (scores > STRONG_SCORE) | (state.has_opposed_harm > 0)
    has_opposed_harm = directions.is_flagged & was_strongly_opposed & (state.recent_rise > 0)
    state.has_opposed_harm[:] = has_opposed_harm
    is_harmful = add_largest(has_opposed_harm, state.harm_score * find_harmful(state, places), f)
    is_uncleared = directions.is_flagged & ~find_cleared(state)
    is_opposed = add_largest(is_harmful, scores * is_uncleared, f) & ~is_harmful
    return Excluded(is_harmful, is_opposed, add_largest(is_harmful, rises, places))


def count_places(f: int, directions: Directions, state: ExclusionState) -> int:
    """Return how many clients the loss may drop. Skewed validation data must not drop all who are unlike them."""
    is_doubtful = directions.is_flagged | ((directions.agreements < 0) & (state.recent_rise > 0))
    return min(f, max(int(is_doubtful.sum()), round(DROPPED_SHARE * len(is_doubtful))))


def find_harmful(state: ExclusionState, count: int) -> Mask:
    """Return up to `count` clients with a decisive score. An excluded one returns only once its score is 0."""
    thresholds = np.where(state.decision == Decision.HARMFUL, 0, DECISIVE_SCORE)
    is_harmful: Mask = state.harm_score > np.maximum(thresholds, find_reference(state.harm_score, count))
    return is_harmful


def find_cleared(state: ExclusionState) -> Mask:
    """Return the clients whose low score outweighs an opposed direction. It excuses no abnormal shape."""
    is_cleared: Mask = (state.sender_evidence[:, CAUSE] == Shape.NORMAL) & (state.harm_score <= -DECISIVE_SCORE)
    return is_cleared
