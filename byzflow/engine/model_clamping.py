"""The clamped sum of `clamping.py` for the models of a neighbourhood: for one node, or for a stack of nodes.

The sum is taken of the models minus the *start*, the model with which the node began its round. The start is added
again. If the result is then longer than the own model and the (f + 1)-th longest one, it is scaled to the longer of
these two. So with at most f attackers, it is never longer than the longest honest model.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.clamping import (
    MAX_POWER_SUM,
    ClampedResult,
    ClampedSum,
    compute_kept_weights,
    measure_rows,
    sum_clamped_rows,
)
from byzflow.engine.passes.interface import compute_gram_diagonal, materialize_rows
from byzflow.gram import Floats, Gram, dot, matvec
from byzflow.layout import Flat, create_on_cpu
from byzflow.rows import AnyRows, Mixed, Rows, Shifted

if TYPE_CHECKING:
    from byzflow.engine.passes.with_c.stacks import ModelStack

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


def mix_clamped_stack(stack: ModelStack, own: int, weigh_rows: WeighRows) -> tuple[Tensor, Tensor]:
    """Return the same for many nodes: the models, (problems, d), and the weights, (problems, n)."""
    n = stack.n
    inner, powers = stack.measure_powers()
    powers = np.minimum(powers, MAX_POWER_SUM)
    gram = Gram(inner[:, :-1, :-1], n)  # the start takes the place of zero
    rule = weigh_rows(gram, powers)
    row_squares = Gram(inner, n).squared_norms.numpy()
    if not _can_reach_fences(rule, powers):
        weights = rule.weights * rule.scales
        mixing = np.column_stack([weights, 1 - weights.sum(1)])
        squares = _compute_mixed_squares(Gram(inner, n + 1), mixing)
        mixing *= _compute_norm_factors(squares, row_squares, own, rule.f)[:, None]
        return stack.combine_models(mixing), torch.from_numpy(weights)
    factors = np.array([rule.scales, rule.weights], np.float64)
    models, products = stack.sum_clamped(factors, rule.f, rule.margin, rule.slack)
    add_starts(models, stack.starts, row_squares, own, rule.f)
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
