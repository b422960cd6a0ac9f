"""The batches of a `ValidationLoss`: their targets, classes and rows, in any nesting of tuples and mappings."""

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import ArgumentError

BATCH_SIZE = 64
MAX_BATCH_ELEMENTS = 10_000_000  # 64 colour images of 224 x 224, or 11 volumes of 96 x 96 x 96
TARGET_KEYS = ("labels", "label", "targets", "target", "y")
KINDS = "a pair of tensors (inputs, targets), a Dataset, or an iterable of batches such as a DataLoader"


def map_tensors(function: Callable[..., Any], batch: Any) -> Any:
    """Return a batch in which `function` has replaced each tensor."""
    return _map_columns(lambda part: function(part) if isinstance(part, Tensor | np.ndarray) else part, batch)


def list_tensors(batch: Any) -> list[Tensor]:
    tensors: list[Tensor] = []
    map_tensors(tensors.append, batch)
    return tensors


def find_targets(batch: Any) -> Any:
    """Return the value of a usual key, or else the last part that is no text or list. Inputs alone give None."""
    if isinstance(batch, Mapping):
        for key in TARGET_KEYS:
            if key in batch:
                return batch[key]
        batch = list(batch.values())
    parts = batch[:0:-1] if isinstance(batch, list | tuple) else []
    return next((part for part in parts if isinstance(part, Tensor | np.ndarray | np.number | int | float)), None)


def list_classes(targets: Any) -> list[int]:
    """Return the class of each sample if the targets are integers, binary or one-hot, and otherwise nothing."""
    if not isinstance(targets, Tensor) or targets.ndim not in (1, 2) or not targets.numel():
        return []
    columns = targets.reshape(len(targets), -1)
    is_binary = bool(((columns == 0) | (columns == 1)).all())
    if columns.shape[1] > 1:
        is_one_hot = is_binary and bool((columns.sum(1) == 1).all())
        return columns.byte().argmax(1).tolist() if is_one_hot else []
    is_integer = not (columns.is_floating_point() or columns.is_complex())
    return columns[:, 0].long().tolist() if is_binary or is_integer else []


def join_classes(batches: list[Any]) -> list[int]:
    classes = [list_classes(find_targets(batch)) for batch in batches]
    return list(chain(*classes)) if all(classes) else []


def is_sorted_by_class(batches: list[Any]) -> bool:
    classes = join_classes(batches)
    return 1 < len(list(groupby(classes))) == len(set(classes)) < len(classes)


def splits_classes(batches: list[Any]) -> bool:
    """Return whether a class is in several batches. A sampler of metric learning keeps each within one."""
    counts = [len(set(join_classes([batch]))) for batch in batches]
    return sum(counts) > len(set(join_classes(batches)))


def count_samples(batch: Any, is_time_first: bool = False) -> int:
    """Return the number of samples in a batch. Raises ArgumentError if it has no tensor."""
    first = next((tensor for tensor in list_tensors(batch) if tensor.ndim), None)
    if first is None:
        raise ArgumentError(f"ValidationLoss needs batches of tensors, got {batch!r:.60}: pass {KINDS}")
    if is_time_first:
        return math.prod(first.shape[1:2])
    if has_one_target(batch):
        return 1
    targets = find_targets(batch)
    may_be_sequences = first.ndim <= 3 and getattr(targets, "ndim", 0) > 0
    if may_be_sequences and (0 < len(targets) < len(first) or targets.shape[:1] == first.shape[1:2]):
        return len(targets)  # the inputs are packed, or time comes first
    return len(first)


def has_one_target(item: Any) -> bool:
    targets = find_targets(item)
    return targets is not None and not getattr(targets, "ndim", 0) and len(item) == 2


def has_rows(batch: Any) -> bool:
    """Return whether all tensors and lists have the same length, so that a row may be a sample."""
    columns: list[Any] = []
    _map_columns(columns.append, batch)
    lengths = {part.shape[:1] if isinstance(part, Tensor) else (len(part),) for part in columns}
    return len(lengths) == 1 and () not in lengths


def take_rows(batch: Any, rows: Sequence[int]) -> Any:
    """Return a copy of these rows."""

    def take(part: Any) -> Any:
        return type(part)(part[row] for row in rows) if isinstance(part, list | tuple) else part[list(rows)]

    return _map_columns(take, batch)


def split_rows(batches: Iterable[Any]) -> list[Any]:
    return [take_rows(batch, [row]) for batch in batches for row in range(count_samples(batch))]


def join_rows(rows: Iterable[Any], batch_size: int) -> list[Any]:
    """Return batches of rows with equal shapes. Those of texts differ by their padding."""

    def join(*parts: Any) -> Any:
        return torch.cat(parts) if isinstance(parts[0], Tensor) else type(parts[0])(chain(*parts))

    groups: dict[str, list[Any]] = {}
    for row in rows:
        form = _map_columns(lambda part: (part.shape, part.dtype) if isinstance(part, Tensor) else None, row)
        groups.setdefault(repr(form), []).append(row)
    return [_map_columns(join, *chunk) for group in groups.values() for chunk in make_chunks(group, batch_size)]


def pool_rows(batches: list[Any]) -> Any:
    """Return a batch of a few rows: two neighbours, and those with the lowest, middle and highest targets."""
    rows = split_rows(batches)
    pool = max(join_rows(rows, len(rows)), key=count_samples)
    targets = list_tensors([find_targets(pool), pool])[0]
    keys = list_classes(targets) or targets.reshape(len(targets), -1).sum(1).tolist()
    order = sorted(range(len(keys)), key=keys.__getitem__)
    return take_rows(pool, sorted({0, 1, order[0], order[len(order) // 2], *order[-2:]}))


def shuffle_rows(batches: list[Any]) -> list[Any]:
    """Return the samples in random batches of about equal size, as a client would train on them."""
    rows = split_rows(batches)
    random.Random(0).shuffle(rows)
    size = max(map(count_samples, batches))
    if size == 1 and getattr(find_targets(rows[0]), "ndim", 0) <= 2:  # larger targets may need the small batches
        size = min(BATCH_SIZE, _count_fitting_rows(rows[0]))
    return join_rows(rows, math.ceil(len(rows) / math.ceil(len(rows) / size)))


def split_large_batch(batch: Any) -> list[Any]:
    """Return parts of at most MAX_BATCH_ELEMENTS, as far as `make_chunks` allows."""
    size = _count_fitting_rows(batch)
    if count_samples(batch) <= size or not has_rows(batch):
        return [batch]
    return [take_rows(batch, rows) for rows in make_chunks(list(range(count_samples(batch))), size)]


def _count_fitting_rows(batch: Any) -> int:
    elements = sum(tensor.numel() for tensor in list_tensors(batch))
    return max(2, MAX_BATCH_ELEMENTS * count_samples(batch) // max(elements, 1))


def make_chunks(items: list[Any], size: int) -> list[list[Any]]:
    """A single last item joins the chunk before it, because `squeeze()` and BatchNorm fail on one sample."""
    chunks = [items[start : start + size] for start in range(0, len(items), size)]
    if len(chunks) > 1 and len(chunks[-1]) == 1 < size:
        chunks[-2:] = [chunks[-2] + chunks[-1]]
    return chunks


def _map_columns(function: Callable[..., Any], *batches: Any) -> Any:
    """`function` gets the columns at one place of all batches: tensors, or lists of plain values such as file names."""
    first = batches[0]
    if isinstance(first, Tensor | np.ndarray):
        return function(*batches)
    if isinstance(first, Mapping):
        return {key: _map_columns(function, *(batch[key] for batch in batches)) for key in first}
    if not isinstance(first, list | tuple):
        return first
    if not any(isinstance(part, Tensor | np.ndarray | Mapping | list | tuple) for part in first):
        return function(*(batch[:] if isinstance(batch, list) else batch for batch in batches))
    parts = [_map_columns(function, *items) for items in zip(*batches, strict=True)]
    return type(first)(*parts) if hasattr(first, "_fields") else type(first)(parts)
