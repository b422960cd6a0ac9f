"""Flat vectors as named layers, for the operators that need them. The shapes come from the receiver's own model."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from byzflow.common.arrays.flat_arrays import VectorParts
from byzflow.engine.extras import PerRow
from byzflow.layout import Layout, Leaf
from byzflow.operators import ROUND_START, Operator
from byzflow.rows import Rows

Layers = Mapping[str, Sequence[int]]
"""The name and shape of each array of a model, in the order in which its flat vector holds them."""


def needs_layers(operator: Operator) -> bool:
    """Return whether an operator must get its rows as named arrays: it works by array, or on matrices."""
    if any(stage.needs_layers is True for stage in operator.parts):  # a plugin may have a method of this name
        return True
    return any(stage.needs_matrices or getattr(stage, "by_leaf", False) for stage in operator.parts)


def count_coordinates(layers: Layers) -> int:
    return sum(map(math.prod, layers.values()))


def view_as_layers(vectors: Sequence[Tensor], layers: Layers) -> Rows:
    """Return vectors of one dtype and device as the rows that `split_layers` makes, without a tensor for each layer."""
    shapes = tuple(map(tuple, layers.values()))
    layout, bounds = _make_layout(tuple(layers), shapes, vectors[0].dtype, vectors[0].device)
    return Rows(tuple(VectorParts(vector.detach().contiguous(), bounds) for vector in vectors), layout)


@lru_cache(maxsize=16)
def _make_layout(
    names: tuple[str, ...], shapes: tuple[tuple[int, ...], ...], dtype: torch.dtype, device: torch.device
) -> tuple[Layout, Sequence[int]]:
    """Return the layout, and the bounds of its leaves in a vector."""
    leaves = tuple(Leaf(name, shape, dtype, math.prod(shape)) for name, shape in zip(names, shapes, strict=True))
    return Layout(leaves, device, stacked=False), tuple(accumulate((leaf.numel for leaf in leaves), initial=0))


def split_layers(vector: Any, layers: Layers) -> Any:
    """Return a flat vector (d,) as views by name, each with its shape. Any other value stays as it is."""
    sizes = [math.prod(shape) for shape in layers.values()]
    if not isinstance(vector, Tensor) or vector.shape != (sum(sizes),):
        return vector
    parts = vector.split_with_sizes(sizes)
    return {name: part.view(tuple(shape)) for (name, shape), part in zip(layers.items(), parts, strict=True)}


def join_layers(row: Any) -> Any:
    """Return arrays by name as one flat vector (d,). Any other value stays as it is."""
    return torch.cat([*map(Tensor.flatten, row.values())]) if isinstance(row, Mapping) else row


def split_extras(operator: Operator, extras: Mapping[str, Any], layers: Layers) -> dict[str, Any]:
    """Return the extras for rows that were split: with vectors split, too, and a loss that takes split vectors."""
    split = dict(extras)
    split |= {name: split_layers(extras[name], layers) for name in operator.vectors if name in extras}
    for name in operator.memories & extras.keys():
        split[name] = PerRow(split_layers(vector, layers) for vector in extras[name])
    if operator.needs_server_loss and callable(loss := extras.get("server_loss")):
        split["server_loss"] = partial(_call_with_flat_vector, loss)
    return split


def split_attack_extras(attack: Operator, extras: Mapping[str, Any], layers: Layers) -> dict[str, Any]:
    """Return the extras of an attack that gets the honest vectors as layers, as its target does."""
    extras = split_extras(attack, extras, layers)
    state = dict(extras.get("against_state", {}))
    if "server_loss" in state:
        state["server_loss"] = partial(_call_with_flat_vector, state["server_loss"])
    if ROUND_START in state:
        state[ROUND_START] = split_layers(state[ROUND_START], layers)
    if state:
        extras["against_state"] = state
    if "own" in extras:
        extras["own"] = [split_layers(vector, layers) for vector in extras["own"]]
    return extras


def apply_attack(attack: Operator, honest: Sequence[Tensor], layers: Layers, extras: Mapping[str, Any]) -> list[Tensor]:
    """Return the flat vectors of an attack that gets the honest vectors as layers."""
    rows = [split_layers(vector, layers) for vector in honest]
    return [join_layers(row) for row in attack(rows, **split_attack_extras(attack, extras, layers))]


def _call_with_flat_vector(function: Callable[[Tensor], Any], row: Any) -> Any:
    return function(join_layers(row))
