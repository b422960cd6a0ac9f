"""Damp updates that follow the drift. Peers share its factors.

The drift is a fading sum of the earlier results. Honest clients want less of it as they learn, whatever their data. A
steady attacker becomes the drift, and keeps asking for more. One that knows the test evades it.
"""

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.operators import sender_state, shared_state
from byzflow.passes import choose_sample
from byzflow_aggregators.auto.steps.clip import Clipping
from byzflow_aggregators.auto.steps.directions import MIN_SCORE, Directions, DirectionState
from byzflow_aggregators.auto.steps.notation import TINY, Mask, clip_sample, list_array_keys
from byzflow_aggregators.auto.steps.updates import Updates

# The early progress must not hide an attack that begins late.
DRIFT_DECAY = 0.99
# A cosine may lie so many median absolute deviations above the median one.
MAX_DEVIATIONS = 2.5
# While all clients make progress, a large site makes more.
MAX_MEDIANS = 2.0
MIN_EXCESS = 0.15  # a smaller one occurs by chance
DAMPING_POWER = 4
REPORT_DECAY = 0.8


class DriftState(DirectionState):
    drift_values: Floats | None = shared_state()
    drift_arrays: Indices | None = shared_state()  # the keys of the arrays from which those are sampled
    recent_damping: Floats = sender_state()  # the share of its weight that this step has removed


def sample_drift(updates: Updates, clipping: Clipping, directions: Directions, state: DriftState) -> Floats | None:
    """Return the clipped updates on the coordinates of the drift, usually those of the directions; None without a test.

    They stay while an array is missing or clipped to zero. Only an array that moves for the first time changes them,
    and the drift then begins anew.
    """
    arrays = updates.arrays
    sample = directions.clipped
    if not updates.f or not sample.shape[1]:
        return None
    keys = list_array_keys(arrays)
    moving = [keys[index] for index in np.flatnonzero(clipping.usual_limits[:, 0])]
    known = [] if state.drift_arrays is None else list(map(tuple, state.drift_arrays.tolist()))
    needed = list(dict.fromkeys(known + moving))
    state.drift_arrays = np.array(needed, np.int64)
    if needed != moving:
        places, positions = choose_sample(state.drift_arrays[:, 1], np.random.default_rng(state.sample_seed))
        index_by_key = {key: index for index, key in enumerate(keys)}
        indices = np.array([index_by_key.get(key, -1) for key in needed])[places]
        is_sent = indices >= 0
        values = arrays.pick_values(indices[is_sent], positions[is_sent])
        sample = np.zeros((arrays.n, len(indices)))
        sample[:, is_sent] = clip_sample(values, indices[is_sent], clipping.usual_scales, clipping.usual_limits)
    if needed != known:
        state.drift_values = np.zeros(sample.shape[1])
    return sample


def damp_drift(updates: Updates, sample: Floats | None, state: DriftState, is_useful: Mask | None = None) -> Floats:
    """Return the factor of each weight, (n,), from a result of `sample_drift`. Trusted and useful senders have 1."""
    if sample is None or state.drift_values is None:
        return np.ones(updates.n)
    factors = compute_drift_factors(sample, state.drift_values, updates.squares > 0, updates.sizes)
    factors = updates.spare_trusted(factors)
    if is_useful is not None:
        factors[is_useful] = 1
    state.recent_damping = REPORT_DECAY * state.recent_damping + (1 - REPORT_DECAY) * (1 - factors)
    state.recent_damping[state.recent_damping < MIN_SCORE] = 0
    return factors


def add_to_drift(sample: Floats | None, weights: Floats, state: DriftState) -> None:
    """Add the round's result, which has these weights."""
    if sample is not None and state.drift_values is not None:
        state.drift_values = DRIFT_DECAY * state.drift_values + weights @ sample


def compute_drift_factors(sample: Floats, drift: Floats, is_present: Mask, sizes: Floats | None = None) -> Floats:
    """Return the factor of each weight, (..., n): below 1 if an update follows the drift far more than the others.

    `sample` has k coordinates of the clipped updates, (..., n, k), and `drift` the same ones, (..., k). A sender whose
    declared size is above the median has a larger part in the drift, and may follow it more in proportion.
    """
    lengths = np.sqrt(np.einsum("...k,...k->...", sample, sample))
    lengths = np.maximum(lengths, _find_median(lengths, is_present))  # a short update drives nothing
    direction = drift / np.maximum(np.linalg.norm(drift, axis=-1, keepdims=True), TINY)
    cosines = np.einsum("...nk,...k->...n", sample, direction) / np.maximum(lengths, TINY)
    median = _find_median(cosines, is_present)
    deviation = _find_median(np.abs(cosines - median), is_present)
    limits = np.maximum(np.maximum(MAX_DEVIATIONS * deviation, MAX_MEDIANS * median), MIN_EXCESS)
    if sizes is not None:
        limits = limits * np.maximum(sizes / np.maximum(_find_median(sizes, is_present), TINY), 1)
    factors: Floats = np.maximum(is_present * (cosines - median) / limits, 1) ** -DAMPING_POWER
    return factors


def _find_median(values: Floats, is_present: Mask) -> Floats:
    """Return the median of the present values, (..., 1), or the largest value if none is present."""
    if is_present.all():
        n = values.shape[-1]
        middle = np.sort(values)[..., [(n - 1) // 2, n // 2]]
    else:
        counts = is_present.sum(-1, keepdims=True)
        ordered = np.sort(np.where(is_present, values, values.max(-1, keepdims=True)))
        middle = np.take_along_axis(ordered, (counts - np.arange(2)) // 2, -1)
    return (middle[..., :1] + middle[..., 1:]) / 2
