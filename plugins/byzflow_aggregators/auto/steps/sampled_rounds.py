"""The step for sampled rounds, in which the faulty clients may have the majority."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from byzflow.gram import Floats
from byzflow.operators import sender_state, shared_state
from byzflow_aggregators.auto.steps.effects import Harms, LossSizes
from byzflow_aggregators.auto.steps.exclude import Decision, ExclusionState
from byzflow_aggregators.auto.steps.validation import MIN_RELATIVE_GAIN, Validation

EFFECT_DECAY = 0.5
# This keeps a stored effect finite, so that a repaired client can return.
MAX_EFFECT = 1000.0
KEPT_STATE = "own_effect", "is_outvoted", "sample_seed", "initial_validation_loss", "latest_validation_loss"
"""An outvoted round changes only these. All other evidence presumes an honest majority."""


class SampleState(ExclusionState):
    own_effect: Floats = sender_state()  # a fading sum of the rises by its updates alone
    is_outvoted: int | None = shared_state()  # in the latest round


class Population(NamedTuple):
    """The clients from which a round is sampled: how many may be faulty, and the own effects of the absent ones."""

    max_faulty: int
    list_absent_effects: Callable[[], Sequence[float]]


def judge_sample(
    validation: Validation,
    usual: Floats,
    harms: Harms,
    population: Population,
    state_before: SampleState,
    state: SampleState,
) -> Floats:
    """Return the usual factors, or clearly better ones without the most harmful minority of the population."""
    n = validation.updates.n
    effects = harms.effects
    rows = effects.rows
    sizes = LossSizes.from_state(state)
    rise = validation.compute_loss(usual) - validation.loss_before
    has_risen = rise > MIN_RELATIVE_GAIN * sizes.latest + harms.allowance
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

    others = validation.updates.spare_trusted(np.zeros(n))  # an update that was not measured may be an attacker's too
    others[rows] = ~is_harmful
    if not usual[others == 0].any():
        return usual
    factors = validation.choose_better(usual, others, harms.allowance)
    state.is_outvoted = int(factors is others and has_harmful_majority)
    if state.is_outvoted:
        vars(state).update({name: value for name, value in vars(state_before).items() if name not in KEPT_STATE})
    if factors is others:
        state.decision[factors > 0] = Decision.INCLUDED
    return factors
