"""The clamped sum of `clamping.py` for the models of a neighbourhood: for one node, or for a stack of nodes.

The sum is taken of the models minus the *start*, the model with which the node began its round. The start is added
again. If the result is then longer than the own model and the (f + 1)-th longest one, it is scaled to the longer of
these two. So with at most f attackers, it is never longer than the longest honest model.
"""

import ctypes
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.clamping import (
    MAX_POWER_SUM,
    ClampedResult,
    ClampedSum,
    Clamping,
    compute_kept_weights,
    measure_rows,
    sum_clamped_rows,
)
from byzflow.engine.passes.interface import compute_gram_diagonal, materialize_rows
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import KINDS, get_kernel_dtype
from byzflow.gram import Floats, Gram, dot, matvec
from byzflow.layout import Flat, create_on_cpu
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Mixed, Rows, Shifted

WeighRows = Callable[[Gram, Floats], ClampedSum]


@create_on_cpu
def mix_clamped_models(rows: AnyRows, start: Rows | None, own: int, weigh_rows: WeighRows, f: int) -> ClampedResult:
    """Return the mixed model, and the weight that each row kept. Without a start, the own row takes its place."""
    updates = subtract_start(rows, start, own)
    result = sum_clamped_rows(updates, weigh_rows, measure_rows(updates), audit=True)
    return ClampedResult(add_start(result.answer, updates, own, f), result.weights)


def subtract_start(rows: AnyRows, start: Rows | None, own: int) -> Shifted:
    if not isinstance(rows, Rows):
        rows = Rows(tuple(materialize_rows(rows)), rows.layout)
    if start is None:
        start = rows.take([own])
    return Shifted(rows, start)


def add_start(step: Flat, updates: Shifted, own: int, f: int) -> Flat:
    """Return the start plus a step, within the limit on its norm."""
    parts = [Rows((step,), updates.layout), updates.origin]
    (model,) = materialize_rows(Mixed(parts, np.ones((1, 2))))
    squares = _measure_squares(Rows((*updates.rows.sources, model), updates.layout))
    factor = _compute_norm_factors(squares[-1], squares[:-1], own, f)
    if factor < 1:
        del model  # one copy less at the peak
        (model,) = materialize_rows(Mixed(parts, np.full((1, 2), factor)))
    return model


def add_starts(steps: Tensor, starts: Tensor, row_squares: Floats, own: int, f: int) -> None:
    """Do the same in place for a stack of steps. `row_squares` are the squared norms of the models, (problems, n)."""
    steps += starts
    squares = torch.linalg.vector_norm(steps, dim=1, dtype=torch.float64).square().numpy()
    factors = _compute_norm_factors(squares, row_squares, own, f)
    for problem in np.flatnonzero(factors < 1):
        steps[problem] *= factors[problem]


def mix_clamped_stack(
    lib: kernels.Library, addresses: Tensor, starts: Tensor, own: int, weigh_rows: WeighRows
) -> tuple[Tensor, Tensor]:
    """Return the same for many nodes: the models, (problems, d), and the weights, (problems, n).

    `addresses`, (problems, n), point to finite rows of the dtype of `starts`, which is finite and (problems, d).
    """
    n = addresses.shape[1]
    table = np.column_stack([addresses.numpy(), list_addresses(starts)])
    inner, powers = measure_stack(lib, table, starts)
    gram = Gram(inner[:, :-1, :-1], n)  # the start takes the place of zero
    rule = weigh_rows(gram, powers)
    row_squares = Gram(inner, n).squared_norms.numpy()
    if not _can_reach_fences(rule, powers):
        weights = rule.weights * rule.scales
        mixing = np.column_stack([weights, 1 - weights.sum(1)])
        squares = _compute_mixed_squares(Gram(inner, n + 1), mixing)
        mixing *= _compute_norm_factors(squares, row_squares, own, rule.f)[:, None]
        models = torch.empty_like(starts)
        kernels.run_on_problems(
            lib.combines, [starts[0]], torch.from_numpy(table), torch.from_numpy(mixing), 1, out=models
        )
        return models, torch.from_numpy(weights)
    models, products = _sum_stack(lib, table, starts, rule)
    add_starts(models, starts, row_squares, own, rule.f)
    return models, compute_kept_weights(rule, gram, products)


def _can_reach_fences(rule: ClampedSum, powers: Floats) -> bool:
    """Return whether a value of some problem may be cut. In small models none is, and a plain sum saves the ranking."""
    largest_values = (rule.scales * np.sqrt(np.sqrt(powers[..., 1]))).max(-1)  # at most the root of the fourth powers
    is_exact = powers.max() < MAX_POWER_SUM
    return not (is_exact and np.all(2 * largest_values <= rule.slack))


def _compute_mixed_squares(gram: Gram, mixing: Floats) -> Floats:
    """Return the squared norm of each problem's combination of its rows, whose weights sum to 1."""
    difference = np.column_stack([mixing, np.full(len(mixing), -1.0)])  # to zero, which is the last point
    squares: Floats = dot(difference, matvec(gram.inner.numpy(), difference))[:, 0]
    return squares


def _compute_norm_factors(squares: Floats, row_squares: Floats, own: int, f: int) -> Floats:
    """Return the factor of each result, from its squared norm and those of its rows, (..., n)."""
    limits = np.maximum(row_squares[..., own], np.sort(row_squares)[..., -1 - f])
    factors: Floats = np.sqrt(np.divide(limits, squares, out=np.ones_like(limits), where=squares > limits))
    return factors


def _measure_squares(rows: Rows) -> Floats:
    """Return the squared norms, (n,). A row with NaN or Inf has 0, so that it raises no limit."""
    diagonal, _ = rows.layout.everywhere(*compute_gram_diagonal(rows))
    return diagonal.numpy().diagonal()[:-1]


def list_addresses(stack: Tensor) -> np.ndarray:
    """Return the address of each entry of the first axis."""
    return stack.data_ptr() + stack.stride(0) * stack.itemsize * np.arange(len(stack), dtype=np.int64)


def _describe_rows(table: np.ndarray, starts: Tensor) -> tuple[object, ...]:
    """Return the arguments of a kernel that follow the addresses of a problem, and are the same for all."""
    count, d = table.shape[1], starts.shape[1]
    return ctypes.byref(ctypes.c_ssize_t(d)), bytes([KINDS[starts.dtype]]) * count, count, 0, d, count - 1


def _call_for_each(kernel: Callable[..., int], size: int, *arguments: object) -> None:
    """Call a kernel for each problem, of `size` numbers. An array among the arguments has an address for each."""
    problems = next(len(argument) for argument in arguments if isinstance(argument, np.ndarray))
    columns = [value.tolist() if isinstance(value, np.ndarray) else [value] * problems for value in arguments]

    def call_part(first: int, stop: int) -> None:
        for status in set(map(kernel, *[column[first:stop] for column in columns])):
            kernels.check_status(status)

    kernels.run_in_parts(call_part, problems, 1, size)


def measure_stack(lib: kernels.Library, table: np.ndarray, starts: Tensor) -> tuple[Tensor, Floats]:
    """Return the inner products of the rows, the start and zero, and the powers of the rows minus the start."""
    problems, count = table.shape
    inner = torch.empty((problems, count + 1, count + 1), dtype=torch.float64)
    bad = torch.zeros((problems, count), dtype=torch.bool)
    powers = torch.from_numpy(np.zeros((problems, count - 1, 2)))
    rows = list_addresses(torch.from_numpy(table)), *_describe_rows(table, starts)
    results = map(list_addresses, (inner, bad, powers))
    _call_for_each(lib.measure[get_kernel_dtype(starts.dtype)], count * starts.shape[1], *rows, *results)
    return inner, np.minimum(powers.numpy(), MAX_POWER_SUM)


def _sum_stack(lib: kernels.Library, table: np.ndarray, starts: Tensor, rule: ClampedSum) -> tuple[Tensor, Tensor]:
    """Return the sums, (problems, d), and each scaled row's product with its cut form, (problems, n)."""
    problems, n = rule.scales.shape
    program, _network = kernels.compile_rule(RankMean(rule.f, n - rule.f), n, True)
    factors = torch.from_numpy(np.array([rule.scales, rule.weights], np.float64))
    clampings = np.empty(problems, np.dtype(Clamping))
    clampings["scales"] = list_addresses(factors[0])
    clampings["weights"] = list_addresses(factors[1])
    clampings["margin"] = rule.margin
    clampings["slack"] = rule.slack
    sums = torch.empty_like(starts)
    targets = torch.from_numpy(list_addresses(sums))
    audits = torch.from_numpy(np.zeros((problems, n, 2)))
    rows = list_addresses(torch.from_numpy(table)), *_describe_rows(table, starts)
    work = ctypes.byref(program), clampings.ctypes.data + clampings.itemsize * np.arange(problems, dtype=np.int64)
    results = list_addresses(targets), KINDS[starts.dtype], list_addresses(audits)
    _call_for_each(lib.clamp[get_kernel_dtype(starts.dtype)], n * starts.shape[1], *rows, *work, *results)
    return sums, audits[..., 0]
