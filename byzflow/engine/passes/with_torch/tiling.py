"""The work of the passes on one tile, with operations of torch, on any device."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from byzflow.errors import ContractError
from byzflow.layout import call_on_rows
from byzflow.rows import TILE_ELEMENTS, AnyRows, clamp_to_float64


def choose_tile_width(rows: AnyRows, vector_count: int = 0) -> int:
    """Return the number of coordinates in a tile of these rows and of `vector_count` extra vectors."""
    elements = TILE_ELEMENTS if rows.layout.device.type == "cpu" else TILE_ELEMENTS << 7
    return max(64, elements // max(1, rows.width + vector_count))


def find_nonfinite_rows(tile: Tensor) -> Tensor:
    """Return which rows of a tile hold NaN or Inf, (n,) bool."""
    return ~torch.isfinite(tile.amax(1)) | ~torch.isfinite(tile.amin(1))


def add_inner_products(inner: Tensor, tile: Tensor, vectors: Sequence[Tensor]) -> Tensor:
    """Add the inner products of rows, vectors and the origin to `inner`. Return which rows hold NaN or Inf."""
    bad = find_nonfinite_rows(tile)
    tile = clamp_to_float64(tile).masked_fill_(bad[:, None], 0)  # before any product: 0 * inf is NaN
    points = torch.cat([tile, *map(clamp_to_float64, vectors), tile.new_zeros(1, tile.shape[1])])
    points -= _select_reference_row(tile, bad)
    inner.addmm_(points, points.T)
    return bad


def _select_reference_row(tile: Tensor, bad: Tensor) -> Tensor:
    """Return the row of median norm, (1, b). Rows with NaN or Inf do not count; without other rows it is 0."""
    norms = torch.linalg.vector_norm(tile, dim=1).masked_fill(bad, torch.inf)
    rank = ((~bad).sum() - 1).clamp(min=0) // 2
    return tile.index_select(0, norms.argsort().index_select(0, rank.view(1)))


def apply_columns(columns: Callable[[Tensor], Tensor], tile: Tensor, count: int) -> Tensor:
    """Return the results of a coordinate-wise operator, (count, b). Raises ContractError for other results."""
    result = call_on_rows(tile.device, columns, tile)
    if not isinstance(result, Tensor):  # such as torch's (values, indices) of a median
        actual = type(result).__name__
        raise ContractError(f"columns(x) must return a tensor with a value for each column, got {actual}")
    if result.numel() != count * tile.shape[1]:
        actual = str(tuple(result.shape))
        raise ContractError(f"columns(x) must return {tile.shape[1]} values, one a column, got {actual}")
    return result.view(count, -1)
