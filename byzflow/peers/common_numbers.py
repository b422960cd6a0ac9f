"""The numbers on which peers agree. They keep their bits, which the arithmetic of a rule or a median would change."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.numerics import BLOCK_ELEMENTS, is_finite
from byzflow.peers.module_state import view_bits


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
    """Return the median of each number of a vector.

    The last value fills the places up to 2f + 1, so f peers cannot choose the result, however many others are late.
    A new NaN or Inf needs a majority and 2f + 1 claims, or one bad batch would let f attackers spoil a number for good.
    """
    required = 2 * f + 1
    claims = [*claims, *[last] * (required - len(claims))]
    if all(view_bits(claim).equal(view_bits(claims[0])) for claim in claims[1:]):
        return claims[0].clone()
    rows = torch.stack(claims)
    common, has_majority = find_majority(claims)
    counts = last.new_full((1, len(last)), len(rows), dtype=torch.int64)
    if not is_finite(rows):
        is_void = ~(rows.isfinite() | (rows == last) | (rows.isnan() & last.isnan()))
        is_common = view_bits(rows) == view_bits(common)
        has_majority &= (is_common.sum(0) >= required) | ~(is_void & is_common).any(0)
        counts -= is_void.sum(0)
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


def restore_unchanged(result: Tensor, loaded: Tensor, arrays: Sequence[Tensor], f: int) -> None:
    """Give `result` the numbers of `loaded` that at most f of the arrays have changed."""
    counts = np.zeros(loaded.numel(), np.int16)
    for array in arrays:
        counts += _read_bits(array) != _read_bits(loaded)
    restore_numbers(result, loaded, counts <= f)


def restore_numbers(result: Tensor, source: Tensor, places: NDArray[np.bool_]) -> None:
    """`result` must be contiguous."""
    np.copyto(_read_bits(result), _read_bits(source), where=places)


def _read_bits(array: Tensor) -> NDArray[Any]:
    """Return a flat view for NumPy, which compares and counts several times as fast as torch."""
    return view_bits(array).numpy().reshape(-1)
