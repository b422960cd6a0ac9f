"""The passes over many small problems, with compiled kernels. Each thread takes a share of the problems."""

import ctypes
from collections.abc import Sequence
from struct import pack
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import KINDS, get_kernel_dtype, make_vector_table, pack_addresses
from byzflow.engine.passes.with_torch.passes import Indices
from byzflow.engine.passes.with_torch.stacks import StackPasses
from byzflow.ranks import RankMean
from byzflow.rows import Lines

# From here on, a call for each problem costs less than a copy of its rows.
MIN_SEPARATE_COORDINATES = 512


class CStackPasses(StackPasses):
    def __init__(self, vectors: Sequence[Tensor], addresses: Tensor, library: kernels.Library) -> None:
        self.vectors = vectors
        self._addresses = addresses
        self._library = library

    def find_nonfinite(self) -> Tensor:
        m, d, dtype = len(self.vectors), self.vectors[0].numel(), self.vectors[0].dtype
        function, kinds = self._library.norms[get_kernel_dtype(dtype)], bytes([KINDS[dtype]]) * m
        squares, bad = torch.zeros(m, dtype=torch.float64), torch.zeros(m, dtype=torch.bool)

        def run_part(start: int, stop: int) -> None:
            pointers = (tensor[start:].data_ptr() for tensor in (self._addresses, squares, bad))
            function(next(pointers), pack("n", d), kinds, stop - start, 0, d, *pointers)

        kernels.run_in_parts(run_part, m, 1, d)
        return bad

    def compute_squared_norms(self, indices: Tensor, own: int) -> Tensor:
        out = torch.empty(indices.shape, dtype=torch.float64)
        return _run_on_problems(self._library.squares, self.vectors[0], self._addresses[indices], own, out=out)

    def compute_inner_products(self, indices: Tensor) -> Tensor:
        problems, n = indices.shape
        out = torch.from_numpy(np.zeros((problems, n + 1, n + 1)))  # torch would start threads, which then spin
        return _run_on_problems(self._library.grams, self.vectors[0], self._addresses[indices], out=out)

    def combine_rows(self, indices: Tensor, weights: Tensor) -> Tensor:
        return _combine_problems(self._library, self.vectors[0], self._addresses[indices], weights)

    def rank_separately(self, indices: Tensor, mixing: Tensor | None, rule: RankMean) -> Tensor | None:
        d = len(self.vectors[0])
        if d < MIN_SEPARATE_COORDINATES or indices.shape[1] > kernels.MAX_RANKED_ROWS:
            return None
        out = self.vectors[0].new_empty(len(indices), 1, d)
        lines = None if mixing is None else mixing.numpy()
        for k, problem in enumerate(indices.tolist()):
            table, target = make_vector_table([self.vectors[i] for i in problem]), pack_addresses([out[k].data_ptr()])
            kernels.rank_columns(
                self._library, table, None if lines is None else lines[k], rule, target, table.kinds[0]
            )
        return out

    def stack_models(self, indices: Tensor, starts: Tensor) -> ModelStack:
        return ModelStack(self._library, self._addresses[indices], starts)


class ModelStack:
    """The passes over the finite models of many nodes, minus each node's start. Torch has no version of them.

    `addresses`, (problems, n), point to models of the dtype of `starts`, which is finite and (problems, d).
    """

    def __init__(self, library: kernels.Library, addresses: Tensor, starts: Tensor) -> None:
        self.problems, self.n = addresses.shape
        self.starts = starts
        self._library = library
        self._table = np.ascontiguousarray(np.column_stack([addresses.numpy(), _list_addresses(starts)]))
        self._dtype = get_kernel_dtype(starts.dtype)
        self._kinds = bytes([KINDS[starts.dtype]]) * (self.n + 1)

    def measure_powers(self) -> tuple[Tensor, Lines]:
        """Return the inner products of the models, the start and zero, and the powers of the differences."""
        inner = torch.empty((self.problems, self.n + 2, self.n + 2), dtype=torch.float64)
        bad = torch.zeros((self.problems, self.n + 1), dtype=torch.bool)
        powers = torch.from_numpy(np.zeros((self.problems, self.n, 2)))
        self._call_for_each(self._library.measure, *map(_list_addresses, (inner, bad, powers)))
        return inner, powers.numpy()

    def combine_models(self, weights: Lines) -> Tensor:
        """Return a combination of each node's models and start, (problems, d), for weights (problems, n + 1)."""
        addresses, lines = torch.from_numpy(self._table), torch.from_numpy(weights[:, None])
        return _combine_problems(self._library, self.starts[0], addresses, lines).squeeze(1)

    def sum_clamped(self, factors: Lines, f: int, margin: float, slack: float | Lines) -> tuple[Tensor, Tensor]:
        """Return the sums, (problems, d), and each scaled row's product with its cut form, (problems, n)."""
        program, _network = kernels.compile_rule(RankMean(f, self.n - f), self.n, True)
        clampings = np.empty(self.problems, np.dtype(kernels.Clamping))
        clampings["scales"], clampings["weights"] = map(_list_addresses, torch.from_numpy(factors))
        clampings["margin"] = margin
        clampings["slack"] = slack
        sums = torch.empty_like(self.starts)
        targets = torch.from_numpy(_list_addresses(sums))
        audits = torch.from_numpy(np.zeros((self.problems, self.n, 2)))
        rules = clampings.ctypes.data + clampings.itemsize * np.arange(self.problems, dtype=np.int64)
        results = _list_addresses(targets), self._kinds[0], _list_addresses(audits)
        self._call_for_each(self._library.clamp, ctypes.byref(program), rules, *results)
        return sums, audits[..., 0]

    def measure_arrays(self, sizes: Indices) -> Lines:
        """Return the three norms of the arrays with these sizes, (problems, arrays, n, 3)."""
        sums = np.zeros((self.problems, len(sizes), self.n, 3))
        self._call_on_arrays(self._library.array_norms, sizes, sums.ctypes.data)
        return sums

    def sum_clipped(self, sizes: Indices, rules: Lines) -> Tensor:
        sums = torch.empty_like(self.starts)
        targets = _list_addresses(sums)[:, None] + (sizes.cumsum() - sizes) * sums.itemsize
        self._call_on_arrays(
            self._library.clipped_sum, sizes, rules.ctypes.data, targets.ctypes.data, self._kinds[0], None
        )
        return sums

    def pick_values(self, coordinates: Indices) -> tuple[Lines, Lines]:
        """Return k coordinates of the differences, (problems, n, k), and of the starts, (problems, k)."""
        starts = self.starts.index_select(1, torch.from_numpy(coordinates))  # first, since the kernel checks no bounds
        lines = np.arange(self.problems, dtype=np.int64).repeat(len(coordinates))
        positions = np.tile(coordinates, self.problems)
        updates = np.empty((self.n, self.problems, len(coordinates)))
        source = self._table.ctypes.data, self._kinds, self.n + 1, self.n
        wanted = lines.ctypes.data, positions.ctypes.data, len(positions)
        self._library.pick[self._dtype](*source, *wanted, updates.ctypes.data)
        return updates.swapaxes(0, 1), starts.double().numpy()

    def _call_on_arrays(self, kernel: kernels.Kernel, sizes: Indices, *arguments: object) -> None:
        """Call a kernel that takes the arrays of all problems as those of one long row."""
        offsets = (sizes.cumsum() - sizes) * self.starts.itemsize
        table = np.ascontiguousarray(self._table[:, None, :] + offsets[:, None])
        lengths = np.tile(sizes.astype(np.intp), self.problems)
        source = table.ctypes.data, lengths.ctypes.data, self._kinds, self.n + 1
        kernel[self._dtype](*source, 0, self.starts.numel(), self.n, *arguments)

    def _call_for_each(self, kernel: kernels.Kernel, *arguments: object) -> None:
        """Call a kernel for each problem. An array among the arguments has an address for each."""
        d, tables = self.starts.shape[1], _list_addresses(torch.from_numpy(self._table))
        values = tables, ctypes.byref(ctypes.c_ssize_t(d)), self._kinds, self.n + 1, 0, d, self.n, *arguments
        columns = [value.tolist() if isinstance(value, np.ndarray) else [value] * self.problems for value in values]

        def call_part(first: int, stop: int) -> None:
            for status in set(map(kernel[self._dtype], *[column[first:stop] for column in columns])):
                kernels.check_status(status)

        kernels.run_in_parts(call_part, self.problems, 1, (self.n + 1) * d)


def _list_addresses(stack: Tensor) -> np.ndarray:
    """Return the address of each entry of the first axis."""
    return stack.data_ptr() + stack.stride(0) * stack.itemsize * np.arange(len(stack), dtype=np.int64)


def _combine_problems(library: kernels.Library, like: Tensor, addresses: Tensor, weights: Tensor) -> Tensor:
    out = like.new_empty(len(addresses), weights.shape[1], len(like))
    return _run_on_problems(library.combines, like, addresses, weights.contiguous(), weights.shape[1], out=out)


def _run_on_problems(kernel: kernels.Kernel, like: Tensor, addresses: Tensor, *arguments: Any, out: Tensor) -> Tensor:
    """Fill `out`, (problems, ...), and return it. A tensor among the arguments has one entry for each problem.

    `addresses`, (problems, n), points to each problem's rows. These are finite, and of the form of `like`.
    """
    d, n, function = like.numel(), addresses.shape[1], kernel[get_kernel_dtype(like.dtype)]
    kinds = bytes([KINDS[like.dtype]]) * n

    def run_part(start: int, stop: int) -> None:
        values = [value[start:].data_ptr() if isinstance(value, Tensor) else value for value in arguments]
        source = addresses[start:].data_ptr(), kinds, stop - start, n, d
        kernels.check_status(function(*source, *values, out[start:].data_ptr()))

    kernels.run_in_parts(run_part, len(addresses), 1, n * d)
    return out
