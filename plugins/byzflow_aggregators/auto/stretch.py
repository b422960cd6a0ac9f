"""The stretch, which restores the length that clipping and missing replies remove from a step."""

from __future__ import annotations

import numpy as np
from torch import Tensor

from byzflow.gram import Floats
from byzflow.passes import ArrayNorms, ArrayPasses, ClippedSum, choose_sample
from byzflow_aggregators.auto.array_limits import MAX_NORM_RATIO, TINY, clip_sample, list_array_keys
from byzflow_aggregators.auto.exclusion import find_reference
from byzflow_aggregators.auto.screened_mean import Shares
from byzflow_aggregators.auto.states import VettedState
from byzflow_aggregators.auto.validation import MIN_GAIN, Validation

MAX_STRETCH = 6.0  # the bound on the attackers' part grows by this factor


def choose_examples(shares: Shares, reported: Tensor | None) -> Floats:
    """Return the weights of FedAvg's step: the declared sizes, else the reported ones, else equal ones."""
    if shares.sizes is not None:
        return shares.sizes
    if reported is None:
        return np.ones(len(shares.votes))
    examples: Floats = np.nan_to_num(reported.double().numpy()).clip(min=0)
    return examples


def measure_shortening(arrays: ArrayPasses, mean: ClippedSum, examples: Floats, seed: int | None) -> float:
    """Return the norm of FedAvg's step for these examples, divided by that of a clipped mean."""
    scales, limits, weights = mean
    indices, positions = choose_sample(arrays.sizes * limits.any(1), np.random.default_rng(seed))
    sample = arrays.pick_values(indices, positions)
    examples = examples / max(examples.max(), TINY)
    fedavg_norm = float(np.linalg.norm(examples @ sample) / max(examples.sum(), TINY))
    norm = float(np.linalg.norm(weights @ clip_sample(sample, indices, scales, limits)))
    return fedavg_norm / max(norm, TINY)


def choose_stretch(validation: Validation, factors: Floats, examples: Floats, seed: int | None) -> float:
    """Return the factor that gives a mean the norm of FedAvg's step, if that clearly lowers the loss; otherwise 1.

    `examples` may be false. They set only the length that is tried, and no client's share.
    """
    shortening = measure_shortening(validation.arrays, validation.make_sum(factors), factors * examples, seed)
    stretch = min(shortening, MAX_STRETCH)
    if stretch <= 1 + MIN_GAIN:  # a convex loss cannot gain enough
        return 1.0
    loss = validation.compute_loss(factors)
    gain = loss - validation.compute_loss(factors, stretch)
    return stretch if gain > validation.compute_min_gain(loss) else 1.0


def make_stretched_sum(
    validation: Validation, factors: Floats, stretch: float, state: VettedState[Floats]
) -> ClippedSum:
    """Return the sum, and record its loss, which is known already, and its stretch.

    Only a server knows the model, and so the arrays that the stretch would harm.
    """
    state.result_validation_loss = validation.compute_loss(factors, stretch)
    if stretch > 1:
        state.latest_stretch = stretch
    return validation.make_sum(factors, stretch)


def store_limits(validation: Validation, f: int, state: VettedState[Floats]) -> None:
    """Remember the limits on the three norms of each array, from a round with a majority of replies."""
    arrays = validation.arrays
    shares = validation.shares
    l1 = MAX_NORM_RATIO * find_reference(arrays.norms.l1 / shares.work, f, shares.is_trusted)
    l2 = MAX_NORM_RATIO * find_reference(arrays.norms.l2 / shares.work, f, shares.is_trusted)
    state.majority_limits = np.column_stack([list_array_keys(arrays), l1, l2, validation.clipping.limits.min(1)])


def clip_by_stored_limits(arrays: ArrayPasses, shares: Shares, majority_limits: Floats) -> ClippedSum:
    """Return the mean with the limits of `store_limits`. An array without any is clipped to zero."""
    stored = {(name, size): limits for name, size, *limits in majority_limits.tolist()}
    table = np.array([stored.get(key, [0.0, 0.0, 0.0]) for key in list_array_keys(arrays)])
    largest = ArrayNorms(*table.T[:, :, None])
    with np.errstate(over="ignore"):
        l1_scales = largest.l1 / np.maximum(arrays.norms.l1, TINY)
        l2_scales = largest.l2 / np.maximum(arrays.norms.l2, TINY)
    scales = np.minimum(np.minimum(l1_scales, l2_scales), 1 / shares.work)
    limits = largest.peaks.repeat(arrays.n, 1)
    return ClippedSum(*shares.exempt_trusted(scales, limits), shares.compute_weights(np.ones(arrays.n)))
