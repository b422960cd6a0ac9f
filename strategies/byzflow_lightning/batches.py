"""Division of one batch into a batch for each worker."""

import copy
from collections.abc import Iterator, Mapping, MutableMapping
from dataclasses import fields, is_dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.errors import SpecError


def split(batch: Any, n: int) -> list[Any]:
    """Return n batches of the same type, in order, whose sizes differ by at most one.

    They share memory with the batch. Tensors and arrays are cut along dimension 0, also inside nested mappings,
    sequences, named tuples and dataclasses. Lists of other values, such as one text per sample, are cut too. Raises
    SpecError if there are fewer samples than workers, or if the type of the batch is not supported.
    """
    batch_size = size(batch)
    if batch_size < n:
        raise SpecError(f"a batch of {batch_size} samples cannot be shared by n={n} workers: give it n or more")
    return [_slice_batch(batch, a, b, batch_size) for a, b in pairwise(i * batch_size // n for i in range(n + 1))]


def size(batch: Any) -> int:
    """Return the number of samples: the first dimension of all tensors. Raises SpecError unless there is just one."""
    sizes = {len(array) for array in _iter_arrays(batch)}
    if len(sizes) != 1:
        contents = f"tensors of first dimensions {sorted(sizes)}" if sizes else "no tensor"
        raise SpecError(f"cannot count the samples of a batch with {contents}: pass split=, a function")
    return sizes.pop()


def iter_leaves(value: Any) -> Iterator[Any]:
    """Yield the values within mappings, lists and tuples, however deeply nested."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for part in value:
            yield from iter_leaves(part)
    else:
        yield value


def _iter_arrays(value: Any) -> Iterator[Tensor | np.ndarray[Any, Any]]:
    """Yield all tensors and arrays of at least one dimension, also those within dataclasses."""
    for leaf in iter_leaves(value):
        if isinstance(leaf, Tensor | np.ndarray) and leaf.ndim:
            yield leaf
        elif is_dataclass(leaf) and not isinstance(leaf, type):
            yield from _iter_arrays([getattr(leaf, field.name) for field in fields(leaf)])


def _slice_batch(value: Any, start: int, stop: int, batch_size: int) -> Any:
    if isinstance(value, Tensor | np.ndarray):
        return value[start:stop] if value.ndim else value
    if isinstance(value, MutableMapping):
        part = copy.copy(value)
        part.update({name: _slice_batch(child, start, stop, batch_size) for name, child in value.items()})
        return part
    if isinstance(value, list | tuple):
        if len(value) == batch_size and not any(True for _ in _iter_arrays(value)):
            return value[start:stop]
        parts = [_slice_batch(child, start, stop, batch_size) for child in value]
        return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    if is_dataclass(value) and not isinstance(value, type):
        parts_by_field = {f.name: _slice_batch(getattr(value, f.name), start, stop, batch_size) for f in fields(value)}
        return replace(value, **parts_by_field)
    if value is None or isinstance(value, bool | int | float | complex | str | bytes):
        return value  # it belongs to the whole batch
    raise SpecError(f"a batch with a {type(value).__name__} in it cannot be split: pass split=, a function")
