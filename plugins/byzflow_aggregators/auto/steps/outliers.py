"""Without validation data: damp the outliers. That limits attackers which the step `directions` does not flag."""

import math

import numpy as np

from byzflow.gram import Floats
from byzflow_aggregators.auto.steps.directions import Directions
from byzflow_aggregators.auto.steps.notation import TINY, compute_norms, find_reference, limit_ratios
from byzflow_aggregators.auto.steps.updates import Updates

MAX_OPPOSITION = 0.5  # the part of an update against the majority's mean, in (f + 1)-th largest norms
# At 1.3, a class that only one client has is lost.
MAX_DISTANCE_RATIO = 2.0
DISTANCE_POWER = 4
MIN_DISTANCE = 0.3


def damp_outliers(updates: Updates, directions: Directions) -> Floats:
    """Return the factor of each weight, (n,)."""
    f = updates.f
    is_trusted = updates.is_trusted
    sample = directions.sample
    agreements = directions.agreements
    is_majority = -agreements <= find_reference(-agreements, f) + 1e-9  # ties must not depend on rounding
    lengths = compute_norms(sample)
    unit = float(find_reference(lengths, f, is_trusted)[0])
    if not f or unit < math.sqrt(TINY):
        return np.ones(len(sample))
    total = sample[is_majority].sum(0)
    means = sample * is_majority[:, None]
    np.subtract(total, means, out=means)  # each without the sender itself
    means /= (is_majority.sum() - is_majority)[:, None]
    oppositions = -np.einsum("ij,ij->i", sample, means) / np.maximum(compute_norms(means), 1e-6 * unit)
    means -= sample
    distances = np.maximum(compute_norms(means), MIN_DISTANCE * unit)
    opposition_factors = limit_ratios(np.maximum(oppositions, MAX_OPPOSITION * unit), 1.0, f, is_trusted)
    factors = opposition_factors * limit_ratios(distances, MAX_DISTANCE_RATIO, f, is_trusted) ** DISTANCE_POWER
    return updates.spare_trusted(factors)
