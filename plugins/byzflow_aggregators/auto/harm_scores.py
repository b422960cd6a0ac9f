"""The memory of `vetted_mean`: how much each client's updates raise the validation loss."""

from __future__ import annotations

import math
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow_aggregators.auto.exclusion import CAUSE, Mask, Shape, find_reference
from byzflow_aggregators.auto.states import HarmState
from byzflow_aggregators.auto.validation import MAX_CHANGE, Effects, Validation

SCORE_DECAY = 0.8
MAX_HARM = 3.0
# A higher score excludes a client. Its negative is the lowest score, and clears a client.
DECISIVE_SCORE = 0.3
STRONG_SCORE = 1.3  # honest clients with non-IID data reach about 1
MAX_SHARE = 3.0
ALLOWANCE_POWER = 3
# The early allowance must not hide a fault that would matter in this many rounds of a slow training.
PROGRESS_ROUNDS = 10


class Decision(IntEnum):
    """Why a client is excluded, as checkpoints store it."""

    INCLUDED = 0
    OPPOSED = 1
    HARMFUL = 2
    IN_GROUP = 3


class LossSizes(NamedTuple):
    """The sizes with which a harm is compared."""

    latest: float
    largest: float
    """Of the latest and the initial loss. Both are absolute values above 0."""
    progress: float
    """The fall of the loss since the first round."""
    chance: float
    """The effect of a healthy update on a finite sample grows with this share of the loss, the root of the spread."""

    @classmethod
    def from_state(cls, state: HarmState[Any]) -> LossSizes:
        assert state.initial_validation_loss is not None
        assert state.latest_validation_loss is not None
        latest = max(abs(state.latest_validation_loss), 1 / MAX_CHANGE)
        largest = max(abs(state.initial_validation_loss), latest)
        progress = state.initial_validation_loss - state.latest_validation_loss
        return cls(latest, largest, progress, math.sqrt(state.recent_spread or 0))

    def compute_allowance(self, n: int, early_share: float, round_progress: float) -> float:
        """Return the rise of the mean's loss that each of n clients may cause, with a tolerance of 1.

        It begins at 0, and grows as the model learns. So fine-tuning gets hardly any: its losses look like those of a
        slow task that attackers stall, and an allowance for chance let them hold a non-IID task at its first accuracy.
        Up to `early_share`, it grows in proportion to the progress, because a weak signal leaves most of the loss.
        So does a slow training, but its rounds still make progress, which is deducted.
        """
        progress = max(self.progress, 0)
        learned = progress / (progress + self.latest)  # the share of a positive initial loss that is gone
        early = min(learned, early_share) - PROGRESS_ROUNDS * max(round_progress, 0) / self.latest
        return max(learned**ALLOWANCE_POWER, early) * self.latest / n


def choose_measured(candidates: Indices, count: int, state: HarmState[Floats]) -> Indices:
    """Return up to `count` rows to measure. In a large round, those have waited longest, or have a high score."""
    priorities = (1 + state.skipped_rounds) * (1 + np.maximum(state.harm_score, 0) / DECISIVE_SCORE)
    rows = candidates[np.argsort(-priorities[candidates], kind="stable")[:count]]
    state.skipped_rounds[candidates] += 1
    state.skipped_rounds[rows] = 0
    return rows


def track_losses(validation: Validation, effects: Effects, state: HarmState[Floats]) -> LossSizes:
    """Add this round to the losses and the recent spread."""
    state.latest_validation_loss = validation.loss_before
    if state.initial_validation_loss is None:
        state.initial_validation_loss = validation.loss_before
    spread = min(validation.measure_spread(effects) / LossSizes.from_state(state).latest, MAX_SHARE)
    state.recent_spread = add_to_average(state.recent_spread or 0.0, spread)
    return LossSizes.from_state(state)


def add_harms(harms: Floats, effects: Effects, state: HarmState[Floats]) -> None:
    """Add the harms of the measured rows, in median effects, to their scores."""
    rows = effects.rows
    scores = add_to_average(state.harm_score[rows], harms.clip(-MAX_HARM, MAX_HARM))
    state.harm_score[rows] = np.maximum(scores, -DECISIVE_SCORE)
    state.harmful_rounds[rows] += harms > 0
    rises = effects.rises
    if state.initial_validation_loss is not None:  # scaled to that loss, so that the rounds add up as shares
        rises = rises / LossSizes.from_state(state).latest * abs(state.initial_validation_loss)
    state.total_rise[rows] += np.where(harms > 0, rises, 0)
    state.harmful_rounds[state.harm_score <= 0] = 0
    state.total_rise[state.harm_score <= 0] = 0


def find_harmful(state: HarmState[Floats], count: int) -> Mask:
    """Return up to `count` clients with a decisive score. An excluded one returns only once its score is 0."""
    thresholds = np.where(state.decision == Decision.HARMFUL, 0, DECISIVE_SCORE)
    is_harmful: Mask = state.harm_score > np.maximum(thresholds, find_reference(state.harm_score, count))
    return is_harmful


def find_cleared(state: HarmState[Floats]) -> Mask:
    """Return the clients whose low score outweighs an opposed direction. It excuses no abnormal shape."""
    is_cleared: Mask = (state.sender_evidence[:, CAUSE] == Shape.NORMAL) & (state.harm_score <= -DECISIVE_SCORE)
    return is_cleared


def compute_mean_rise(state: HarmState[float]) -> float:
    """Return one client's rise of the loss in its harmful rounds, as a share of each round's loss."""
    initial_loss = max(abs(state.initial_validation_loss or 0), 1 / MAX_CHANGE)
    return float(state.total_rise / max(state.harmful_rounds, 1) / initial_loss)


def add_to_average(average: Any, value: Any) -> Any:
    return SCORE_DECAY * average + (1 - SCORE_DECAY) * value
