"""The door to the passes over the rows, and the one choice among their versions in C, Triton and torch.

A pass reads each coordinate once, holds one tile at a time and never stacks the rows. `Passes` lists them all. The
functions here also serve rows on a device without float64, from a copy on the CPU.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.host_copies import copy_rows_to_host, needs_host_copy
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import KINDS
from byzflow.engine.passes.with_torch.tiling import Columns
from byzflow.layout import CPU, Flat, create_on_cpu, send_to_device
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows

if TYPE_CHECKING:
    from byzflow.engine.passes.with_torch.passes import Passes
    from byzflow.engine.passes.with_torch.stacks import StackPasses


def choose_passes(rows: AnyRows) -> Passes:
    """Return the fastest passes for these rows."""
    library = kernels.load_library() if rows.layout.device == CPU else None
    return _import_passes(rows.layout.device, library)(rows)


@cache
def _import_passes(device: torch.device, library: kernels.Library | None) -> Callable[[AnyRows], Passes]:
    """Import a version of the passes at its first use. An import in every call would be slow."""
    if device != CPU:
        from byzflow.engine.passes.with_triton.passes import TritonPasses

        return TritonPasses
    from byzflow.engine.passes.with_c.passes import CPasses
    from byzflow.engine.passes.with_torch.passes import Passes

    return Passes if library is None else partial(CPasses, library)


def choose_stack_passes(vectors: Sequence[Tensor], addresses: Tensor) -> StackPasses:
    """Return the fastest passes for many problems, whose rows are among these flat, contiguous vectors of one dtype."""
    from byzflow.engine.passes.with_c.stacks import CStackPasses
    from byzflow.engine.passes.with_torch.stacks import StackPasses

    library = kernels.load_library() if vectors[0].is_cpu and vectors[0].dtype in KINDS else None
    return StackPasses(vectors) if library is None else CStackPasses(vectors, addresses, library)


def _place_rows(rows: AnyRows) -> AnyRows:
    return copy_rows_to_host(rows) if needs_host_copy(rows.layout.device) else rows


def _send_answers(answers: list[Flat], device: torch.device) -> list[Flat]:
    return [[send_to_device(leaf, device) for leaf in answer] for answer in answers]


@create_on_cpu
def compute_inner_products(rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    """Return the inner products of all points, (p, p) float64 on the CPU, and which rows hold NaN or Inf, (n,) bool.

    The points are the n rows, the extra vectors and the origin. Each tile is relative to its row of median norm. If
    that row is malicious, its norm is still that of an honest one.
    """
    if needs_host_copy(rows.layout.device):
        rows, vectors = copy_rows_to_host(rows), [copy_rows_to_host(vector) for vector in vectors]
    return choose_passes(rows).compute_inner_products(vectors)


def compute_gram_diagonal(rows: AnyRows) -> tuple[Tensor, Tensor]:
    """Return the diagonal of `compute_inner_products`, relative to the origin and without extra vectors."""
    squares, bad = choose_passes(_place_rows(rows)).compute_squared_norms()
    squares[bad] = 0
    diagonal = np.zeros(rows.n + 1)
    diagonal[:-1] = squares
    return torch.from_numpy(np.diag(diagonal)), torch.from_numpy(bad)


def compute_squared_distances(rows: AnyRows, value: AnyRows) -> Tensor:
    """Return the squared distances of the rows to the row `value`, (n,) float64 on the CPU."""
    return choose_passes(_place_rows(rows)).compute_squared_distances(_place_rows(value))


@create_on_cpu
def reduce_columns(
    rows: AnyRows, columns: Columns, count: int = 1, rule: RankMean | None = None
) -> tuple[list[Flat], Tensor]:
    """Run a coordinate-wise operator on each tile. Return `count` answers, and which rows hold NaN or Inf, (n,) bool.

    If there are such rows, the answers are wrong, and the caller runs it again without them. `rule` is the same
    operator as `columns`, as data for the compiled kernels.
    """
    answers, bad = compute_columns(rows, columns, count, rule)
    return answers, bad.cpu()


def compute_columns(
    rows: AnyRows, columns: Columns, count: int = 1, rule: RankMean | None = None
) -> tuple[list[Flat], Tensor]:
    """Return the same as `reduce_columns`, but do not wait for a device: the flags may still be there."""
    placed = _place_rows(rows)
    answers, bad = choose_passes(placed).compute_columns(columns, count, rule)
    return answers if placed is rows else _send_answers(answers, rows.layout.device), bad


@create_on_cpu
def materialize_rows(rows: AnyRows) -> list[Flat]:
    """Return each row as an answer. For `Mixed` rows, this computes the combinations."""
    placed = _place_rows(rows)
    answers = choose_passes(placed).materialize_rows()
    return answers if placed is rows else _send_answers(answers, rows.layout.device)
