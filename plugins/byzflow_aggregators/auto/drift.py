"""The drift test of "auto", at a server and in gossip.

The drift is a fading sum of the earlier results. Honest clients want less of it as they learn, whatever their data. A
steady attacker becomes the drift, and keeps asking for more. One that knows the test evades it.
"""

from __future__ import annotations

import numpy as np

from byzflow.gram import Floats
from byzflow_aggregators.auto.array_limits import TINY
from byzflow_aggregators.auto.exclusion import Mask

# The early progress must not hide an attack that begins late.
DRIFT_DECAY = 0.99
# A cosine may lie so many median absolute deviations above the median one.
MAX_DEVIATIONS = 2.5
# While all clients make progress, a large site makes more.
MAX_MEDIANS = 2.0
MIN_EXCESS = 0.15  # a smaller one occurs by chance
DAMPING_POWER = 4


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


def add_to_drift(drift: Floats, step: Floats) -> Floats:
    return DRIFT_DECAY * drift + step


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
