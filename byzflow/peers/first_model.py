"""The model with which peers begin a run, although their seeds may differ."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from byzflow.common.numerics import is_finite
from byzflow.peers.catch_up import compute_median_state
from byzflow.peers.module_state import ModuleState, State


def choose_first_state(module: ModuleState, own: State, others: Sequence[State], f: int) -> State:
    """Return the median, with the median norm in each array, because a median of random arrays is too small."""
    states = [own, *others]
    median = compute_median_state(states, own, f)
    models = [state.parameters for state in states if is_finite(state.parameters)]
    models += [own.parameters] * (2 * f + 1 - len(models))
    sizes = [shape.numel() for shape in module.layers.values()]
    layers = [model.split_with_sizes(sizes) for model in (median.parameters, *models)]
    for part, *arrays in zip(*layers, strict=True):
        factor = torch.stack([array.norm() for array in arrays]).median() / part.norm()
        if factor.isfinite():
            part *= factor
    return median
