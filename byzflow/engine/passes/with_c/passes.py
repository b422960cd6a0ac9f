"""The passes that have a compiled kernel. They take the addresses of the rows, and write the answers in place."""

import ctypes
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.kernels import MAX_SUM_PARTS, TILE_WIDTH, bind_table, run_in_parts
from byzflow.engine.passes.with_c.row_table import KINDS, RowTable, get_kernel_dtype, iter_row_tables, pack_addresses
from byzflow.engine.passes.with_torch.passes import Indices, Mask, Passes
from byzflow.engine.passes.with_torch.tiling import Columns
from byzflow.layout import Flat
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Lines, Mixed, Rows, Shifted


class CPasses(Passes):
    def __init__(self, library: kernels.Library, rows: AnyRows) -> None:
        self.rows = rows
        self._library = library

    def _iter_tables(self, parts: Sequence[AnyRows] | None = None) -> Iterable[RowTable]:
        """Yield the tables of these parts, by default of the rows. Those of shifted rows end with their origin."""
        if parts is None:
            parts = [self.rows.rows, self.rows.origin] if isinstance(self.rows, Shifted) else [self.rows]
        return iter_row_tables(parts, self.rows.layout, kernels.get_sum_order())

    @cached_property
    def _shared_tables(self) -> Sequence[RowTable]:
        """The tables of whole leaves, which the passes by array share; none if they would hold large copies."""
        if not isinstance(self.rows, Rows | Shifted):
            return ()
        tables = []
        for table in self._iter_tables():
            has_copies = any(tensor.ndim == 2 for tensor in table.tensors)
            if has_copies:
                return ()
            tables.append(table)
        return tables

    def _sum_inner_products(self, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
        points = rows.n + sum(vector.n for vector in vectors) + 1
        outputs = ((points, points), float), (rows.n, bool)

        def sum_table(table: RowTable) -> kernels.Arrays:
            work = bind_table(self._library.gram, table, rows.n, outputs=outputs)
            return kernels.sum_partial_results(kernels.run_gram_parts(work, table))

        sums = kernels.sum_partial_results(map(sum_table, self._iter_tables([rows, *vectors])))
        inner, bad = sums or (np.zeros((points, points)), np.zeros(rows.n, bool))
        return torch.from_numpy(inner), torch.from_numpy(bad)

    def compute_squared_norms(self) -> tuple[Lines, Mask]:
        n = self.rows.n
        squares, bad = np.zeros(n), np.zeros(n, np.bool_)
        for table in self._iter_tables([self.rows]):
            work = bind_table(self._library.norms, table, outputs=[(n, float), (n, bool)])
            sums = kernels.sum_partial_results(run_in_parts(work, table.d, TILE_WIDTH, n, MAX_SUM_PARTS))
            squares += sums[0]
            bad |= sums[1]
        return squares, bad

    def compute_columns(self, columns: Columns, count: int, rule: RankMean | None) -> tuple[list[Flat], Tensor]:
        rows = self.rows
        if rule is None or rows.n > kernels.MAX_RANKED_ROWS:
            return super().compute_columns(columns, count, rule)
        parts, weights = (rows.parts, rows.lines) if isinstance(rows, Mixed) else (None, None)
        answers, bad = self._allocate_answers(1), np.zeros(rows.n, np.bool_)
        rank = partial(kernels.rank_columns, self._library, is_shifted=isinstance(rows, Shifted))
        for table in self._iter_tables(parts):
            # in place: small arrays that stay would leave a hole in the heap for each tile
            bad |= _fill_spans(answers, table, partial(rank, table, weights, rule))
            del table  # before the next tile is made
        return answers, torch.from_numpy(bad)

    def materialize_rows(self) -> list[Flat]:
        answers = self._combine_rows(self.rows) if isinstance(self.rows, Mixed) else None
        return super().materialize_rows() if answers is None else answers

    def _combine_rows(self, rows: Mixed) -> list[Flat] | None:
        """Return the combinations; None if torch has to do it, because 0 * inf is NaN in the kernel."""
        answers, is_finite = self._allocate_answers(rows.n), True
        for table in self._iter_tables(rows.parts):
            is_finite &= _fill_spans(answers, table, partial(kernels.combine_rows, self._library, table, rows.lines))
        return answers if is_finite or rows.n == 1 else None

    def _allocate_answers(self, count: int) -> list[Flat]:
        answers = self.rows.layout.empty(count)
        if isinstance(self.rows, Mixed) and not self.rows.parts:  # all weights are 0, so no kernel will run
            return [[leaf.zero_() for leaf in answer] for answer in answers]
        return answers

    def measure_powers(self) -> tuple[Tensor, Lines, Tensor]:
        n = self.rows.n
        if n > kernels.MAX_RANKED_ROWS:
            return super().measure_powers()
        inner, bad, powers = np.zeros((n + 1, n + 1)), np.zeros(n, np.bool_), np.zeros((n, 2))
        for table in self._iter_tables():
            outputs = ((len(table.kinds) + 1,) * 2, float), (n, bool), ((n, 2), float)
            measure = bind_table(self._library.measure, table, n, outputs=outputs)
            for part_inner, part_bad, part_powers in kernels.run_gram_parts(measure, table):
                inner += part_inner[: n + 1, : n + 1]  # the origin of shifted rows takes the place of zero
                bad |= part_bad
                powers += part_powers
        return torch.from_numpy(inner), powers, torch.from_numpy(bad)

    def sum_clamped(self, factors: Lines, f: int, margin: float, slack: float, audit: bool) -> tuple[Flat, Tensor]:
        n = self.rows.n
        if n > kernels.MAX_RANKED_ROWS:
            return super().sum_clamped(factors, f, margin, slack, audit)
        program, _network = kernels.compile_rule(RankMean(f, n - f), n, True)
        clamping = kernels.Clamping(factors[0].ctypes.data, factors[1].ctypes.data, margin, slack)
        answers, sums = self.rows.layout.empty(1), np.zeros((n, 2))
        sum_parts = MAX_SUM_PARTS if audit else 0  # so that the sums have the same bits with any threads
        for table in self._iter_tables():
            work = self._library.clamp, table, audit, sum_parts, ctypes.byref(program), ctypes.byref(clamping)
            sums += _fill_spans(answers, table, partial(self._sum_table, *work))
        return answers[0], torch.from_numpy(sums)

    def sum_clipped(self, rules: Lines, is_finite: Mask, audit: bool) -> tuple[Flat, Lines]:
        answers, sums = self.rows.layout.empty(1), np.zeros((self.rows.n, 2))
        for table in self._shared_tables or self._iter_tables():
            table_rules = rules.take([span.leaf for span in table.spans], 0)
            work = self._library.clipped_sum, table, audit, MAX_SUM_PARTS, table_rules.ctypes.data
            sums += _fill_spans(answers, table, partial(self._sum_table, *work))
        return answers[0], sums

    def _sum_table(self, kernel: kernels.Kernel, table: RowTable, audit: bool, parts: int, *arguments: object) -> Any:
        """Run the kernel of a sum, and return the sums of its audit, (n, 2); 0 without one."""
        n = self.rows.n
        if not audit:
            run_in_parts(bind_table(kernel, table, n, *arguments, None), table.d, TILE_WIDTH, n, parts)
            return 0
        work = bind_table(kernel, table, n, *arguments, outputs=[((n, 2), float)])
        return kernels.sum_partial_results(run_in_parts(work, table.d, TILE_WIDTH, n, parts))[0]

    def measure_arrays(self) -> Lines:
        n = self.rows.n
        sums = np.zeros((len(self.rows.layout.leaves), n, 3))
        for table in self._shared_tables or self._iter_tables():
            leaves = [span.leaf for span in table.spans]
            measure = bind_table(self._library.array_norms, table, n, outputs=[((len(leaves), n, 3), float)])
            for (part,) in run_in_parts(measure, table.d, TILE_WIDTH, n, MAX_SUM_PARTS):
                sums[leaves, :, :2] += part[..., :2]
                sums[leaves, :, 2] = np.maximum(sums[leaves, :, 2], part[..., 2])
        return sums

    def add_clipped(self, sums: Sequence[NDArray[np.float32]], offsets: Indices, rules: Lines) -> None:
        n, addresses = self.rows.n, np.array([total.ctypes.data for total in sums], np.int64)
        for table in self._iter_tables():
            leaves, starts, _ = np.array(table.spans).T
            targets = addresses + np.float32().itemsize * (offsets[leaves] + starts)[:, None]
            work = bind_table(self._library.add_terms, table, n, rules[leaves].tobytes(), targets.tobytes())
            run_in_parts(work, table.d, TILE_WIDTH, n)

    def pick_values(self, leaves: Indices, positions: Indices) -> Lines:
        if not self._shared_tables:
            return super().pick_values(leaves, positions)
        n = self.rows.n
        out = np.empty((n, len(leaves)))
        for table in self._shared_tables:
            lines = np.full(len(self.rows.layout.leaves), -1, np.int64)
            lines[[span.leaf for span in table.spans]] = range(len(table.spans))
            columns = np.flatnonzero(lines[leaves] >= 0)
            places = np.array([lines[leaves[columns]], positions[columns]], np.int64)
            is_whole = len(columns) == len(leaves)
            values = out if is_whole else np.empty((n, len(columns)))
            source = table.addresses, table.kinds, len(table.kinds), n
            wanted = places[0].ctypes.data, places[1].ctypes.data, len(columns)
            self._library.pick[table.dtype](*source, *wanted, values.ctypes.data)
            if not is_whole:
                out[:, columns] = values
        return out

    def can_write_candidate(self) -> bool:
        leaves, tables = self.rows.layout.leaves, self._shared_tables
        return bool(tables) and all(get_kernel_dtype(leaves[t.spans[0].leaf].dtype) == t.dtype for t in tables)

    def write_candidate(self, rules: Lines, factor: float, *operands: Sequence[int] | None) -> None:
        n = self.rows.n
        for table in self._shared_tables:
            leaves = [span.leaf for span in table.spans]
            table_rules = rules.take(leaves, 0)
            kind = KINDS[self.rows.layout.leaves[leaves[0]].dtype]
            selected = [None if arrays is None else pack_addresses([arrays[k] for k in leaves]) for arrays in operands]
            work = bind_table(self._library.candidate, table, n, table_rules.ctypes.data, factor, *selected, kind)
            run_in_parts(work, table.d, TILE_WIDTH, n)


def _fill_spans[R](answers: list[Flat], table: RowTable, fill: Callable[[bytes, int], R]) -> R:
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
