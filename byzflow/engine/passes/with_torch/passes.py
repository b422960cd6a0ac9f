"""The passes over rows that are not on the CPU: Triton's kernels where they fit, else few operations of torch.

No pass waits for the device before its end, and then it fetches all that the host needs in one copy.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.engine.device_tiles import (
    allocate_answers,
    group_leaves,
    group_spans,
    pair_tiles,
    read_float64,
    read_rows,
    read_spans,
)
from byzflow.engine.passes.with_torch.tiling import (
    add_inner_products,
    apply_columns,
    choose_tile_width,
    find_nonfinite_rows,
)
from byzflow.engine.passes.with_triton import cuda
from byzflow.layout import Flat, Span, send_to_device
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Lines, Mixed, Rows, clamp_to_float64

MIN_RELATIVE_SPREAD = 1e-3  # squared distances over squared norms: above it, a reference saves at most 3 of 16 digits
# The error of an average grows with its terms.
MAX_FLOAT32_TERMS = 64
MIN_FLOAT32_WEIGHT = 1e-30  # well above the numbers that float32 holds with fewer digits
MAX_PIECE = 1 << 15  # one block of threads reduces each piece


def compute_inner_products(rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    """Return the same as `byzflow.engine.passes.interface.compute_inner_products`."""
    sums = cuda.sum_inner_products([rows, *vectors], rows.n)
    if sums is None and all(isinstance(part, Rows) for part in (rows, *vectors)) and rows.dtype != torch.float64:
        inner, bad = _measure_from(None, rows, vectors)
        reference = _choose_reference(inner, bad)
        if reference is not None:
            inner, bad = _measure_from(reference, rows, vectors)
        return torch.from_numpy(inner), torch.from_numpy(bad)
    if sums is None:
        sums = _sum_from_references(rows, vectors)
    sums = sums.cpu()
    products = sums[:-1]  # the last line marks the rows with NaN or Inf
    return (products + products.T) / 2, sums[-1, : rows.n] > 0


def _iter_tile_spans(rows: AnyRows, vector_count: int = 0) -> Iterator[list[Span]]:
    for leaves in group_leaves(rows.layout).values():
        yield from group_spans(rows.layout, leaves, choose_tile_width(rows, vector_count))


def _measure_from(reference: int | None, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Lines, NDArray[np.bool_]]:
    """Return the inner products relative to a finite row, or else to the origin, which moves fewer bytes.

    Squares of float32 cannot overflow in float64, so only a row with NaN or Inf has no finite square.
    """
    count = rows.n + sum(vector.n for vector in vectors)
    sums = torch.zeros((count, count), dtype=torch.float64, device=rows.layout.device)
    for spans in _iter_tile_spans(rows, count - rows.n):
        points = read_float64([rows, *vectors], spans)
        if reference is not None:
            origin = -points[reference]  # as seen from the reference
            points.add_(origin)
            points[reference] = origin  # the reference itself is 0 now, so its line is free
        sums.addmm_(points, points.T)
    # The result lists the rows, the vectors, and then the origin. `lines` has the line of `inner` for each of them.
    inner = np.pad(sums.cpu().numpy(), (0, 1))  # adds a line of zeros, for the point that all are measured from
    lines = np.arange(count + 1)
    if reference is not None:
        lines[reference] = count  # the zeros
        lines[-1] = reference  # where the loop has put the origin
    bad = ~np.isfinite(inner.diagonal()[lines[: rows.n]])
    lines[bad.nonzero()] = lines[-1]  # a row with NaN or Inf counts as the origin
    inner = inner[np.ix_(lines, lines)]
    with np.errstate(invalid="ignore"):  # the caller refuses a vector with Inf
        return (inner + inner.T) / 2, bad


def _choose_reference(inner: Lines, bad: NDArray[np.bool_]) -> int | None:
    """Return the row that is nearest to most rows; None if the origin is near enough for exact distances."""
    finite = np.flatnonzero(~bad)
    if len(finite) < 2:
        return None
    squares = inner.diagonal()[finite]
    distances = squares[:, None] + squares - 2 * inner[np.ix_(finite, finite)]
    radii = np.partition(distances, len(finite) // 2)[:, len(finite) // 2]
    nearest = radii.argmin()
    return int(finite[nearest]) if radii[nearest] < MIN_RELATIVE_SPREAD * squares[nearest] else None


def _sum_from_references(rows: AnyRows, vectors: Sequence[AnyRows]) -> Tensor:
    """Return (p + 1, p) on the device: the inner products, and a line that is above 0 for rows with NaN or Inf."""
    vector_count = sum(vector.n for vector in vectors)
    points = rows.n + vector_count + 1
    sums = torch.zeros((points + 1, points), dtype=torch.float64, device=rows.layout.device)
    for spans in _iter_tile_spans(rows, vector_count):
        extra = [read_spans(vector, spans) for vector in vectors]
        sums[-1, : rows.n].add_(add_inner_products(sums[:-1], read_spans(rows, spans), extra))
    return sums


def compute_squared_norms(rows: AnyRows) -> tuple[Tensor, Tensor]:
    """Return the squared norms of the rows, (n,), and which of them hold NaN or Inf, (n,) bool, both on the CPU."""
    sums = torch.zeros((2, rows.n), dtype=torch.float64, device=rows.layout.device)
    for spans in _iter_tile_spans(rows):
        if rows.dtype == torch.float64:
            tile = read_spans(rows, spans)
            sums[1].add_(find_nonfinite_rows(tile))
            tile = clamp_to_float64(tile)
        else:
            tile = read_float64([rows], spans)
        sums[0].add_(torch.linalg.vector_norm(tile, dim=1).square_())
    squares, flags = sums.cpu()
    return squares, (flags > 0) | ~squares.isfinite()


def measure_arrays(rows: AnyRows) -> Lines:
    """Return the L1, squared L2 and maximum norm of each leaf of each row, (leaves, n, 3)."""
    parts, owners = [], []  # the norms of pieces, and the leaf of each piece
    for spans in _iter_tile_spans(rows):
        pieces = [(k, min(MAX_PIECE, b - at)) for k, a, b in spans for at in range(a, b, MAX_PIECE)]
        parts.append(_measure_pieces(read_spans(rows, spans), [length for _, length in pieces]))
        owners += [k for k, _ in pieces]
    sums = np.zeros((len(rows.layout.leaves), rows.n, 3))
    if parts:
        norms = torch.cat(parts).cpu().numpy()
        firsts = np.flatnonzero(np.diff(owners, prepend=-1))
        measured_leaves = np.take(owners, firsts)
        sums[measured_leaves] = np.add.reduceat(norms, firsts)
        with np.errstate(invalid="ignore"):  # for a row with NaN
            sums[measured_leaves, :, 2] = np.maximum.reduceat(norms[..., 2], firsts)
    return sums


def _measure_pieces(tile: Tensor, lengths: list[int]) -> Tensor:
    """Return the three norms of consecutive pieces of a tile, (pieces, n, 3). It overwrites the tile."""
    offsets = send_to_device(torch.from_numpy(np.cumsum([0, *lengths * len(tile)])), tile.device)
    values = tile.abs_().view(-1)
    peaks = torch.segment_reduce(values, "max", offsets=offsets, unsafe=True).double()
    values = clamp_to_float64(values)
    l1 = torch.segment_reduce(values, "sum", offsets=offsets, unsafe=True)
    squares = torch.segment_reduce(values.square_(), "sum", offsets=offsets, unsafe=True)
    return torch.stack([l1, squares, peaks], 1).view(len(tile), -1, 3).transpose(0, 1)


def sum_clipped(rows: AnyRows, rules: Lines, audit: bool) -> tuple[Flat, Lines]:
    """Return the sum of weight * clip(row, limit), with these two numbers for each leaf and row in `rules`.

    An audit adds (n, 2): each row's product with its term of the sum, and its squared distance to the sum.
    """
    (answer,), blocks = allocate_answers(rows.layout, 1)
    sums = torch.zeros((rows.n, 2), dtype=torch.float64, device=rows.layout.device)
    for leaves, block in blocks:
        for spans, target in pair_tiles(rows.layout, leaves, block, choose_tile_width(rows)):
            _sum_clipped_tile(read_spans(rows, spans), spans, rules, target, sums if audit else None)
    return answer, sums.cpu().numpy() if audit else np.empty(0)


def _sum_clipped_tile(tile: Tensor, spans: list[Span], rules: Lines, target: Tensor, sums: Tensor | None) -> None:
    own_rules = send_to_device(torch.from_numpy(rules[[span.leaf for span in spans]].T.copy()), tile.device)
    highest, weights = own_rules[0].to(tile.dtype), own_rules[1]
    lowest = -highest
    if len(spans) > 1:  # give each column the numbers of its span
        ends = send_to_device(torch.tensor([*accumulate(b - a for _, a, b in spans)]), tile.device)
        columns = torch.bucketize(torch.arange(tile.shape[1], device=tile.device), ends, right=True)
        lowest, highest, weights = (part.index_select(1, columns) for part in (lowest, highest, weights))
    tile.nan_to_num_(0, 0, 0)  # such rows have the weight 0
    if tile.dtype == torch.float64:
        clamp_to_float64(tile)
    terms = weights.expand_as(tile).contiguous().mul_(tile.clamp(lowest, highest))
    total = terms.sum(0)
    target.copy_(total)
    if sums is not None:
        sums[:, 0] += terms.mul_(tile).sum(1)
        sums[:, 1] += torch.linalg.vector_norm(tile - total, dim=1).square_()


def compute_squared_distances(rows: AnyRows, value: AnyRows) -> Tensor:
    """Return the squared distances of the rows to the row `value`, (n,) float64 on the CPU."""
    squares = torch.zeros(rows.n, dtype=torch.float64, device=rows.layout.device)
    for spans in _iter_tile_spans(rows):
        squares += read_float64([rows], spans).sub_(read_float64([value], spans)).square_().sum(1)
    return squares.cpu()


def compute_columns(
    rows: AnyRows, columns: Callable[[Tensor], Tensor], count: int, rule: RankMean | None
) -> tuple[list[Flat], Tensor]:
    """Return the same as `byzflow.engine.passes.interface.compute_columns`."""
    answers, blocks = allocate_answers(rows.layout, count)
    bad = torch.zeros(rows.n, dtype=torch.bool, device=rows.layout.device)
    for leaves, block in blocks:
        if rule is not None and (flags := cuda.rank_columns(rows, leaves, rule, block)) is not None:
            bad |= flags
            continue
        for spans, target in pair_tiles(rows.layout, leaves, block, choose_tile_width(rows)):
            tile = read_spans(rows, spans)
            bad |= find_nonfinite_rows(tile)
            target.copy_(apply_columns(columns, tile, count))
    return answers, bad


def materialize_rows(rows: AnyRows) -> list[Flat]:
    """Return the same as `byzflow.engine.passes.interface.materialize_rows`."""
    layout = rows.layout
    answers, blocks = allocate_answers(layout, rows.n)
    for leaves, block in blocks:
        if isinstance(rows, Mixed) and cuda.combine_rows(rows.parts, leaves, rows.lines, block):
            continue
        tiles = pair_tiles(layout, leaves, block, choose_tile_width(rows))
        if isinstance(rows, Mixed) and (parts := _get_float32_average_parts(rows, leaves)):
            weights = send_to_device(torch.from_numpy(rows.lines[0]).float(), layout.device)
            for spans, target in tiles:  # unlike a product of matrices, `mv` with `out` ignores TF32 and autocast
                torch.mv(read_rows(parts, spans, torch.float32).T, weights, out=target[0])
        else:
            for spans, target in tiles:
                target.copy_(read_spans(rows, spans))
    return answers


def _get_float32_average_parts(rows: Mixed, leaves: Sequence[int]) -> list[Rows]:
    """Return the parts of one average of a few float32 rows, which neither cancels nor overflows; else []."""
    parts, weights = [part for part in rows.parts if isinstance(part, Rows)], rows.lines
    if rows.n != 1 or not parts or len(parts) < len(rows.parts) or weights.size > MAX_FLOAT32_TERMS:
        return []
    dtypes = {rows.layout.leaves[leaves[0]].dtype, *(part.sources[0][leaves[0]].dtype for part in parts)}
    is_average = weights.min() >= MIN_FLOAT32_WEIGHT and weights.sum() <= 1 + 1e-9
    return parts if is_average and dtypes == {torch.float32} else []
