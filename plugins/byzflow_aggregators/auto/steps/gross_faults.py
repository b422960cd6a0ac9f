"""Raise f under gross faults: a round in which more than f updates are grossly off tolerates any minority.

An honest group with its own classes opposes the others too, so a direction alone never raises f.
"""

import math
from collections import Counter
from typing import NamedTuple

import numpy as np
from numpy.linalg import norm
from torch import Tensor

from byzflow.gram import Floats
from byzflow.operators import shared_state
from byzflow.passes import ArrayNorms, ArrayPasses
from byzflow_aggregators.auto.steps.directions import DirectionState
from byzflow_aggregators.auto.steps.notation import (
    MAX_NORM_RATIO,
    TINY,
    Mask,
    clip_sample,
    compute_array_limits,
    find_reference,
    pick_sample,
)
from byzflow_aggregators.auto.steps.updates import Updates

MAX_MEAN_DISTANCE = 1.2  # from most updates, in their own norms
# A count is a claim, so it must not excuse any norm.
MAX_WORK = 6.0
MIN_ALIGNMENT = 0.15
# In a small model, random vectors reach that cosine.
CHANCE_DEVIATIONS = 2.5
MAX_NORM_GAP = 50.0  # relative to the median; one round with a larger step can destroy the model
# Honest sites that bring new classes to a trained model stay near the norms of the early rounds.
MAX_NEW_NORM = 6.0
MAX_MEDIAN_GROWTH = 2.0
MAX_STATISTICS_GAP = 100.0  # that of variances, if inputs are ten times as large
# A reinitialized or negated model differs from the sent one by its whole norm.
MAX_MODEL_SHARE = 0.5


class GrossState:
    """The memory of the test, which a peer has too."""

    has_raised: int = shared_state(0)
    usual_norm: float = shared_state(0.0)  # the peak of the (f + 1)-th largest norm, in the rounds without gross faults
    peak_median: float = shared_state(0.0)  # of the norms, in the rounds that did not reverse the last step


class RaisedState(GrossState, DirectionState):
    raised_f: int | None = shared_state()  # None if the latest round kept its f


class RoundFacts(NamedTuple):
    """What a receiver knows beside the updates. The arrays are (n,), and an unknown norm is 0."""

    examples: Floats
    are_examples_declared: bool
    is_trusted: Mask
    statistics: Floats
    model_norm: float
    sample_seed: int | None = None
    last_step: Floats | None = None
    """The last result, on the coordinates of that seed."""


def raise_f_under_gross_faults(
    updates: Updates,
    model_norm: float,
    state: RaisedState,
    statistics_norms: Tensor | None = None,
    last_step: Floats | None = None,
) -> tuple[Updates, Mask]:
    """Return the updates of a server with the f of this round, and which of them are gross."""
    is_trusted = np.zeros(updates.n, bool) if updates.is_trusted is None else updates.is_trusted
    statistics = np.zeros(updates.n) if statistics_norms is None else statistics_norms.double().numpy()
    are_declared = updates.sizes is not None
    facts = RoundFacts(updates.examples, are_declared, is_trusted, statistics, model_norm, state.sample_seed, last_step)
    is_gross = find_gross_faults(updates.arrays, updates.f, facts, state)
    if is_gross is None:
        return updates, np.zeros(updates.n, bool)
    state.raised_f = count_minority(updates.arrays)
    return updates.with_f(state.raised_f), is_gross


def count_minority(arrays: ArrayPasses) -> int:
    """Return the largest minority of the nonzero updates."""
    return max(int(np.count_nonzero(arrays.norms.row_squares)) - 1, 0) // 2


def find_gross_faults(arrays: ArrayPasses, f: int, facts: RoundFacts, state: GrossState) -> Mask | None:
    """Return the updates that are grossly off, if they are more than f; otherwise None."""
    lengths = np.sqrt(arrays.norms.row_squares)
    is_present = lengths > 0
    if not 0 < f < is_present.sum():
        return None
    minority = count_minority(arrays)
    median = _find_top(lengths, minority)
    usual_examples = max(_find_top(facts.examples[is_present], minority), TINY)
    max_work = math.inf if facts.are_examples_declared else MAX_WORK
    allowances = facts.examples.clip(usual_examples, max_work * usual_examples) / usual_examples
    allowances[facts.is_trusted] = np.inf
    work = (lengths / median).clip(1, allowances)
    gaps = lengths / median / work
    gap = _find_top(gaps, f)
    may_be_copy = (lengths > MAX_NORM_RATIO * median) & ~facts.is_trusted
    has_far_statistics = facts.statistics / allowances > MAX_STATISTICS_GAP * _find_top(facts.statistics, minority)
    if gap <= MAX_NORM_RATIO and median <= state.peak_median and (may_be_copy | has_far_statistics).sum() <= f:
        state.usual_norm = max(state.usual_norm, gap * median)  # a usual round: no sample could change the outcome
        return None

    scales, limits = compute_array_limits(ArrayNorms(*(values / work for values in arrays.norms)), f)
    values, indices = pick_sample(arrays, limits, np.random.default_rng(facts.sample_seed or 0))
    is_gross: Mask = _find_copies(values, may_be_copy) | has_far_statistics
    if f < is_gross.sum() <= minority:
        return is_gross

    is_long: Mask = gaps > math.sqrt(gap)  # nearer to the (f + 1)-th largest norm than to the median
    holds_most_data = facts.are_examples_declared and facts.examples[is_long].sum() > facts.examples[~is_long].sum()
    if holds_most_data and MAX_NORM_RATIO < gap <= MAX_NORM_GAP:
        return None
    sample = clip_sample(values, indices, scales / work, limits)[is_present]
    if _accept_long_updates(sample, is_long[is_present], median, gap, facts, state):
        return None
    state.has_raised = 1
    return is_long


def _accept_long_updates(
    sample: Floats, is_long: Mask, median: float, gap: float, facts: RoundFacts, state: GrossState
) -> bool:
    """Return whether they are harmless or excused. The (f + 1)-th largest norm is `gap` times the median one."""
    long_norm = gap * median
    long_sum = sample[is_long].sum(0)
    short_sum = sample[~is_long].sum(0)
    if facts.last_step is None or not _are_aligned(-short_sum, facts.last_step):
        state.peak_median = max(state.peak_median, median)
    is_harmed = median > MAX_MEDIAN_GROWTH * state.peak_median  # most clients are undoing the last steps
    accepts_excuses = not (state.has_raised or is_harmed)

    is_harmless = gap <= MAX_NORM_RATIO or _measure_mean_distance(sample) <= MAX_MEAN_DISTANCE
    is_group = not is_harmless and all(_are_aligned(row, long_sum - row) for row in sample[is_long])
    has_more_steps = accepts_excuses and _are_aligned(long_sum, short_sum, may_be_random=not is_group)
    if gap <= MAX_NORM_GAP and (is_harmless or has_more_steps):
        state.usual_norm = max(state.usual_norm, long_norm)
        return True
    if not accepts_excuses:
        return False
    if long_norm <= MAX_NEW_NORM * state.usual_norm:
        return True

    # A run that began with a trained model has no early norms. Sites with new data agree only among themselves.
    if long_norm > MAX_MODEL_SHARE * facts.model_norm or _are_aligned(-long_sum, short_sum):
        return False
    if not is_group:
        return False
    state.usual_norm = long_norm
    state.peak_median = long_norm
    return True


def _measure_mean_distance(sample: Floats) -> float:
    """Return the distance within which most updates have the mean, in their own norms."""
    distances = norm(sample - sample.mean(0), axis=1) / np.maximum(norm(sample, axis=1), TINY)
    return _find_top(distances, (len(sample) - 1) // 2)


def _find_top(values: Floats, place: int) -> float:
    return float(find_reference(values, place)[0])


def _find_copies(sample: Floats, is_tested: Mask) -> Mask:
    """Return the tested updates that equal another one of them, as those of all-zero models do."""
    rows = np.flatnonzero(is_tested & sample.any(1))
    counts = Counter(sample[row].tobytes() for row in rows)
    is_copy = np.zeros(len(sample), bool)
    is_copy[rows] = [counts[sample[row].tobytes()] > 1 for row in rows]
    return is_copy


def _are_aligned(one: Floats, other: Floats, may_be_random: bool = True) -> bool:
    if not 0 < len(one) == len(other):
        return False
    chance = math.tanh(CHANCE_DEVIATIONS / math.sqrt(len(one))) if may_be_random else 0.0
    return bool(one @ other > max(MIN_ALIGNMENT, chance) * norm(one) * norm(other))
