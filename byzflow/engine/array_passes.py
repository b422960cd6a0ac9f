"""The passes of a sum in which each array of each row is clipped at its own scale. Their time is linear in the rows.

The first pass measures three norms of each array, and the second one clips and sums. On the CPU, array_passes.h does
both in place.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.engine.clamping import ClampedResult, iter_shifted_tables
from byzflow.engine.passes.interface import fill_spans
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import KINDS, RowTable, get_kernel_dtype, pack_addresses
from byzflow.engine.passes.with_torch.tiling import choose_tile_width
from byzflow.errors import ContractError
from byzflow.gram import Floats
from byzflow.layout import CPU, Flat, Span
from byzflow.rows import MAX_MAGNITUDE, TILE_ELEMENTS, AnyRows, Rows, Shifted, clamp_to_float64

Indices = NDArray[np.int64]
TINY = 1e-300
MAX_FROZEN_SCALE = 0.1
# Weight decay alone stays below this share of the usual change.
MAX_IDLE_RATIO = 0.02


class ArrayNorms(NamedTuple):
    """The L1, L2 and maximum norm of each array of each row, (..., arrays, n) each."""

    l1: Floats
    l2: Floats
    peaks: Floats

    @classmethod
    def from_sums(cls, sums: Floats) -> ArrayNorms:
        """Return the norms from the result of the kernel, (..., arrays, n, 3)."""
        return cls(sums[..., 0], np.sqrt(sums[..., 1]), np.minimum(sums[..., 2], MAX_MAGNITUDE))

    @property
    def row_squares(self) -> Floats:
        """The squared L2 norm of each whole row, (..., n)."""
        squares: Floats = np.square(self.l2).sum(-2)
        return squares


class ClippedSum(NamedTuple):
    """In array a, the sum of `weights[i] * clip(scales[a, i] * row i, -limits[a, i], limits[a, i])`.

    `scales` and `limits` are broadcast to (arrays, n), so 1 and `np.inf` clip nothing. `weights` is (n,). For a stack
    of problems, each has one more axis in front.
    """

    scales: Any
    limits: Any
    weights: Floats


def check_sum(rule: ClippedSum, shape: tuple[int, ...], source: str) -> ClippedSum:
    """Return a sum whose scales have this shape, (..., arrays, n). Raises ContractError: kernels check no bounds."""
    try:
        scales, limits, weights = (np.asarray(part, np.float64) for part in rule)
        if scales.shape != shape:
            scales = np.broadcast_to(scales, shape)
        fits = np.broadcast_shapes(limits.shape, shape) == shape and weights.shape == (*shape[:-2], shape[-1])
    except TypeError, ValueError:
        fits = False
    if not fits:
        shapes = f"scales and limits of shape (arrays, n) = {shape}, and {shape[-1]} weights"
        raise ContractError(f"{source} a ClippedSum with {shapes}")
    if not np.isfinite(scales.sum() + weights.sum()) or not (limits >= 0).all():
        raise ContractError(f"{source} a ClippedSum with finite scales and weights, and limits >= 0: check for 0 / 0")
    return ClippedSum(scales, limits, weights)


def pack_sum(rule: ClippedSum) -> Floats:
    """Return the limit of each unscaled array, and its factor after the clipping: (..., arrays, n, 2)."""
    table = np.empty((*rule.scales.shape, 2))
    with np.errstate(over="ignore"):
        table[..., 0] = rule.limits / np.maximum(np.abs(rule.scales), TINY)
    table[..., 1] = rule.scales * rule.weights[..., None, :]
    return table


Addresses = Sequence[int]


class ModelLoss(ABC):
    """A `server_loss` that adds the update to a model. A kernel can then write that sum, without forming the update."""

    can_write = True
    """False while it must be called with the update."""

    @abstractmethod
    def evaluate_written(self, names: Sequence[str], write: Callable[[Addresses, Addresses], None]) -> Any:
        """Return the loss of the model that `write(model, out)` stores in `out`.

        Both are the addresses of contiguous arrays with these names, and with the sizes and dtypes of the updates.
        """


class ArrayPasses:
    """The n updates of a round as named arrays, with their norms.

    Attributes
    ----------
    n : the number of updates.
    names, shapes, sizes : the name, the shape and the number of coordinates of each array.
    norms : the `ArrayNorms`.
    is_finite : whether each update is free of NaN and Inf, (n,). The others arrive only with `nonfinite="keep"`, have
        the norm 0, and are left out of sums.
    """

    _picked: tuple[object, Floats] | None = None  # the last places of `pick_values`, and their values

    def __init__(self, rows: AnyRows) -> None:
        self._rows = rows
        self.n = rows.n
        self.sizes = np.array([leaf.numel for leaf in rows.layout.leaves], np.int64)
        self._library = kernels.load_library() if rows.layout.device == CPU else None
        self._tables = _list_tables_in_place(rows) if self._library else None
        if rows.layout.device != CPU:
            from byzflow.engine.passes.with_torch import passes

            sums = passes.measure_arrays(rows)
        else:
            sums = self._measure_compiled(self._library) if self._library else self._measure_tiles()
        self.is_finite: NDArray[np.bool_] = np.isfinite(sums[..., 2].max(0))
        sums[:, ~self.is_finite] = 0
        self.norms = ArrayNorms.from_sums(sums)

    @property
    def names(self) -> list[str]:
        return [str(index if leaf.name is None else leaf.name) for index, leaf in enumerate(self._rows.layout.leaves)]

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        return [tuple(leaf.shape) for leaf in self._rows.layout.leaves]

    def mark_removed_changes(self, scales: Floats) -> NDArray[np.bool_]:
        """Return the real changes that these scales clip to nearly 0, in arrays that most rows hardly change."""
        is_removed = scales < MAX_FROZEN_SCALE
        if not is_removed.any():
            return is_removed
        usual_norms = np.sort(self.norms.l2)[:, self.n // 2]
        usual_change = np.sqrt(np.square(usual_norms).sum() / max(int(self.sizes[usual_norms > 0].sum()), 1))
        idle_norms = MAX_IDLE_RATIO * usual_change * np.sqrt(self.sizes)
        is_removed &= (usual_norms <= idle_norms)[:, None] & (self.norms.l2 > idle_norms[:, None])
        return is_removed

    def pick_values(self, arrays: Indices, positions: Indices) -> Floats:
        """Return k coordinates of each update, (n, k). Each is given by an array's index and a flat position in it."""
        arrays, positions = np.broadcast_arrays(np.asarray(arrays, np.int64), np.asarray(positions, np.int64))
        places = arrays.shape, arrays.tobytes(), positions.tobytes()
        picked = self._picked
        if picked is None or picked[0] != places:  # each value is a cache miss, and steps share a sample
            picked = self._picked = places, self._read_values(arrays, positions)
        return picked[1].copy()

    def _read_values(self, arrays: Indices, positions: Indices) -> Floats:
        is_array = arrays.ndim == 1 and ((arrays >= 0) & (arrays < len(self.sizes))).all()
        if not is_array or not ((positions >= 0) & (positions < self.sizes[arrays])).all():
            raise ContractError("pick_values needs k indices of arrays, and k positions from 0 to below their sizes")
        if self._library and self._tables:
            values = np.empty((self.n, len(arrays)))
            for table in self._tables:
                self._pick_from_table(self._library, table, arrays, positions, values)
        else:
            starts = np.cumsum(self.sizes) - self.sizes
            values = self._rows.pick(torch.from_numpy(starts[arrays] + positions)).cpu().double().numpy()
        values[~self.is_finite] = 0
        return values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)

    def compute_sum(self, rule: ClippedSum) -> Flat:
        """Return a possible result, as one flat tensor for each array. It reads only the updates with a weight."""
        return sum_rows(self, check_sum(rule, self.norms.l2.shape, "compute_sum needs")).answer

    def restore(self, arrays: Flat) -> Any:
        """Return flat tensors in the form of one update, as `server_loss` takes them."""
        return self._rows.layout.restore(arrays)

    def _can_write_model(self, loss: object) -> bool:
        return isinstance(loss, ModelLoss) and loss.can_write and self._has_candidate_kernel

    def _evaluate_sum(self, loss: Any, rule: ClippedSum, minuend: Flat | None = None, factor: float = 1.0) -> Any:
        """Return the result of `loss` for a sum, or for `factor * (minuend - sum)`. `minuend` is from `compute_sum`."""
        write = partial(self._write_candidate, rule, minuend, factor)
        if self._can_write_model(loss):
            return loss.evaluate_written(self.names, write)
        if minuend is None:
            update = self.compute_sum(rule)
        elif self._has_candidate_kernel:
            (update,) = self._rows.layout.empty(1)
            write(None, [array.data_ptr() for array in update])
        else:
            update = self.compute_sum(rule)
            for array, minuend_array in zip(update, minuend, strict=True):
                torch.sub(minuend_array, array, out=array).mul_(factor)
        return loss(self.restore(update))

    @cached_property
    def _has_candidate_kernel(self) -> bool:
        if not (self._library and self._tables):
            return False
        leaves = self._rows.layout.leaves
        return all(get_kernel_dtype(leaves[table.spans[0].leaf].dtype) == table.dtype for table in self._tables)

    def _write_candidate(
        self, rule: ClippedSum, minuend: Flat | None, factor: float, model: Addresses | None, out: Addresses
    ) -> None:
        assert self._library is not None
        kernel = self._library.candidate
        rule = check_sum(rule, self.norms.l2.shape, "a candidate needs")
        packed = pack_sum(ClippedSum(rule.scales, rule.limits, rule.weights * self.is_finite))
        minuend_addresses = None if minuend is None else [array.data_ptr() for array in minuend]

        def write_part(table: RowTable, start: int, stop: int) -> None:
            arrays = [span.leaf for span in table.spans]
            table_rule = packed.take(arrays, 0)
            source = table.addresses, table.lengths, table.kinds, len(table.kinds)
            operands = [_select_addresses(addresses, arrays) for addresses in (minuend_addresses, model, out)]
            kind = KINDS[self._rows.layout.leaves[arrays[0]].dtype]
            kernel[table.dtype](*source, start, stop, self.n, table_rule.ctypes.data, factor, *operands, kind)

        for table in self._iter_tables():
            kernels.run_in_parts(partial(write_part, table), table.d, kernels.TILE_WIDTH, self.n)

    def _iter_tables(self) -> Iterable[RowTable]:
        return self._tables or iter_shifted_tables(self._rows)

    def _measure_compiled(self, library: kernels.Library) -> Floats:
        n = self.n

        def measure_part(table: RowTable, start: int, stop: int) -> Floats:
            part = np.zeros((len(table.spans), n, 3))
            source = table.addresses, table.lengths, table.kinds, len(table.kinds)
            library.array_norms[table.dtype](*source, start, stop, n, part.ctypes.data)
            return part

        sums = np.zeros((len(self.sizes), n, 3))
        for table in self._iter_tables():
            arrays = [span.leaf for span in table.spans]
            measure = partial(measure_part, table)
            for part in kernels.run_in_parts(measure, table.d, kernels.TILE_WIDTH, n, kernels.MAX_SUM_PARTS):
                sums[arrays, :, :2] += part[..., :2]
                sums[arrays, :, 2] = np.maximum(sums[arrays, :, 2], part[..., 2])
        return sums

    def _pick_from_table(
        self, library: kernels.Library, table: RowTable, arrays: Indices, positions: Indices, out: Floats
    ) -> None:
        lines = np.full(len(self.sizes), -1, np.int64)
        lines[[span.leaf for span in table.spans]] = range(len(table.spans))
        columns = np.flatnonzero(lines[arrays] >= 0)
        places = np.array([lines[arrays[columns]], positions[columns]], np.int64)
        is_whole = len(columns) == len(arrays)
        values = out if is_whole else np.empty((self.n, len(columns)))
        source = table.addresses, table.kinds, len(table.kinds), self.n
        wanted = places[0].ctypes.data, places[1].ctypes.data, len(columns)
        library.pick[table.dtype](*source, *wanted, values.ctypes.data)
        if not is_whole:
            out[:, columns] = values

    def _sum_compiled(self, library: kernels.Library, rule: Floats, audit: bool) -> tuple[Flat, Floats]:
        """Return the sum, and (n, 2): each row's product with its term of the sum, and its squared distance."""
        n = self.n

        def sum_table(table: RowTable, out: bytes, out_kind: int) -> Floats:
            source = table.addresses, table.lengths, table.kinds, len(table.kinds)
            table_rule = rule.take([span.leaf for span in table.spans], 0)

            def sum_part(start: int, stop: int) -> Floats:
                part = np.zeros((n, 2))
                results = out, out_kind, part.ctypes.data if audit else None
                library.clipped_sum[table.dtype](*source, start, stop, n, table_rule.ctypes.data, *results)
                return part

            parts = kernels.run_in_parts(sum_part, table.d, kernels.TILE_WIDTH, n, kernels.MAX_SUM_PARTS)
            table_sums: Floats = np.add.reduce(parts)
            return table_sums

        answers = self._rows.layout.empty(1)
        sums = np.zeros((n, 2))
        for table in self._iter_tables():
            sums += fill_spans(answers, table, partial(sum_table, table))
        return answers[0], sums

    def _iter_blocks(self) -> Iterator[tuple[Span, list[slice]]]:
        """Yield spans, each with the groups of rows to read together. Each piece of a row costs microseconds."""
        rows = self._rows
        is_stored = isinstance(rows, Rows | Shifted)
        for span in rows.layout.spans(TILE_ELEMENTS if is_stored else choose_tile_width(rows)):
            height = TILE_ELEMENTS // (span.stop - span.start) if is_stored else rows.n
            yield span, [slice(first, first + height) for first in range(0, rows.n, height)]

    def _read_block(self, span: Span, group: slice) -> Tensor:
        return self._rows.take(range(self.n)[group]).tile(span)

    def _measure_tiles(self) -> Floats:
        sums = torch.zeros((len(self.sizes), self.n, 3), dtype=torch.float64, device=CPU)
        for span, groups in self._iter_blocks():
            for group in groups:
                l1, squares, peaks = sums[span.leaf, group].unbind(1)
                tile = self._read_block(span, group).abs_()
                peaks.copy_(torch.maximum(peaks, tile.amax(1).double()))
                tile = clamp_to_float64(tile)
                l1 += tile.sum(1)
                squares += tile.square_().sum(1)
        return sums.numpy()

    def _sum_tiles(self, rule: Floats, audit: bool) -> tuple[Flat, Floats]:
        """Return the same as `_sum_compiled`, with torch."""
        layout = self._rows.layout
        table = torch.from_numpy(rule)
        (answer,) = layout.empty(1)
        sums = table.new_zeros((self.n, 2))
        for span, groups in self._iter_blocks():
            total = table.new_zeros(span.stop - span.start)
            for group in groups:
                if not rule[span.leaf, group, 1].any():
                    continue
                limits, weights = table[span.leaf, group].unbind(1)
                tile = clamp_to_float64(self._read_block(span, group))
                if not self.is_finite[group].all():
                    tile.nan_to_num_(0, 0, 0)
                clipped = tile.clamp(-limits[:, None], limits[:, None])
                total += weights @ clipped
                if audit:
                    sums[group, 0] += weights * clipped.mul_(tile).sum(1)
            answer[span.leaf][span.start : span.stop] = total
            if audit:
                for group in groups:
                    sums[group, 1] += clamp_to_float64(self._read_block(span, group)).sub_(total).square_().sum(1)
        return answer, sums.numpy() if audit else np.empty(0)


def sum_rows(passes: ArrayPasses, rule: ClippedSum, audit: bool = False) -> ClampedResult:
    """Run the second pass with a checked sum. In the audit, a row's weight is lower by the share that was clipped."""
    rule = ClippedSum(rule.scales, rule.limits, rule.weights * passes.is_finite)
    if passes._library:
        answer, sums = passes._sum_compiled(passes._library, pack_sum(rule), audit)
    elif passes._rows.layout.device != CPU:
        from byzflow.engine.passes.with_torch import passes

        answer, sums = passes.sum_clipped(passes._rows, pack_sum(rule), audit)
    else:
        answer, sums = passes._sum_tiles(pack_sum(rule), audit)
    if not audit:
        return ClampedResult(answer)
    squares = passes.norms.row_squares
    weights = np.divide(sums[:, 0], squares, out=rule.weights.copy(), where=squares > 0)
    distances = np.sqrt(np.where(passes.is_finite, sums[:, 1], np.inf))
    return ClampedResult(answer, torch.from_numpy(weights), torch.from_numpy(distances))


def _select_addresses(addresses: Addresses | None, arrays: Sequence[int]) -> bytes | None:
    if addresses is None:
        return None
    return pack_addresses([addresses[array] for array in arrays])


def _list_tables_in_place(rows: AnyRows) -> Sequence[RowTable] | None:
    """Return the tables of whole arrays, which all passes can share; None if they would hold large copies."""
    if not isinstance(rows, Rows | Shifted):
        return None
    tables = []
    for table in iter_shifted_tables(rows):
        has_copies = any(tensor.ndim == 2 for tensor in table.tensors)
        if has_copies:
            return None
        tables.append(table)
    return tables
