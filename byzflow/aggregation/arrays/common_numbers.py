"""The numbers on which senders agree. They keep their bits, which the arithmetic of a rule or median would change."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import Array, is_floating
from byzflow.common.arrays.array_groups import group_arrays, join_group, split_group
from byzflow.common.arrays.numerics import BLOCK_ELEMENTS, is_finite, view_bits

NEGATIVE_HALF_ZERO = -(2**15)  # as int16
Restore = Callable[[Any, Array], None]
"""Gives the array of this name, in a server's result, the numbers that are equal at all senders."""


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


def restore_equal_arrays(result: Mapping[Any, Array], models: Sequence[Mapping[Any, Array]]) -> None:
    """Do `restore_equal` for each array of `result` that has the dtype of the first model's."""
    if not models:
        return
    alike = {name: array for name, array in result.items() if array.dtype == models[0][name].dtype}
    for names in group_arrays(alike):
        joined = join_group(result, names)
        read = partial(_join_model, models, names)
        if _restore_equal(joined, read, len(models)) and len(names) > 1:
            for name, array in split_group(joined, result, names).items():
                result[name][...] = array


def restore_equal(result: Array, arrays: Sequence[Array]) -> None:
    """Give `result` the numbers that are equal in all arrays. A pruning mask leaves zeros of both signs."""
    _restore_equal(result, [_resolve_array(array) for array in arrays].__getitem__, len(arrays))


def _join_model(models: Sequence[Mapping[Any, Array]], names: Sequence[Any], row: int) -> Array:
    return _resolve_array(join_group(models[row], names))


def _resolve_array(array: Array) -> Array:
    return array.resolve_neg() if isinstance(array, Tensor) else np.asarray(array)


def _restore_equal(result: Array, read: Callable[[int], Array], count: int) -> bool:
    """Return whether `result` has changed. `read` returns one of `count` arrays; after training, few are needed."""
    flat: Any = result.reshape(-1)
    first, second = (read(row % count).reshape(-1) for row in (0, 1))
    probes = 5 if first.itemsize == 2 else 2  # numbers in half precision are often equal by chance
    size = BLOCK_ELEMENTS if isinstance(flat, np.ndarray) or flat.is_cpu else max(len(flat), 1)
    has_changed = False
    for start in range(0, len(flat), size):
        block = slice(start, start + size)
        common = _read_values(first[block])
        is_equal = _read_values(second[block]) == common
        if not _drop_unequal(is_equal, common, read, range(count)[2:probes], block):
            continue
        is_lost = is_equal & (_read_values(flat[block]) != common)
        is_equal ^= is_lost  # the result has these values, so at most the sign of a zero changes
        _drop_unequal(is_lost, common, read, range(count)[probes:], block)
        target, source = _read_bits(flat[block]), _read_bits(first[block])
        if (is_copied := (is_equal | is_lost) & (target != source)).any():
            target ^= (target ^ source) * is_copied
            has_changed = True
    if has_changed:
        result[...] = flat.reshape(result.shape)  # it is a copy unless `result` is contiguous
    return has_changed


def restore_unchanged(result: Tensor, loaded: Tensor, arrays: Sequence[Tensor], f: int) -> None:
    """Give `result` the numbers of `loaded` that at most f of the arrays have changed."""
    counts = np.zeros(loaded.numel(), np.int16)
    for array in arrays:
        counts += _read_bits(array) != _read_bits(loaded)
    restore_numbers(result, loaded, counts <= f)


def restore_numbers(result: Tensor, source: Tensor, places: NDArray[np.bool_]) -> None:
    """`result` must be contiguous."""
    np.copyto(_read_bits(result), _read_bits(source), where=places)


def _drop_unequal(places: Any, common: Any, read: Callable[[int], Array], rows: range, block: slice) -> bool:
    """Keep the places at which this block of each row has the `common` value. Return whether one is left."""
    for row in rows:
        if not places.any():
            return False
        places &= _read_values(read(row).reshape(-1)[block]) == common
    return bool(places.any())


def _read_values(array: Array) -> Any:
    """Return numbers that compare as those of the array. NumPy lacks bfloat16, and is slow with float16."""
    if array.itemsize == 2 and is_floating(array):
        bits = _read_bits(array)
        return bits if bits.min() > NEGATIVE_HALF_ZERO else bits * (bits != NEGATIVE_HALF_ZERO)
    return array.numpy(force=True) if isinstance(array, Tensor) and array.is_cpu else array


def _read_bits(array: Array) -> Any:
    """Return a flat view, on a CPU for NumPy, which compares and counts several times as fast as torch."""
    if not isinstance(array, Tensor):
        return array.view(f"i{array.itemsize}").reshape(-1)
    return view_bits(array).numpy().reshape(-1) if array.is_cpu else view_bits(array).reshape(-1)
