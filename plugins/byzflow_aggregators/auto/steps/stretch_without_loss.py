"""Stretch without a loss: lengthen the step while the clients keep moving in the direction of the last result."""

from statistics import median

import numpy as np
from numpy.linalg import norm

from byzflow.gram import Floats
from byzflow.operators import shared_state
from byzflow_aggregators.auto.steps.clip import Clipping
from byzflow_aggregators.auto.steps.drift import DriftState
from byzflow_aggregators.auto.steps.notation import TINY, Mask
from byzflow_aggregators.auto.steps.stretch import measure_shortening
from byzflow_aggregators.auto.steps.updates import Updates

MAX_UNVALIDATED_STRETCH = 3.0  # the bound grows by this factor
NEEDED_COSINE = 0.3
STRETCH_GAIN = 4.0
REVERSAL_POWER = 3  # so the slightly negative cosines of noise hardly count


class StretchLimitState(DriftState):
    last_step: Floats | None = shared_state()  # on the coordinates of the drift
    stretch_limit: float = shared_state(1.0)
    max_stretch: float | None = shared_state()  # it only falls
    latest_stretch: float | None = shared_state()  # None if the latest round had none


def update_stretch_limit(updates: Updates, drift_sample: Floats, weights: Floats, state: StretchLimitState) -> None:
    """Raise the limit while the updates and their result still point along the last result, and lower it otherwise."""
    last_step = state.last_step
    step = state.last_step = weights @ drift_sample
    if last_step is None or not np.any(state.drift_values):  # the drift restarts when its coordinates change
        state.stretch_limit = 1.0
        return
    rows = np.vstack([step, drift_sample[updates.is_reply]])
    cosines = rows @ last_step / np.maximum(norm(rows, axis=1) * norm(last_step), TINY)
    median_cosine = median(cosines[1:].tolist())
    # With server momentum, a limit that recovers after each reversal feeds the next one.
    reversal = max(-median_cosine, 0) ** REVERSAL_POWER
    state.max_stretch = max((state.max_stretch or MAX_UNVALIDATED_STRETCH) * (1 - reversal), 1.0)
    gain = STRETCH_GAIN ** (min(cosines[0], median_cosine) - NEEDED_COSINE)
    state.stretch_limit = float(np.clip(gain * state.stretch_limit, 1, state.max_stretch))


def stretch_without_loss(updates: Updates, clipping: Clipping, factors: Floats, state: StretchLimitState) -> Floats:
    """Return the weights of the mean with these factors, after the stretch."""
    weights = updates.compute_weights(factors)
    stretch = min(state.stretch_limit, _compute_justified_stretch(updates.examples, updates.is_reply))
    if stretch > 1:
        counts = factors * updates.fadings * updates.examples
        stretch = min(
            stretch, measure_shortening(updates.arrays, clipping.make_sum(weights), counts, state.sample_seed)
        )
    if stretch <= 1:
        return weights
    state.latest_stretch = stretch
    return stretch * weights


def _compute_justified_stretch(examples: Floats, is_reply: Mask) -> float:
    """Return the most that unequal counts and missing replies explain. More would restore an attacker's boost."""
    counts = examples[is_reply]
    inequality: float = float(counts.max()) / max(median(counts.tolist()), TINY)
    return inequality / float(is_reply.mean())
