"""Small arrays of a model, joined into vectors. A call of torch or NumPy takes longer than a thousand numbers do."""

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.numerics import BLOCK_ELEMENTS
from byzflow.common.torch_internals import flatten_tensors
from byzflow.layout import CPU

MAX_JOINED_ELEMENTS = 1 << 13  # the copy of a larger array takes longer than the calls that it saves
MAX_DEVICE_GROUP_ELEMENTS = 1 << 25  # a GPU copies as many in the time of a few calls


def can_join(array: Any) -> bool:
    """Return whether an array holds floats or int64, such as BatchNorm's counters. Any sender's values fit these."""
    dtype = array.dtype
    if isinstance(dtype, torch.dtype):
        return dtype.is_floating_point or dtype is torch.int64
    return bool(dtype.kind == "f" or dtype == np.int64)


def group_arrays[Key](arrays: Mapping[Key, Any]) -> list[list[Key]]:
    """Return the keys in their order, as runs of small arrays of one dtype and device that `can_join` accepts.

    Each other array is alone. On a CPU, a group has at most `BLOCK_ELEMENTS` numbers, so its copy stays in the cache.
    """
    first = next(iter(arrays.values()), None)
    return group_by_type(map(_describe_array, arrays, arrays.values()), first.device if is_on_device(first) else CPU)


def is_on_device(array: object) -> TypeGuard[Tensor]:
    return isinstance(array, Tensor) and not array.is_cpu


def _describe_array[Key](key: Key, array: Any) -> tuple[Key, int, Hashable]:
    if isinstance(array, Tensor):
        return key, array.numel(), (array.dtype, array.device) if can_join(array) else None
    return key, array.size, array.dtype.char if can_join(array) else None


def group_by_type[Key](forms: Iterable[tuple[Key, int, Hashable]], device: torch.device) -> list[list[Key]]:
    """Do the same for the key, the size and the type of each array. One whose type is None stays alone."""
    groups: list[list[Key]] = []
    group_type = None
    room = 0
    max_size, capacity = (MAX_JOINED_ELEMENTS, BLOCK_ELEMENTS) if device == CPU else (MAX_DEVICE_GROUP_ELEMENTS,) * 2
    for key, size, array_type in forms:
        is_small = size <= max_size
        if not is_small or array_type is None or array_type != group_type or size > room:
            groups.append([])
            group_type = array_type if is_small else None
            room = capacity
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


def map_arrays[Key](function: Callable[..., Any], *models: Mapping[Key, Any]) -> dict[Key, Any]:
    """Return an elementwise function of the arrays with each key of the first model.

    On a GPU, it is called once for each group, and the results are views.
    """
    first = models[0]
    results = dict.fromkeys(first)
    on_device = {key: array for key, array in first.items() if is_on_device(array)}
    by_kind = sorted(on_device.items(), key=lambda item: item[1].is_floating_point())  # no counter interrupts a group
    for keys in group_arrays(dict(by_kind)):
        results |= split_group(function(*[join_group(model, keys) for model in models]), first, keys)
    if len(on_device) < len(first):
        results |= {key: function(*[model[key] for model in models]) for key in first if key not in on_device}
    return results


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
