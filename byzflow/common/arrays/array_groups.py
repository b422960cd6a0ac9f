"""Small arrays of a model, joined into vectors. A call of torch or NumPy takes longer than a thousand numbers do."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.numerics import BLOCK_ELEMENTS
from byzflow.common.torch_internals import flatten_tensors

MAX_JOINED_ELEMENTS = 1 << 13  # the copy of a larger array takes longer than the calls that it saves


def can_join(array: Any) -> bool:
    """Return whether an array holds floats or int64, such as BatchNorm's counters. Any sender's values fit these."""
    dtype = array.dtype
    if isinstance(dtype, torch.dtype):
        return dtype.is_floating_point or dtype is torch.int64
    return bool(dtype.kind == "f" or dtype == np.int64)


def group_arrays[Key](arrays: Mapping[Key, Any]) -> list[list[Key]]:
    """Return the keys in their order, as runs of small arrays of one dtype and device that `can_join` accepts.

    Each other array is alone. A group has at most `BLOCK_ELEMENTS` numbers, so its copy stays in the cache.
    """
    return group_by_type(map(_describe_array, arrays, arrays.values()))


def _describe_array[Key](key: Key, array: Any) -> tuple[Key, int, Hashable]:
    if isinstance(array, Tensor):
        return key, array.numel(), (array.dtype, array.device) if can_join(array) else None
    return key, array.size, array.dtype.char if can_join(array) else None


def group_by_type[Key](forms: Iterable[tuple[Key, int, Hashable]]) -> list[list[Key]]:
    """Do the same for the key, the size and the type of each array. One whose type is None stays alone."""
    groups: list[list[Key]] = []
    group_type = None
    room = 0
    for key, size, array_type in forms:
        is_small = size <= MAX_JOINED_ELEMENTS
        if not is_small or array_type is None or array_type != group_type or size > room:
            groups.append([])
            group_type = array_type if is_small else None
            room = BLOCK_ELEMENTS
        groups[-1].append(key)
        room -= size
    return groups


def join_group(arrays: Any, keys: Sequence[Any]) -> Any:
    """Return these arrays of a mapping or list as one vector. An array that is alone keeps its shape and memory."""
    first = arrays[keys[0]]
    if len(keys) == 1:
        return first
    parts = [*map(arrays.__getitem__, keys)]
    if not isinstance(first, Tensor):
        return np.concatenate(parts, axis=None)
    with torch.no_grad():
        return flatten_tensors(parts)


def split_group[Key](joined: Any, arrays: Any, keys: Sequence[Key]) -> dict[Key, Any]:
    """Return views of a result of `join_group`, with the shapes of these arrays."""
    if len(keys) == 1:
        return {keys[0]: joined.reshape(arrays[keys[0]].shape)}
    views = {}
    start = 0
    for key in keys:
        shape = arrays[key].shape
        stop = start + math.prod(shape)
        views[key] = joined[start:stop] if len(shape) == 1 else joined[start:stop].reshape(shape)
        start = stop
    return views
