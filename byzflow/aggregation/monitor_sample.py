"""The coordinates of a round's updates that the monitor compares."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, compress, pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.suspects import choose_coordinates
from byzflow.layout import Span

Model = Sequence[Any]
# Above this share, enough of the sample is left. It then keeps its coordinates while a small array changes at times.
MIN_CHANGED_SHARE = 0.5
MAX_ROUNDING = 2**-8  # of bfloat16, in which a healthy sender may hold its frozen arrays


def sample_updates(models: Sequence[Model], origin: Model = (), layers: Sequence[int] = ()) -> tuple[Any, list[Any]]:
    """Return k coordinates of each update, (n, k). With an `origin`, also return each model there.

    An update is a model's arrays minus those of `origin`. If most of the model is frozen, the sample comes from the
    arrays that most senders change. A sender's change of the other arrays then lengthens its row.
    `layers` are the sizes of the arrays in a model that is one flat vector.
    """
    sizes = [math.prod(array.shape) for array in models[0]]
    spans = [Span(index, 0, size) for index, size in enumerate(sizes)]
    sample, sent = _sample_spans(models, origin, spans)
    if sample.shape[1] == sum(sizes) or np.count_nonzero(sample) > MIN_CHANGED_SHARE * sample.size:
        return sample, sent
    if sum(layers) == sum(sizes):
        spans = [Span(0, start, stop) for start, stop in pairwise(accumulate(layers, initial=0))]
    energies = np.array([_estimate_energies(models, origin, span) for span in spans])
    is_changed = 2 * np.count_nonzero(energies, axis=1) > len(models)
    changed = list(compress(spans, is_changed))
    if not 0 < _count_coordinates(changed) <= MIN_CHANGED_SHARE * sum(sizes):
        return sample, sent
    sample, sent = _sample_spans(models, origin, changed)
    if origin:
        for index in np.flatnonzero(energies.any(1) & ~is_changed):
            is_rounding = energies[index] <= MAX_ROUNDING**2 * _estimate_energies([origin], (), spans[index])
            energies[index, is_rounding] = 0
    with np.errstate(all="ignore"):
        factors = np.sqrt(1 + energies[~is_changed].sum(0) / energies[is_changed].sum(0))
        return sample * np.nan_to_num(factors.astype(sample.dtype), nan=1)[:, None], sent


def _estimate_energies(models: Sequence[Model], origin: Model, span: Span) -> NDArray[np.float64]:
    """Return the squared norm of each update in one span."""
    sample, _ = _sample_spans(models, origin, [span])
    with np.errstate(over="ignore"):
        squares: NDArray[np.float64] = np.square(sample, dtype=np.float64).sum(1)
        squares *= span.stop - span.start
        squares /= max(sample.shape[1], 1)
    return squares


def _count_coordinates(spans: Sequence[Span]) -> int:
    return sum(span.stop - span.start for span in spans)


def _sample_spans(models: Sequence[Model], origin: Model, spans: Sequence[Span]) -> tuple[NDArray[Any], list[Any]]:
    rows = [origin, *models] if origin else models
    step = choose_coordinates(_count_coordinates(spans)).step
    offset = 0
    parts = []
    for index, start, stop in spans:
        parts.append(_pick_values([row[index] for row in rows], slice(start + offset, stop, step)))
        offset = (offset + start - stop) % step
    values = torch.cat(parts, 1)
    table = values.to(torch.promote_types(values.dtype, torch.float32)).numpy(force=True)
    if not origin:
        return table, []
    with np.errstate(all="ignore"):
        return table[1:] - table[0], list(table[1:])


def _pick_values(arrays: Sequence[Any], coordinates: slice) -> Tensor:
    """Return some flat coordinates of each array, (n, k). NumPy takes a third of torch's time."""
    first = arrays[0]
    if isinstance(first, Tensor):
        if not first.is_cpu or first.dtype == torch.bfloat16:
            return torch.stack([array.reshape(-1)[coordinates] for array in arrays])
        arrays = [array.numpy(force=True) for array in arrays]
    values = [_flatten(array)[coordinates] for array in arrays]
    return torch.from_numpy(np.array(values, arrays[0].dtype.newbyteorder("=")))


def _flatten(array: NDArray[Any]) -> Any:
    """Return the values in the order of their rows, without a copy. A view is read many times faster than `flat`."""
    return array.reshape(-1) if array.flags.c_contiguous else array.flat
