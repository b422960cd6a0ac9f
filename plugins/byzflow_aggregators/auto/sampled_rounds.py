"""The step of `vetted_mean(judge_samples=true)` for a sample in which the faulty clients may have the majority."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from byzflow.gram import Floats
from byzflow_aggregators.auto.harm_scores import LossSizes
from byzflow_aggregators.auto.states import VettedState
from byzflow_aggregators.auto.validation import MIN_RELATIVE_GAIN, Effects, Validation

EFFECT_DECAY = 0.5
# This keeps a stored effect finite, so that a repaired client can return.
MAX_EFFECT = 1000.0
KEPT_STATE = "own_effect", "is_outvoted", "sample_seed", "initial_validation_loss", "latest_validation_loss"
"""An outvoted round changes only these. All other evidence presumes an honest majority."""


class Population(NamedTuple):
    """The clients from which a round is sampled: how many may be faulty, and the own effects of the absent ones."""

    max_faulty: int
    list_absent_effects: Callable[[], Sequence[float]]


def drop_most_harmful(
    validation: Validation,
    usual: Floats,
    effects: Effects,
    allowance: float,
    population: Population,
    state: VettedState[Floats],
) -> Floats:
    """Return the usual factors, or clearly better ones without the most harmful minority of the population."""
    n = validation.arrays.n
    rows = effects.rows
    sizes = LossSizes.from_state(state)
    rise = validation.compute_loss(usual) - validation.loss_before
    has_risen = rise > MIN_RELATIVE_GAIN * sizes.latest + allowance
    own_effects = (n - 1) * effects.rises - effects.progress
    if has_risen:  # attackers may dominate the mean on which those effects were measured
        own_effects = validation.measure_own_effects(rows)
    own_effects = np.clip(own_effects / sizes.largest, -MAX_EFFECT, MAX_EFFECT)
    state.own_effect[rows] = EFFECT_DECAY * state.own_effect[rows] + own_effects

    all_effects = np.append(state.own_effect, population.list_absent_effects())
    worst = np.argsort(-all_effects, kind="stable")[: population.max_faulty]
    is_harmful = np.isin(rows, worst) & (state.own_effect[rows] > 0)
    has_harmful_majority = 2 * is_harmful.sum() >= len(rows)  # it can stall the training without a rise
    if not has_risen and not has_harmful_majority:
        return usual

    others = np.ones(n)
    others[validation.untrusted] = 0  # an update that was not measured may be an attacker's too
    others[rows] = ~is_harmful
    if not usual[others == 0].any():
        return usual
    factors = validation.choose_better(usual, [others], allowance)
    state.is_outvoted = int(factors is others and has_harmful_majority)
    return factors
