"""The two passes of a weighted sum whose values are cut to the fences of their column.

The first pass sums the Gram and two powers of each row's values. The second one ranks a tile, cuts it and combines it.
On the CPU, clamping.h does that in place. With torch, and so on a GPU, the powers take one more reading of the rows.
"""

import ctypes
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.device_tiles import allocate_answers, group_leaves, group_spans, pair_tiles, read_spans
from byzflow.engine.passes.interface import compute_inner_products, fill_spans
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import RowTable, iter_row_tables
from byzflow.engine.passes.with_torch.tiling import choose_tile_width
from byzflow.gram import Floats, Gram
from byzflow.layout import CPU, Flat, create_on_cpu, send_to_device
from byzflow.ranks import RankMean, select_ranks
from byzflow.rows import AnyRows, Mixed, Rows, Shifted, clamp_to_float64

MAX_POWER_SUM = 1e300  # sums over shards must be finite


class ClampedSum(NamedTuple):
    """The sum of `weights[i] * clamp(scales[i] * row i)`.

    Take the values of a column of the scaled rows, without the f lowest and the f highest. Its fences lie `margin`
    times their range beyond them, and `slack` farther. A row with NaN or Inf must have the scale 0. For a stack of
    problems, the arrays have one more axis in front, and `slack` has a number for each problem.
    """

    scales: Floats
    weights: Floats
    f: int
    margin: float
    slack: float | Floats


class RowMeasures(NamedTuple):
    """The result of the first pass."""

    inner: Tensor
    """As `compute_inner_products` returns it, (n + 1, n + 1)."""
    powers: Tensor
    """The sums of each row's absolute values and of their fourth powers, (n, 2)."""
    bad: Tensor
    """Which rows hold NaN or Inf, (n,) bool. Their other measures have no meaning."""

    def take(self, indices: Sequence[int]) -> RowMeasures:
        """Return the measures of the rows at these rising indices."""
        n = len(self.bad)
        if len(indices) == n:
            return self
        points = [*indices, n]
        return RowMeasures(self.inner[points][:, points], self.powers[points[:-1]], self.bad[points[:-1]])


class ClampedResult(NamedTuple):
    """The sum. With an audit, also the weight that each row kept, and its distance to the sum: (n,) each."""

    answer: Flat
    weights: Tensor | None = None
    distances: Tensor | None = None


class Clamping(ctypes.Structure):
    """A `ClampedSum` as the kernel takes it."""

    _fields_ = (
        ("scales", ctypes.c_void_p),
        ("weights", ctypes.c_void_p),
        ("margin", ctypes.c_double),
        ("slack", ctypes.c_double),
    )


@create_on_cpu
def measure_rows(rows: AnyRows) -> RowMeasures:
    """Run the first pass. For a shard, the measures are those of the whole rows."""
    if lib := _choose_library(rows):
        inner, powers, bad = _measure_compiled(lib, rows)
    else:
        powers = _sum_powers(rows)  # first, so that the host waits for a device only once
        inner, bad = compute_inner_products(rows, [])
    limited = np.minimum(powers.numpy(force=True), MAX_POWER_SUM)
    limited[bad.numpy()] = 0
    return RowMeasures(*rows.layout.everywhere(inner, torch.from_numpy(limited), bad))


@create_on_cpu
def sum_clamped_rows(
    rows: AnyRows, weigh_rows: Callable[[Gram, Floats], ClampedSum], measures: RowMeasures, audit: bool
) -> ClampedResult:
    """Choose the weights and the fences by `weigh_rows`, and run the second pass."""
    gram = Gram(measures.inner, rows.n, infinite=measures.bad if bool(measures.bad.any()) else None)
    rule = weigh_rows(gram, measures.powers.numpy())
    if lib := _choose_library(rows):
        answer, sums = _sum_compiled(lib, rows, rule, audit)
    else:
        answer, sums = _sum_tiles(rows, rule, audit)
    if not audit:
        return ClampedResult(answer)
    (sums,) = rows.layout.everywhere(sums.cpu().masked_fill(measures.bad[:, None], 0))
    weights = compute_kept_weights(rule, gram, sums[:, 0])
    return ClampedResult(answer, weights, sums[:, 1].sqrt().masked_fill(measures.bad, torch.inf))


def compute_kept_weights(rule: ClampedSum, gram: Gram, products: Tensor) -> Tensor:
    """Return each row's weight times its scale, times the share of the row that the fences left, (..., n).

    `products` are those of each scaled row with its cut form.
    """
    scales = torch.from_numpy(rule.scales)
    scaled_squares = gram.squared_norms * scales * scales
    shares = torch.where(scaled_squares > 0, products / scaled_squares, 1.0).clamp(0, 1)
    return torch.from_numpy(rule.weights) * scales * shares


def unmix_selected_rows(rows: AnyRows) -> AnyRows:
    """Return combinations that only select rows as these rows themselves, which the kernels read in place."""
    if not isinstance(rows, Mixed) or not rows.parts or not all(isinstance(part, Rows) for part in rows.parts):
        return rows
    stored = Rows(tuple(source for part in rows.parts for source in part.sources), rows.layout)  # type: ignore[union-attr]
    indices = rows.lines.argmax(1)
    selection = np.eye(stored.n)[indices]
    if np.array_equal(rows.lines, selection):
        return stored.take(indices.tolist())
    selection[:, -1] -= 1
    if np.array_equal(rows.lines, selection):
        return Shifted(stored.take(indices.tolist()), stored.take([stored.n - 1]))
    return rows


def _choose_library(rows: AnyRows) -> kernels.Library | None:
    if rows.layout.device != CPU or rows.n > kernels.MAX_RANKED_ROWS:
        return None
    return kernels.load_library()


def iter_shifted_tables(rows: AnyRows) -> Iterator[RowTable]:
    """Yield the tables of the rows. That of shifted rows ends with their origin."""
    parts = [rows.rows, rows.origin] if isinstance(rows, Shifted) else [rows]
    return iter_row_tables(parts, rows.layout, kernels.get_sum_order())


def _measure_compiled(lib: kernels.Library, rows: AnyRows) -> list[Tensor]:
    """Return the inner products, the powers, and which rows hold NaN or Inf."""
    n = rows.n

    def measure_part(table: RowTable, start: int, stop: int) -> tuple[Floats, Floats, np.ndarray]:
        count = len(table.kinds)
        inner, powers, bad = np.empty((count + 1, count + 1)), np.zeros((n, 2)), np.zeros(n, np.bool_)
        results = inner.ctypes.data, bad.ctypes.data, powers.ctypes.data
        measure = lib.measure[table.dtype]
        kernels.check_status(measure(table.addresses, table.lengths, table.kinds, count, start, stop, n, *results))
        return inner[: n + 1, : n + 1], powers, bad  # the origin of shifted rows takes the place of zero

    totals = np.zeros((n + 1, n + 1)), np.zeros((n, 2)), np.zeros(n, np.bool_)
    for table in iter_shifted_tables(rows):
        for part in kernels.run_gram_parts(partial(measure_part, table), table):
            for total, sums in zip(totals, part, strict=True):
                total += sums
    return [*map(torch.from_numpy, totals)]


def _sum_powers(rows: AnyRows) -> Tensor:
    """Return the powers of `RowMeasures`, on the rows' device."""
    sums = torch.zeros((rows.n, 2), dtype=torch.float64, device=rows.layout.device)
    for leaves in group_leaves(rows.layout).values():
        for spans in group_spans(rows.layout, leaves, choose_tile_width(rows)):
            tile = clamp_to_float64(read_spans(rows, spans)).abs_()
            sums[:, 0] += tile.sum(1)
            sums[:, 1] += tile.square_().square_().sum(1)
    return sums


def _sum_compiled(lib: kernels.Library, rows: AnyRows, rule: ClampedSum, audit: bool) -> tuple[Flat, Tensor]:
    """Return the sum, and (n, 2): each scaled row's product with its cut form, and the row's squared distance."""
    n, answers, sums = rows.n, rows.layout.empty(1), np.zeros((rows.n, 2))
    program, _network = kernels.compile_rule(RankMean(rule.f, n - rule.f), n, True)
    factors = np.array([rule.scales, rule.weights], np.float64)
    clamping = Clamping(factors[0].ctypes.data, factors[1].ctypes.data, rule.margin, float(rule.slack))

    def sum_table(table: RowTable, out: bytes, out_kind: int) -> Floats:
        source = table.addresses, table.lengths, table.kinds, len(table.kinds)
        work = n, ctypes.byref(program), ctypes.byref(clamping), out, out_kind

        def sum_part(start: int, stop: int) -> Floats:
            part_sums = np.zeros((n, 2))
            address = part_sums.ctypes.data if audit else None
            kernels.check_status(lib.clamp[table.dtype](*source, start, stop, *work, address))
            return part_sums

        fixed_parts = kernels.MAX_SUM_PARTS if audit else 0  # so that the sums have the same bits with any threads
        table_sums: Floats = np.add.reduce(kernels.run_in_parts(sum_part, table.d, kernels.TILE_WIDTH, n, fixed_parts))
        return table_sums

    for table in iter_shifted_tables(rows):
        sums += fill_spans(answers, table, partial(sum_table, table))
    return answers[0], torch.from_numpy(sums)


def _sum_tiles(rows: AnyRows, rule: ClampedSum, audit: bool) -> tuple[Flat, Tensor]:
    """Return the same as `_sum_compiled`, with torch. The sums of the audit stay on the rows' device."""
    layout = rows.layout
    scales, weights = send_to_device(torch.from_numpy(np.array([rule.scales, rule.weights])), layout.device)
    is_unused = (scales == 0)[:, None]
    answers, blocks = allocate_answers(layout, 1)
    sums = torch.zeros((rows.n, 2), dtype=torch.float64, device=layout.device)
    for leaves, block in blocks:
        for spans, target in pair_tiles(layout, leaves, block, choose_tile_width(rows)):
            tile = clamp_to_float64(read_spans(rows, spans))
            scaled = (tile * scales[:, None]).masked_fill_(is_unused, 0)
            middle = select_ranks(scaled, rule.f, rows.n - rule.f)
            room = rule.margin * (middle[-1] - middle[0]) + float(rule.slack)
            cut = scaled.clamp(middle[0] - room, middle[-1] + room)
            result = weights @ cut
            target.copy_(result)
            if audit:
                sums[:, 0] += cut.mul_(scaled).sum(1)
                sums[:, 1] += tile.sub_(result).square_().sum(1)
    return answers[0], sums
