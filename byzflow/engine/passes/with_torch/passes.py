"""The passes with operations of torch. They define the interface, and run wherever no kernel fits.

No pass waits for a device before its end, and then it fetches all that the host needs in one copy. Ledgers hold the
order of the sums on the CPU, so the passes by array take other steps there.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.engine.passes.with_torch import tiling
from byzflow.engine.passes.with_torch.tiling import Columns, choose_tile_width, iter_tiles, read_spans, read_tile
from byzflow.layout import CPU, Flat, Span, send_to_device
from byzflow.ranks import RankMean, select_ranks
from byzflow.rows import TILE_ELEMENTS, AnyRows, Lines, Mixed, Rows, Shifted, clamp_to_float64

MIN_RELATIVE_SPREAD = 1e-3  # squared distances over squared norms: above it, a reference saves at most 3 of 16 digits
# The error of an average grows with its terms.
MAX_FLOAT32_TERMS = 64
MIN_FLOAT32_WEIGHT = 1e-30  # well above the numbers that float32 holds with fewer digits
MAX_PIECE = 1 << 15  # one block of threads reduces each piece
Indices = NDArray[np.int64]
Mask = NDArray[np.bool_]


class Passes:
    """The passes over n rows. A subclass replaces those for which it has a kernel."""

    def __init__(self, rows: AnyRows) -> None:
        self.rows = rows

    def compute_inner_products(self, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
        """Return the same as the function of this name in `interface.py`."""
        if isinstance(self.rows, Shifted) and not vectors:
            inner, bad = self._sum_inner_products(self.rows.rows, [self.rows.origin])
            return inner[:-1, :-1], bad  # the differences between points are the same: only the origin moves
        return self._sum_inner_products(self.rows, vectors)

    def _sum_inner_products(self, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
        may_use_origin = rows.layout.device != CPU and rows.dtype != torch.float64
        if may_use_origin and all(isinstance(part, Rows) for part in (rows, *vectors)):
            inner, bad = _measure_from(None, rows, vectors)
            reference = _choose_reference(inner, bad)
            if reference is not None:
                inner, bad = _measure_from(reference, rows, vectors)
            return torch.from_numpy(inner), torch.from_numpy(bad)
        vector_count = sum(vector.n for vector in vectors)
        points = rows.n + vector_count + 1
        sums = torch.zeros((points + 1, points), dtype=torch.float64, device=rows.layout.device)
        for spans in iter_tiles(rows, vector_count):
            extra = [read_tile(vector, spans) for vector in vectors]
            sums[-1, : rows.n].add_(_add_inner_products(sums[:-1], read_tile(rows, spans), extra))
        return fetch_inner_products(sums, rows.n)

    def compute_squared_norms(self) -> tuple[Lines, Mask]:
        """Return the squared norms of the rows, and which of them hold NaN or Inf: (n,) each."""
        rows = self.rows
        sums = torch.zeros((2, rows.n), dtype=torch.float64, device=rows.layout.device)
        for spans in iter_tiles(rows):
            if rows.dtype == torch.float64:
                tile = read_tile(rows, spans)
                sums[1].add_(tiling.find_nonfinite_rows(tile))
                tile = clamp_to_float64(tile)
            else:
                tile = read_tile(rows, spans, in_float64=True)
            sums[0].add_(tile.square_().sum(1) if tile.is_cpu else torch.linalg.vector_norm(tile, dim=1).square_())
        squares, flags = sums.cpu().numpy()
        return squares, (flags > 0) | ~np.isfinite(squares)

    def compute_squared_distances(self, value: AnyRows) -> Tensor:
        """Return the squared distances of the rows to the row `value`, (n,) float64 on the CPU."""
        squares = torch.zeros(self.rows.n, dtype=torch.float64, device=self.rows.layout.device)
        for spans in iter_tiles(self.rows):
            tile = read_tile(self.rows, spans, in_float64=True)
            squares += tile.sub_(read_tile(value, spans, in_float64=True)).square_().sum(1)
        return squares.cpu()

    def compute_columns(self, columns: Columns, count: int, rule: RankMean | None) -> tuple[list[Flat], Tensor]:
        """Return the same as the function of this name in `interface.py`."""
        bad = torch.zeros(self.rows.n, dtype=torch.bool, device=self.rows.layout.device)

        def compute_tile(spans: list[Span]) -> Tensor:
            tile = read_tile(self.rows, spans)
            bad.logical_or_(tiling.find_nonfinite_rows(tile))
            return tiling.apply_columns(columns, tile, count)

        return self._fill_answers(count, compute_tile, partial(self._rank_block, rule, bad)), bad

    def materialize_rows(self) -> list[Flat]:
        """Return the same as the function of this name in `interface.py`."""
        return self._fill_answers(self.rows.n, partial(read_tile, self.rows), self._combine_block)

    def _fill_answers(
        self, count: int, compute_tile: Callable[[list[Span]], Tensor], fill_block: Callable[[list[int], Tensor], bool]
    ) -> list[Flat]:
        """Return answers that are computed by tile. On a GPU, `fill_block` may do all leaves of a dtype instead."""
        layout, width = self.rows.layout, choose_tile_width(self.rows)
        if layout.device == CPU:
            answers = layout.empty(count)
            for span in layout.spans(width):
                for answer, values in zip(answers, compute_tile([span]), strict=True):
                    answer[span.leaf][span.start : span.stop].copy_(values)
            return answers
        answers, blocks = tiling.allocate_answers(layout, count)
        for leaves, block in blocks:
            if not fill_block(leaves, block):
                for spans, target in tiling.pair_tiles(layout, leaves, block, width):
                    target.copy_(compute_tile(spans))
        return answers

    def _rank_block(self, rule: RankMean | None, bad: Tensor, leaves: list[int], block: Tensor) -> bool:
        return False

    def _combine_block(self, leaves: list[int], block: Tensor) -> bool:
        rows = self.rows
        if not isinstance(rows, Mixed) or not (parts := _get_float32_average_parts(rows, leaves)):
            return False
        weights = send_to_device(torch.from_numpy(rows.lines[0]).float(), block.device)
        for spans, target in tiling.pair_tiles(rows.layout, leaves, block, choose_tile_width(rows)):
            # unlike a product of matrices, `mv` with `out` ignores TF32 and autocast
            torch.mv(tiling.read_rows(parts, spans, torch.float32).T, weights, out=target[0])
        return True

    def measure_powers(self) -> tuple[Tensor, Lines, Tensor]:
        """Return the inner products, each row's sums of `|x|` and of x^4, (n, 2), and which rows hold NaN or Inf."""
        sums = torch.zeros((self.rows.n, 2), dtype=torch.float64, device=self.rows.layout.device)
        for spans in tiling.iter_joined_tiles(self.rows):  # first, so that the host waits for a device only once
            tile = clamp_to_float64(read_spans(self.rows, spans)).abs_()
            sums[:, 0] += tile.sum(1)
            sums[:, 1] += tile.square_().square_().sum(1)
        inner, bad = self.compute_inner_products([])
        return inner, sums.numpy(force=True), bad

    def sum_clamped(self, factors: Lines, f: int, margin: float, slack: float, audit: bool) -> tuple[Flat, Tensor]:
        """Return a `ClampedSum` whose scales and weights are `factors`, (2, n).

        An audit adds (n, 2): each scaled row's product with its cut form, and the row's squared distance to the sum.
        """
        rows, layout = self.rows, self.rows.layout
        scales, weights = send_to_device(torch.from_numpy(factors), layout.device)
        is_unused = (scales == 0)[:, None]
        (answer,), blocks = tiling.allocate_answers(layout, 1)
        sums = torch.zeros((rows.n, 2), dtype=torch.float64, device=layout.device)
        for leaves, block in blocks:
            for spans, target in tiling.pair_tiles(layout, leaves, block, choose_tile_width(rows)):
                tile = clamp_to_float64(read_spans(rows, spans))
                scaled = (tile * scales[:, None]).masked_fill_(is_unused, 0)
                middle = select_ranks(scaled, f, rows.n - f)
                room = margin * (middle[-1] - middle[0]) + slack
                cut = scaled.clamp(middle[0] - room, middle[-1] + room)
                result = weights @ cut
                target.copy_(result)
                if audit:
                    sums[:, 0] += cut.mul_(scaled).sum(1)
                    sums[:, 1] += tile.sub_(result).square_().sum(1)
        return answer, sums

    def measure_arrays(self) -> Lines:
        """Return the L1, squared L2 and maximum norm of each leaf of each row, (leaves, n, 3)."""
        sums = np.zeros((len(self.rows.layout.leaves), self.rows.n, 3))
        if self.rows.layout.device == CPU:
            _measure_blocks(self.rows, torch.from_numpy(sums))
            return sums
        parts, owners = [], []  # the norms of pieces, and the leaf of each piece
        for spans in iter_tiles(self.rows):
            pieces = [(k, min(MAX_PIECE, b - at)) for k, a, b in spans for at in range(a, b, MAX_PIECE)]
            parts.append(_measure_pieces(read_spans(self.rows, spans), [length for _, length in pieces]))
            owners += [k for k, _ in pieces]
        if parts:
            norms = torch.cat(parts).cpu().numpy()
            firsts = np.flatnonzero(np.diff(owners, prepend=-1))
            measured_leaves = np.take(owners, firsts)
            sums[measured_leaves] = np.add.reduceat(norms, firsts)
            with np.errstate(invalid="ignore"):  # for a row with NaN
                sums[measured_leaves, :, 2] = np.maximum.reduceat(norms[..., 2], firsts)
        return sums

    def sum_clipped(self, rules: Lines, is_finite: Mask, audit: bool) -> tuple[Flat, Lines]:
        """Return the sum of weight * clip(row, limit), with the limit and the weight of each leaf and row in `rules`.

        An audit adds (n, 2): each row's product with its term of the sum, and its squared distance to the sum.
        """
        layout = self.rows.layout
        sums = torch.zeros((self.rows.n, 2), dtype=torch.float64, device=layout.device) if audit else None
        if layout.device == CPU:
            answer = _sum_clipped_blocks(self.rows, rules, is_finite, sums)
        else:
            (answer,), blocks = tiling.allocate_answers(layout, 1)
            for leaves, block in blocks:
                for spans, target in tiling.pair_tiles(layout, leaves, block, choose_tile_width(self.rows)):
                    _sum_clipped_tile(read_spans(self.rows, spans), spans, rules, target, sums)
        return answer, np.empty(0) if sums is None else sums.cpu().numpy()

    def add_clipped(self, sums: Sequence[NDArray[np.float32]], offsets: Indices, rules: Lines) -> None:
        """Add each row's term of that sum to a sum of its own, in which each leaf begins at its offset."""
        for span in self.rows.layout.spans(TILE_ELEMENTS):
            start = offsets[span.leaf] + span.start
            for row in np.flatnonzero(rules[span.leaf, :, 1]).tolist():  # a weight of 0 touches nothing
                limit, factor = rules[span.leaf, row]
                update = self.rows.take([row]).tile(span)[0].cpu().double().numpy()
                sums[row][start : start + len(update)] += factor * update.clip(-limit, limit)

    def pick_values(self, leaves: Indices, positions: Indices) -> Lines:
        """Return k coordinates of each row, (n, k). Each is given by a leaf's index and a position in it."""
        starts = np.cumsum([0, *(leaf.numel for leaf in self.rows.layout.leaves)], dtype=np.int64)
        return self.rows.pick(torch.from_numpy(starts[leaves] + positions)).cpu().double().numpy()

    def can_write_candidate(self) -> bool:
        return False

    def write_candidate(self, rules: Lines, factor: float, *operands: Sequence[int] | None) -> None:
        """Write a clipped sum, or `factor * (minuend - sum)`, plus a model. `operands` address minuend, model, out."""
        raise NotImplementedError


def fetch_inner_products(sums: Tensor, n: int) -> tuple[Tensor, Tensor]:
    """Return inner products and flags from (p + 1, p). Its last line is above 0 for rows with NaN or Inf."""
    sums = sums.cpu()
    products = sums[:-1]
    return (products + products.T) / 2, sums[-1, :n] > 0  # exactly symmetric, so that equal distances tie exactly


def _add_inner_products(inner: Tensor, tile: Tensor, vectors: Sequence[Tensor]) -> Tensor:
    """Add the inner products of rows, vectors and the origin to `inner`. Return which rows hold NaN or Inf."""
    bad = tiling.find_nonfinite_rows(tile)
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


def _measure_from(reference: int | None, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Lines, Mask]:
    """Return the inner products relative to a finite row, or else to the origin, which moves fewer bytes.

    Squares of float32 cannot overflow in float64, so only a row with NaN or Inf has no finite square.
    """
    count = rows.n + sum(vector.n for vector in vectors)
    sums = torch.zeros((count, count), dtype=torch.float64, device=rows.layout.device)
    for spans in iter_tiles(rows, count - rows.n):
        points = tiling.read_float64([rows, *vectors], spans)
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


def _choose_reference(inner: Lines, bad: Mask) -> int | None:
    """Return the row that is nearest to most rows; None if the origin is near enough for exact distances."""
    finite = np.flatnonzero(~bad)
    if len(finite) < 2:
        return None
    squares = inner.diagonal()[finite]
    distances = squares[:, None] + squares - 2 * inner[np.ix_(finite, finite)]
    radii = np.partition(distances, len(finite) // 2)[:, len(finite) // 2]
    nearest = radii.argmin()
    return int(finite[nearest]) if radii[nearest] < MIN_RELATIVE_SPREAD * squares[nearest] else None


def _get_float32_average_parts(rows: Mixed, leaves: Sequence[int]) -> list[Rows]:
    """Return the parts of one average of a few float32 rows, which neither cancels nor overflows; else []."""
    parts, weights = [part for part in rows.parts if isinstance(part, Rows)], rows.lines
    if rows.n != 1 or not parts or len(parts) < len(rows.parts) or weights.size > MAX_FLOAT32_TERMS:
        return []
    dtypes = {rows.layout.leaves[leaves[0]].dtype, *(part.sources[0][leaves[0]].dtype for part in parts)}
    is_average = weights.min() >= MIN_FLOAT32_WEIGHT and weights.sum() <= 1 + 1e-9
    return parts if is_average and dtypes == {torch.float32} else []


def _measure_pieces(tile: Tensor, lengths: list[int]) -> Tensor:
    """Return the three norms of consecutive pieces of a tile, (pieces, n, 3). It overwrites the tile."""
    offsets = send_to_device(torch.from_numpy(np.cumsum([0, *lengths * len(tile)])), tile.device)
    values = tile.abs_().view(-1)
    peaks = torch.segment_reduce(values, "max", offsets=offsets, unsafe=True).double()
    values = clamp_to_float64(values)
    l1 = torch.segment_reduce(values, "sum", offsets=offsets, unsafe=True)
    squares = torch.segment_reduce(values.square_(), "sum", offsets=offsets, unsafe=True)
    return torch.stack([l1, squares, peaks], 1).view(len(tile), -1, 3).transpose(0, 1)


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


def _iter_blocks(rows: AnyRows) -> Iterator[tuple[Span, list[slice]]]:
    """Yield spans, each with the groups of rows to read together. Each piece of a row costs microseconds."""
    is_stored = isinstance(rows, Rows | Shifted)
    for span in rows.layout.spans(TILE_ELEMENTS if is_stored else choose_tile_width(rows)):
        height = TILE_ELEMENTS // (span.stop - span.start) if is_stored else rows.n
        yield span, [slice(first, first + height) for first in range(0, rows.n, height)]


def _read_block(rows: AnyRows, span: Span, group: slice) -> Tensor:
    return rows.take(range(rows.n)[group]).tile(span)


def _measure_blocks(rows: AnyRows, sums: Tensor) -> None:
    for span, groups in _iter_blocks(rows):
        for group in groups:
            l1, squares, peaks = sums[span.leaf, group].unbind(1)
            tile = _read_block(rows, span, group).abs_()
            peaks.copy_(torch.maximum(peaks, tile.amax(1).double()))
            tile = clamp_to_float64(tile)
            l1 += tile.sum(1)
            squares += tile.square_().sum(1)


def _sum_clipped_blocks(rows: AnyRows, rules: Lines, is_finite: Mask, sums: Tensor | None) -> Flat:
    table = torch.from_numpy(rules)
    (answer,) = rows.layout.empty(1)
    for span, groups in _iter_blocks(rows):
        total = table.new_zeros(span.stop - span.start)
        for group in groups:
            if not rules[span.leaf, group, 1].any():
                continue
            limits, weights = table[span.leaf, group].unbind(1)
            tile = clamp_to_float64(_read_block(rows, span, group))
            if not is_finite[group].all():
                tile.nan_to_num_(0, 0, 0)
            clipped = tile.clamp(-limits[:, None], limits[:, None])
            total += weights @ clipped
            if sums is not None:
                sums[group, 0] += weights * clipped.mul_(tile).sum(1)
        answer[span.leaf][span.start : span.stop] = total
        if sums is not None:
            for group in groups:
                sums[group, 1] += clamp_to_float64(_read_block(rows, span, group)).sub_(total).square_().sum(1)
    return answer
