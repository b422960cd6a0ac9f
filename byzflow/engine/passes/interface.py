"""The two passes over the rows: one sums the Gram over tiles of coordinates, one combines or ranks them.

Both read each coordinate once, hold one tile at a time and never stack the rows. On the CPU compiled kernels run
them in place (`byzflow.engine.passes.with_c.kernels`). Without them, and for rules that are not made of ranks, torch does. Rows on
another device take `byzflow.engine.passes.with_torch.passes`, which only they import.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.host_copies import copy_rows_to_host, move_tensors, needs_host_copy
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import KINDS, RowTable, get_kernel_dtype, iter_row_tables, pack_addresses
from byzflow.engine.passes.with_torch.tiling import (
    add_inner_products,
    apply_columns,
    choose_tile_width,
    find_nonfinite_rows,
)
from byzflow.layout import CPU, Flat, create_on_cpu
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Mixed, Shifted, clamp_to_float64


@create_on_cpu
def compute_inner_products(rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    """Return the inner products of all points, (p, p) float64 on the CPU, and which rows hold NaN or Inf, (n,) bool.

    The points are the n rows, the extra vectors and the origin. Each tile is relative to its row of median norm. If
    that row is malicious, its norm is still that of an honest one.
    """
    n, device = rows.n, rows.layout.device
    if isinstance(rows, Shifted) and not vectors:
        inner, bad = compute_inner_products(rows.rows, [rows.origin])
        return inner[:-1, :-1], bad  # the differences between points are the same: only the origin moves
    if needs_host_copy(device):
        return compute_inner_products(copy_rows_to_host(rows), [copy_rows_to_host(vector) for vector in vectors])
    if device != CPU:
        from byzflow.engine.passes.with_torch import passes

        return passes.compute_inner_products(rows, vectors)
    if (lib := kernels.load_library()) is not None:
        return _compute_gram_compiled(lib, rows, vectors)
    vector_count = sum(vector.n for vector in vectors)
    inner = torch.zeros((n + vector_count + 1,) * 2, dtype=torch.float64)
    bad = torch.zeros(n, dtype=torch.bool)
    for span in rows.layout.spans(choose_tile_width(rows, vector_count)):
        bad |= add_inner_products(inner, rows.tile(span), [vector.tile(span) for vector in vectors])
    return (inner + inner.T) / 2, bad  # exactly symmetric, so that equal distances tie exactly


def compute_gram_diagonal(rows: AnyRows) -> tuple[Tensor, Tensor]:
    """Return the diagonal of `compute_inner_products`, relative to the origin and without extra vectors."""
    if needs_host_copy(rows.layout.device):
        rows = copy_rows_to_host(rows)
    squares = np.zeros(rows.n + 1)
    bad = np.zeros(rows.n, np.bool_)
    for part_squares, part_bad in _iter_squared_norms(rows):
        squares[:-1] += part_squares.numpy()
        bad |= part_bad.numpy()
    squares[:-1][bad] = 0
    return torch.from_numpy(np.diag(squares)), torch.from_numpy(bad)


def _iter_squared_norms(rows: AnyRows) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the squared norms in each part of the coordinates, and which rows hold NaN or Inf there."""
    if rows.layout.device != CPU:
        from byzflow.engine.passes.with_torch import passes

        yield passes.compute_squared_norms(rows)
    elif (lib := kernels.load_library()) is not None:
        for table in iter_row_tables([rows], rows.layout, kernels.get_sum_order()):
            yield kernels.compute_squared_norms(lib, table)
    else:
        for span in rows.layout.spans(choose_tile_width(rows)):
            tile = rows.tile(span)
            bad = find_nonfinite_rows(tile)
            yield clamp_to_float64(tile).square().sum(1), bad


@create_on_cpu
def reduce_columns(
    rows: AnyRows, columns: Callable[[Tensor], Tensor], count: int = 1, rule: RankMean | None = None
) -> tuple[list[Flat], Tensor]:
    """Run a coordinate-wise operator on each tile. Return `count` answers, and which rows hold NaN or Inf, (n,) bool.

    If there are such rows, the answers are wrong, and the caller runs it again without them. `rule` is the same
    operator as `columns`, as data for the compiled kernels.
    """
    answers, bad = compute_columns(rows, columns, count, rule)
    return answers, bad.cpu()


def compute_columns(
    rows: AnyRows, columns: Callable[[Tensor], Tensor], count: int = 1, rule: RankMean | None = None
) -> tuple[list[Flat], Tensor]:
    """Return the same as `reduce_columns`, but do not wait for a device: the flags may still be there."""
    if needs_host_copy(rows.layout.device):
        answers, bad = compute_columns(copy_rows_to_host(rows), columns, count, rule)
        return move_tensors(answers, rows.layout.device), bad
    if rows.layout.device != CPU:
        from byzflow.engine.passes.with_torch import passes

        return passes.compute_columns(rows, columns, count, rule)
    lib = kernels.load_library()
    if lib is not None and rule is not None and rows.n <= kernels.MAX_RANKED_ROWS:
        return _rank_compiled(lib, rows, rule)
    bad = torch.zeros(rows.n, dtype=torch.bool)
    answers = rows.layout.empty(count)
    for span in rows.layout.spans(choose_tile_width(rows)):
        tile = rows.tile(span)
        bad |= find_nonfinite_rows(tile)
        for answer, values in zip(answers, apply_columns(columns, tile, count), strict=True):
            answer[span.leaf][span.start : span.stop].copy_(values)
    return answers, bad


@create_on_cpu
def materialize_rows(rows: AnyRows) -> list[Flat]:
    """Return each row as an answer. For `Mixed` rows, this computes the combinations."""
    if needs_host_copy(rows.layout.device):
        return [move_tensors(answer, rows.layout.device) for answer in materialize_rows(copy_rows_to_host(rows))]
    if rows.layout.device != CPU:
        from byzflow.engine.passes.with_torch import passes

        return passes.materialize_rows(rows)
    lib = kernels.load_library()
    answers = rows.layout.empty(rows.n)
    if lib is not None and isinstance(rows, Mixed) and (_combine_compiled(lib, rows, answers) or rows.n == 1):
        return answers
    # also after a result that is not finite: in the kernel, 0 * inf is NaN; here it only affects rows with a weight
    for span in rows.layout.spans(choose_tile_width(rows)):
        for answer, values in zip(answers, rows.tile(span), strict=True):
            answer[span.leaf][span.start : span.stop].copy_(values)
    return answers


def _rank_compiled(lib: kernels.Library, rows: AnyRows, rule: RankMean) -> tuple[list[Flat], Tensor]:
    parts, weights = (rows.parts, rows.lines) if isinstance(rows, Mixed) else ([rows], None)
    if isinstance(rows, Shifted):
        parts = [rows.rows, rows.origin]
    answers, is_shifted = rows.layout.empty(1), isinstance(rows, Shifted)
    if not parts:
        answers = [[leaf.zero_() for leaf in answer] for answer in answers]
    bad = torch.zeros(rows.n, dtype=torch.bool)
    for table in iter_row_tables(parts, rows.layout, kernels.get_sum_order()):
        # in place: small tensors that stay would leave a hole in the heap for each tile
        bad |= fill_spans(
            answers, table, partial(kernels.rank_columns, lib, table, weights, rule, is_shifted=is_shifted)
        )
        del table  # before the next tile is made
    return answers, bad


def _combine_compiled(lib: kernels.Library, rows: Mixed, answers: list[Flat]) -> bool:
    """Write the combinations to `answers`, and return whether all of them are finite."""
    if not rows.parts:
        for answer in answers:
            for leaf in answer:
                leaf.zero_()
        return True
    finite = True
    for table in iter_row_tables(rows.parts, rows.layout, kernels.get_sum_order()):
        finite &= fill_spans(answers, table, partial(kernels.combine_rows, lib, table, rows.lines))
    return finite


def fill_spans[R](answers: list[Flat], table: RowTable, fill: Callable[[bytes, int], R]) -> R:
    """Call `fill` with the addresses and the kind of the table's spans in the answers.

    If the kernel cannot write their dtype, it fills copies.
    """
    targets = [(answer[leaf], start, stop) for leaf, start, stop in table.spans for answer in answers]
    dtype = targets[0][0].dtype if targets else table.dtype
    if get_kernel_dtype(dtype) == table.dtype:
        size = dtype.itemsize
        return fill(pack_addresses([target.data_ptr() + start * size for target, start, _ in targets]), KINDS[dtype])
    copies = [torch.empty(stop - start, dtype=table.dtype) for _, start, stop in targets]
    result = fill(pack_addresses([*map(Tensor.data_ptr, copies)]), KINDS[table.dtype])
    for (target, start, stop), values in zip(targets, copies, strict=True):
        target[start:stop].copy_(values)
    return result


def _compute_gram_compiled(lib: kernels.Library, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    tables = iter_row_tables([rows, *vectors], rows.layout, kernels.get_sum_order())
    total = kernels.sum_partial_results(kernels.compute_gram(lib, table, rows.n) for table in tables)
    points = rows.n + sum(vector.n for vector in vectors) + 1
    return total or (torch.zeros(points, points, dtype=torch.float64), torch.zeros(rows.n, dtype=torch.bool))
