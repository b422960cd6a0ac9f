"""Stretch the step, which restores the length that clipping and missing replies have removed."""

import numpy as np

from byzflow.gram import Floats
from byzflow.operators import shared_state
from byzflow.passes import ArrayNorms, ArrayPasses, ClippedSum
from byzflow_aggregators.auto.steps.clip import Clipping
from byzflow_aggregators.auto.steps.exclude import Decision, ExclusionState
from byzflow_aggregators.auto.steps.notation import (
    MAX_NORM_RATIO,
    TINY,
    clip_sample,
    find_reference,
    list_array_keys,
    pick_sample,
)
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.auto.steps.validation import MIN_GAIN, Validation
from byzflow_aggregators.loss_selection import ServerLoss

MAX_STRETCH = 6.0  # the bound on the attackers' part grows by this factor


class StretchState(ExclusionState):
    latest_stretch: float | None = shared_state()  # None if the latest round had none
    result_validation_loss: float | None = shared_state()  # None if the latest round did not measure its result
    majority_limits: Floats | None = shared_state()  # of the clipping, in the last round with more than f replies


def choose_stretch(validation: Validation, factors: Floats, examples: Floats, seed: int | None) -> float:
    """Return the factor that gives a mean the norm of FedAvg's step, if that clearly lowers the loss; otherwise 1.

    `examples` may be false. They set only the length that is tried, and no client's share.
    """
    shortening = measure_shortening(validation.updates.arrays, validation.make_sum(factors), factors * examples, seed)
    stretch = min(shortening, MAX_STRETCH)
    if stretch <= 1 + MIN_GAIN:  # a convex loss cannot gain enough
        return 1.0
    loss = validation.compute_loss(factors)
    gain = loss - validation.compute_loss(factors, stretch)
    return stretch if gain > validation.compute_min_gain(loss) else 1.0


def measure_shortening(arrays: ArrayPasses, mean: ClippedSum, examples: Floats, seed: int | None) -> float:
    """Return the norm of FedAvg's step for these examples, divided by that of a clipped mean."""
    scales, limits, weights = mean
    sample, indices = pick_sample(arrays, limits, np.random.default_rng(seed))
    examples = examples / max(examples.max(), TINY)
    fedavg_norm = float(np.linalg.norm(examples @ sample) / max(examples.sum(), TINY))
    mean_norm = float(np.linalg.norm(weights @ clip_sample(sample, indices, scales, limits)))
    return fedavg_norm / max(mean_norm, TINY)


def make_stretched_sum(validation: Validation, factors: Floats, stretch: float, state: StretchState) -> ClippedSum:
    """Return the sum, and record its loss, which is known already, and its stretch.

    Only a server knows the model, and so the arrays that the stretch would harm.
    """
    state.result_validation_loss = validation.compute_loss(factors, stretch)
    if stretch > 1:
        state.latest_stretch = stretch
    return validation.make_sum(factors, stretch)


def store_limits(updates: Updates, clipping: Clipping, state: StretchState) -> None:
    """Remember the limits on the three norms of each array, from a round with a majority of replies."""
    l1 = MAX_NORM_RATIO * find_reference(updates.norms.l1, updates.f, updates.is_trusted)
    l2 = MAX_NORM_RATIO * find_reference(updates.norms.l2, updates.f, updates.is_trusted)
    state.majority_limits = np.column_stack([list_array_keys(updates.arrays), l1, l2, clipping.limits.min(1)])


def step_without_majority(updates: Updates, server_loss: ServerLoss, state: StretchState) -> ClippedSum:
    """Return the mean of the replies if it lowers the loss, and otherwise that of the trusted ones.

    At most f have replied. All of them may be attackers, so the round gives no evidence, and excluded clients stay out.
    """
    assert state.majority_limits is not None
    updates.votes = updates.full_votes * updates.arrays.is_finite * updates.is_reply  # no norm is known to be usual
    validation = Validation(updates, *clip_by_stored_limits(updates, state.majority_limits), server_loss)
    trusted = updates.spare_trusted(np.zeros(updates.n))
    factors = np.where(state.decision == Decision.INCLUDED, 1.0, trusted)
    stretch = choose_stretch(validation, factors, updates.examples * updates.is_reply, state.sample_seed)
    if validation.compute_loss(factors, stretch) < validation.compute_loss(trusted):
        return make_stretched_sum(validation, factors, stretch, state)
    return make_stretched_sum(validation, trusted, 1.0, state)


def clip_by_stored_limits(updates: Updates, majority_limits: Floats) -> tuple[Floats, Floats]:
    """Return the scales and limits that follow from `store_limits`. An array without any is clipped to zero."""
    arrays = updates.arrays
    stored = {(name, size): limits for name, size, *limits in majority_limits.tolist()}
    table = np.array([stored.get(key, [0.0, 0.0, 0.0]) for key in list_array_keys(arrays)])
    largest = ArrayNorms(*table.T[:, :, None])
    with np.errstate(over="ignore"):
        l1_scales = largest.l1 / np.maximum(arrays.norms.l1, TINY)
        l2_scales = largest.l2 / np.maximum(arrays.norms.l2, TINY)
    scales = np.minimum(np.minimum(l1_scales, l2_scales), 1 / updates.work)
    return updates.unclip_trusted(scales, largest.peaks.repeat(arrays.n, 1))
