"""The samples of a `ValidationLoss`: read once from any kind of data, as batches of tensors."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.errors import ArgumentError, DataError, format_error

BATCH_SIZE = 64
MAX_READ_SAMPLES = 200_000  # a stream may never end
KINDS = "a pair of tensors (inputs, targets), a Dataset, or an iterable of batches such as a DataLoader"


def read_batches(data: Any, max_samples: int) -> list[Any]:
    """Return copies of the batches, or of a seeded random sample of `max_samples`. Raises DataError without any."""
    with fork_global_rngs():  # a resumed run must get the same samples, also from a loader that shuffles
        torch.default_generator.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        batches = _sample_batches(_iterate_batches(data, max_samples), max_samples)
    if not batches:
        raise DataError("ValidationLoss needs at least one sample, and data is empty: pass about 200 clean ones")
    return batches


def map_tensors(function: Callable[..., Any], *batches: Any) -> Any:
    """Return a batch in which `function` has replaced each tensor. It gets the tensors at that place of all batches."""
    first = batches[0]
    if isinstance(first, Tensor | np.ndarray):
        return function(*batches)
    if isinstance(first, Mapping):
        return {key: map_tensors(function, *(batch[key] for batch in batches)) for key in first}
    if isinstance(first, list | tuple):
        parts = [map_tensors(function, *items) for items in zip(*batches, strict=True)]
        return type(first)(*parts) if hasattr(first, "_fields") else type(first)(parts)
    return first


def count_samples(batch: Any) -> int:
    """Return the length of a batch's first tensor. Raises ArgumentError without one."""
    first = next((leaf for leaf in _list_leaves(batch) if isinstance(leaf, Tensor) and leaf.ndim), None)
    if first is None:
        raise ArgumentError(f"ValidationLoss needs batches of tensors, got {batch!r:.60}: pass {KINDS}")
    return len(first)


def _iterate_batches(data: Any, max_samples: int) -> Iterable[Any]:
    arrays = list(data.values()) if isinstance(data, Mapping) else data
    is_table = isinstance(arrays, tuple | list) and all(isinstance(part, Tensor | np.ndarray) for part in arrays)
    if is_table and arrays:
        lengths = {part.shape[:1] for part in arrays}
        if len(lengths) > 1 or () in lengths:
            shapes = [tuple(part.shape) for part in arrays]
            raise DataError(f"ValidationLoss needs tensors with one row for each sample, got the shapes {shapes}")
        return (
            map_tensors(lambda part, rows=rows: part[rows], data) for rows in _draw_rows(len(arrays[0]), max_samples)
        )
    if isinstance(data, IterableDataset):
        return DataLoader(data, BATCH_SIZE, collate_fn=_collate_samples)
    if isinstance(data, Dataset) or hasattr(data, "column_names"):  # of Hugging Face
        return (_collate_samples([data[row] for row in rows]) for rows in _draw_rows(len(data), max_samples))
    if not isinstance(data, Iterable) or isinstance(data, str | Tensor | np.ndarray | Mapping):
        raise ArgumentError(f"the data of ValidationLoss must be {KINDS}, got {type(data).__name__}")
    return data


def _draw_rows(size: int, max_samples: int) -> list[list[int]]:
    rows = sorted(random.Random(0).sample(range(size), min(size, max_samples)))
    return [rows[start : start + BATCH_SIZE] for start in range(0, len(rows), BATCH_SIZE)]


def _collate_samples(samples: list[Any]) -> Any:
    if isinstance(samples[0], Mapping):  # torch would transpose a list of token ids
        samples = [{key: _convert_numbers(value) for key, value in sample.items()} for sample in samples]
    try:
        return default_collate(samples)
    except (RuntimeError, TypeError) as error:
        problem = f"ValidationLoss cannot join the Dataset's samples ({format_error(error):.100})"
        raise DataError(f"{problem}: pass a DataLoader with your collate_fn") from None


def _convert_numbers(value: Any) -> Any:
    is_numeric = isinstance(value, list) and all(isinstance(leaf, Number) for leaf in _list_leaves(value))
    return torch.tensor(value) if is_numeric else value


def _copy_tensor(array: Any) -> Tensor:
    return array.detach().to("cpu", copy=True) if isinstance(array, Tensor) else torch.from_numpy(array.copy())


def _sample_batches(batches: Iterable[Any], max_samples: int) -> list[Any]:
    """Return all batches if they are few. Otherwise each sample draws a number, and the highest numbers stay."""
    generator = random.Random(0)
    whole: list[Any] = []
    kept: list[tuple[float, int, Any]] = []  # a heap
    positions = count()
    num_read = num_kept = 0
    for batch in batches:
        batch = map_tensors(_copy_tensor, batch)
        size = count_samples(batch)
        num_read += max(size, 1)
        if size and num_read <= max_samples:
            whole.append(batch)
        for part in _split_batch(batch, size):
            number = generator.random()
            if num_kept < max_samples or number > kept[0][0]:
                heapq.heappush(kept, (number, next(positions), map_tensors(_copy_tensor, part)))
                num_kept += count_samples(part)
            while num_kept - count_samples(kept[0][2]) >= max_samples:
                num_kept -= count_samples(heapq.heappop(kept)[2])
        if num_read >= max(MAX_READ_SAMPLES, max_samples):
            break
    if num_read <= max_samples:
        return whole
    return _join_samples([part for _, _, part in kept], count_samples(whole[0]) if whole else BATCH_SIZE)


def _split_batch(batch: Any, size: int) -> Iterator[Any]:
    """Yield each sample as a batch. A batch stays whole unless all its parts are tensors with a row for each sample."""
    if _has_rows(batch, size):
        for row in range(size):
            yield map_tensors(lambda tensor, row=row: tensor[row : row + 1], batch)
    elif size:
        yield batch


def _has_rows(batch: Any, size: int) -> bool:
    return all(isinstance(leaf, Tensor) and leaf.shape[:1] == (size,) for leaf in _list_leaves(batch))


def _join_samples(parts: list[Any], batch_size: int) -> list[Any]:
    """Return batches of samples with equal shapes. Those of texts differ by their padding."""
    batches = []
    groups: dict[str, list[Any]] = {}
    for part in parts:
        if _has_rows(part, 1):
            groups.setdefault(repr(map_tensors(lambda tensor: (tensor.shape, tensor.dtype), part)), []).append(part)
        else:
            batches.append(part)
    for group in groups.values():
        for start in range(0, len(group), batch_size):
            batches.append(map_tensors(lambda *rows: torch.cat(rows), *group[start : start + batch_size]))
    return batches


def _list_leaves(batch: Any) -> list[Any]:
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return [leaf for part in batch for leaf in _list_leaves(part)]
    return [batch]
