"""Measure each update's effect on the validation loss, and add it to its client's harm score."""

import math
from typing import Any, NamedTuple

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.operators import sender_state, shared_state
from byzflow_aggregators.auto.steps.directions import Directions
from byzflow_aggregators.auto.steps.notation import TINY, Mask
from byzflow_aggregators.auto.steps.validation import MAX_CHANGE, Effects, Validation

# This limits the calls of the loss in a large round.
MAX_MEASURED = 22
HARM_TOLERANCE = 0.3
SCORE_DECAY = 0.8
MAX_HARM = 3.0
# A higher score excludes a client. Its negative is the lowest score, and clears a client.
DECISIVE_SCORE = 0.3
MAX_SHARE = 3.0
ALLOWANCE_POWER = 3
# The early allowance must not hide a fault that would matter in this many rounds of a slow training.
PROGRESS_ROUNDS = 10
# A larger share of the gain by chance clearly lowers the loss.
USEFUL_GAIN = 0.01


class EffectState:
    """The spread and the losses are None until a round has been validated."""

    harm_score: Floats = sender_state()
    slowness_score: Floats = sender_state()  # the part of the harm score that is due to `min_progress`
    harmful_rounds: Floats = sender_state()  # since the harm score was last 0 or less
    total_rise: Floats = sender_state()  # of the loss, in those rounds
    skipped_rounds: Floats = sender_state()  # since the sender was last measured
    recent_rise: Floats = sender_state()  # of the loss by a whole update, as a share of the initial loss
    recent_gain: Floats = sender_state()  # the opposite, of the latest loss, and without merely slowing a bad step
    recent_spread: float | None = shared_state()  # as a share of the loss
    initial_validation_loss: float | None = shared_state()
    latest_validation_loss: float | None = shared_state()


class Harms(NamedTuple):
    """The measured effects, each update's rise of the loss, (n,), and the rise that is tolerated."""

    effects: Effects
    rises: Floats
    allowance: float = 0.0
    is_useful: Mask | None = None
    """The clients that have clearly lowered the loss."""

    @property
    def is_validated(self) -> bool:
        """False if the loss says nothing, as when no validator answers. All rises are then 0."""
        return self.is_useful is not None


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
    def from_state(cls, state: EffectState) -> LossSizes:
        assert state.initial_validation_loss is not None
        assert state.latest_validation_loss is not None
        latest = max(abs(state.latest_validation_loss), 1 / MAX_CHANGE)
        largest = max(abs(state.initial_validation_loss), latest)
        progress = state.initial_validation_loss - state.latest_validation_loss
        return cls(latest, largest, progress, math.sqrt(state.recent_spread or 0))

    @property
    def useful_gain(self) -> float:
        """The share of the loss by which a client or a group must lower it, to help clearly."""
        return USEFUL_GAIN * self.chance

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


def measure_effects(
    validation: Validation,
    directions: Directions,
    max_measured: int,
    min_progress: float,
    early_allowance: float,
    state: EffectState,
) -> Harms:
    n = validation.updates.n
    rows = choose_measured(validation.updates.judged, max_measured, state)
    effects = validation.measure_rises(rows)
    rises = np.zeros(n)
    if not effects.rises.any() or abs(validation.loss_before) >= MAX_CHANGE:  # that accuses nobody, and clears nobody
        state.harm_score = np.maximum(state.harm_score, 0)
        return Harms(effects, rises)
    rises[rows] = effects.rises
    sizes = _track_losses(validation, effects, state)
    allowance = HARM_TOLERANCE * sizes.compute_allowance(n, early_allowance, effects.progress)

    lengths = np.linalg.norm(directions.sample[rows], axis=1)
    expected = min_progress * np.minimum(lengths / max(lengths.mean(), TINY), 1)  # a short update learns less
    usual_progress = min(max(effects.progress, 0), MAX_CHANGE) / (n - 1)
    own_harms = (effects.rises - usual_progress - allowance) / effects.unit
    harms = own_harms + expected * usual_progress / effects.unit
    add_harms(harms, effects, state)
    slowness = harms.clip(-MAX_HARM, MAX_HARM) - own_harms.clip(-MAX_HARM, MAX_HARM)
    state.slowness_score[rows] = _add_to_average(state.slowness_score[rows], slowness)

    shares = n * effects.rises / sizes.largest
    gains = n * (min(effects.progress, 0) / (n - 1) - effects.rises) / sizes.latest
    state.recent_rise[rows] = _add_to_average(state.recent_rise[rows], shares.clip(-MAX_SHARE, MAX_SHARE))
    state.recent_gain[rows] = _add_to_average(state.recent_gain[rows], gains.clip(-MAX_SHARE, MAX_SHARE))
    return Harms(effects, rises, allowance, state.recent_gain / n > sizes.useful_gain)


def choose_measured(candidates: Indices, count: int, state: EffectState) -> Indices:
    """Return up to `count` rows to measure. In a large round, those have waited longest, or have a high score."""
    priorities = (1 + state.skipped_rounds) * (1 + np.maximum(state.harm_score, 0) / DECISIVE_SCORE)
    rows = candidates[np.argsort(-priorities[candidates], kind="stable")[:count]]
    state.skipped_rounds[candidates] += 1
    state.skipped_rounds[rows] = 0
    return rows


def _track_losses(validation: Validation, effects: Effects, state: EffectState) -> LossSizes:
    """Add this round to the losses and the recent spread."""
    state.latest_validation_loss = validation.loss_before
    if state.initial_validation_loss is None:
        state.initial_validation_loss = validation.loss_before
    spread = min(validation.measure_spread(effects) / LossSizes.from_state(state).latest, MAX_SHARE)
    state.recent_spread = _add_to_average(state.recent_spread or 0.0, spread)
    return LossSizes.from_state(state)


def add_harms(harms: Floats, effects: Effects, state: EffectState) -> None:
    """Add the harms of the measured rows, in median effects, to their scores."""
    rows = effects.rows
    scores = _add_to_average(state.harm_score[rows], harms.clip(-MAX_HARM, MAX_HARM))
    state.harm_score[rows] = np.maximum(scores, -DECISIVE_SCORE)
    state.harmful_rounds[rows] += harms > 0
    # Scaled to the initial loss, the rounds add up as shares.
    rises = effects.rises / LossSizes.from_state(state).latest * abs(state.initial_validation_loss or 0)
    state.total_rise[rows] += np.where(harms > 0, rises, 0)
    state.harmful_rounds[state.harm_score <= 0] = 0
    state.total_rise[state.harm_score <= 0] = 0


def _add_to_average(average: Any, value: Any) -> Any:
    return SCORE_DECAY * average + (1 - SCORE_DECAY) * value
