"""The numbers on which peers agree. They keep their bits, which the arithmetic of a rule or a median would change."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from byzflow.peers.module_state import view_bits
from byzflow.peers.network.messages import NodeId


def find_majority(rows: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return each number whose bits more than half of the rows share, and where there is one (Boyer and Moore)."""
    candidate = view_bits(rows[0])
    lead = torch.zeros_like(candidate, dtype=torch.int16)
    for bits in map(view_bits, rows):
        candidate = bits.where(lead == 0, candidate)
        lead += 2 * (bits == candidate).short() - 1
    count = torch.zeros_like(lead)
    for bits in map(view_bits, rows):
        count += bits == candidate
    return candidate.view(rows[0].dtype), count > len(rows) // 2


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
    first = view_bits(arrays[0])
    is_equal = torch.ones_like(first, dtype=torch.bool)
    for array in arrays[1:]:
        is_equal &= view_bits(array) == first
        if not _has_any(is_equal):
            return
    result.copy_(arrays[0].where(is_equal, result))


def restore_unchanged(
    result: Tensor, loaded: Tensor, arrays: Mapping[NodeId, Tensor], f: int, *, is_fragile: bool = False
) -> dict[NodeId, Tensor]:
    """Give `result` the numbers of `loaded` that at most f peers have changed. Return where each of these has.

    If more than f peers have such numbers, a healthy one has, as with the rare words of an embedding. Their training
    then stays in the result, unless the array `is_fragile`.
    """
    tolerated = min(f, len(arrays) - 1)
    changes = {}
    counts = torch.zeros_like(loaded, dtype=torch.int16)
    for node, array in arrays.items():
        changes[node] = view_bits(array) != view_bits(loaded)
        counts += changes[node]
        if len(changes) == tolerated + 1 and not _has_any(counts <= tolerated):  # the usual case
            return {}
    is_kept = counts <= tolerated
    discarded = {node: is_changed & is_kept for node, is_changed in changes.items()}
    discarded = {node: places for node, places in discarded.items() if _has_any(places)}
    if len(discarded) > tolerated and not is_fragile:
        is_kept = counts == 0
        discarded = {}
    result.copy_(loaded.where(is_kept, result))
    return discarded


def _has_any(mask: Tensor) -> bool:
    return bool(mask.numpy().any())  # many times as fast as in torch
