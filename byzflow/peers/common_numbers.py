"""The numbers on which peers agree. They keep their bits, which the arithmetic of a rule or a median would change."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.numerics import BLOCK_ELEMENTS
from byzflow.peers.module_state import view_bits
from byzflow.peers.network.messages import NodeId

Mask = NDArray[np.bool_]


def find_majority(rows: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return each number whose bits more than half of the vectors share, and where there is one (Boyer and Moore)."""
    common = rows[0].clone()
    has_majority = np.empty(len(common), bool)
    for start in range(0, len(common), BLOCK_ELEMENTS):
        block = slice(start, start + BLOCK_ELEMENTS)
        parts = [_read_bits(row[block]) for row in rows]
        candidate = _read_bits(common[block])
        lead = np.zeros(len(candidate), np.int16)
        for part in parts:
            candidate ^= (candidate ^ part) * (lead == 0)  # a selection by a mask takes ten times as long
            lead += (part == candidate) * np.int16(2) - 1
        has_majority[block] = sum((part == candidate for part in parts), np.int16(0)) > len(rows) // 2
    return common, torch.from_numpy(has_majority)


def compute_median_numbers(last: Tensor, claims: Sequence[Tensor], f: int) -> Tensor:
    """Return the median of each number of a vector. A new NaN or Inf counts only if most claims have it.

    The last value fills the places up to 2f + 1, so f peers cannot choose the result, however many others are late.
    """
    required = 2 * f + 1
    rows = torch.stack([*claims, *[last] * (required - len(claims))])
    common, has_majority = find_majority(rows.unbind())
    is_void = ~(rows.isfinite() | (rows == last) | (rows.isnan() & last.isnan()))
    counts = len(rows) - is_void.sum(0, keepdim=True)
    if is_void.any():
        is_filled = is_void & (counts + is_void.cumsum(0) <= required)
        rows = last.where(is_filled, rows.masked_fill(is_void, torch.nan))  # NaN is sorted last
        counts = counts.clamp(min=required)
    ordered = rows.sort(0).values
    low = ordered.gather(0, (counts - 1) // 2)[0]
    high = ordered.gather(0, counts // 2)[0]
    if last.is_floating_point():
        middle = low.where(low == high, low / 2 + high / 2)
    else:
        middle = (low & high) + ((low ^ high) >> 1)  # their sum may overflow
    return common.where(has_majority, middle)


def restore_equal(result: Tensor, arrays: Sequence[Tensor]) -> None:
    """Give `result` the numbers that are equal in all arrays."""
    first = _read_bits(arrays[0])
    is_equal = np.ones(first.shape, bool)
    for array in arrays[1:]:
        is_equal &= _read_bits(array) == first
        if not is_equal.any():
            return
    restore_numbers(result, arrays[0], is_equal)


def find_unchanged(loaded: Tensor, arrays: Mapping[NodeId, Tensor], f: int) -> tuple[Mask, dict[NodeId, Mask]]:
    """Return where at most f arrays differ from `loaded`, and those of these places at which each one does."""
    tolerated = min(f, len(arrays) - 1)
    changes = {}
    counts = np.zeros(loaded.numel(), np.int16)
    for node, array in arrays.items():
        changes[node] = _read_bits(array) != _read_bits(loaded)
        counts += changes[node]
        if len(changes) > tolerated and counts.min(initial=len(arrays)) > tolerated:  # the usual case
            return counts <= tolerated, {}
    is_unchanged = counts <= tolerated
    exceptions = {node: is_changed & is_unchanged for node, is_changed in changes.items()}
    return is_unchanged, {node: places for node, places in exceptions.items() if places.any()}


def restore_numbers(result: Tensor, source: Tensor, places: Mask) -> None:
    """`result` must be contiguous."""
    np.copyto(_read_bits(result), _read_bits(source), where=places)


def _read_bits(array: Tensor) -> NDArray[Any]:
    """Return a flat view for NumPy, which compares and counts several times as fast as torch."""
    return view_bits(array).numpy().reshape(-1)
