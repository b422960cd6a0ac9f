"""Weiszfeld's iteration for the geometric median, computed from the inner products of the rows.

weiszfeld.c takes the same steps for few rows. The NumPy code also runs without compiled kernels, for kept rows with NaN
or Inf, and for ledgers with a sum order below 4.
"""

from collections.abc import Callable, Sequence
from struct import pack
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.passes.with_c import kernels
from byzflow.gram import Floats, Gram, dot, matmul, matvec, take_in_order

# With more rows, the test of each needs a fast matrix product.
MAX_COMPILED_ROWS = 128
DISTANCE_TOLERANCE = 1e-7  # rounding error of a distance from inner products, relative to the rows' norms
RATE_TOLERANCE = 0.1  # change of the factor by which steps shrink, relative to its distance from 1
# Otherwise rounding would decide between two rows in the middle.
TIE_TOLERANCE = 1e-12


def compute_weiszfeld_start(distances: Floats, p: Floats) -> Floats:
    """Return the weights of a point among the rows, (..., n), with sum 1.

    `distances` is (..., n, n), and `p` has a weight >= 0 for each row, (..., n). The point is the first step of
    Weiszfeld's iteration from near the row with the least summed distance. From the mean, which one far row can move,
    the iteration may need thousands of steps.
    """
    medoid = np.where(p > 0, (distances * p[..., None, :]).sum(-1), np.inf).argmin(-1)
    from_medoid = np.take_along_axis(distances, medoid[..., None, None], -2)[..., 0, :]
    ranked = np.sort(np.where(p > 0, from_medoid, np.inf), axis=-1)
    scale = take_in_order(ranked, ((p > 0).sum(-1, keepdims=True) - 1) // 2)
    w = np.where(scale > 0, p / np.where(scale > 0, from_medoid + scale, 1.0), p * (from_medoid == 0))
    return np.asarray(w / w.sum(-1, keepdims=True))


def run_weiszfeld(gram: Gram, p: Floats, nu: Floats, steps: int, tol: float) -> Tensor:
    """Return the weights of the point z with the least sum_i p_i ||z - x_i||, (..., n).

    `p` is (..., n), >= 0, with sum 1. `nu` is (..., 1). If the point is one of the rows, the result is exactly that
    row. That is so if the others pull it with no more than its own p.
    """
    squares = gram.squares
    p = p if p.shape == squares.shape else np.broadcast_to(p, squares.shape)
    lib = kernels.load_library()
    is_plain = gram.n <= MAX_COMPILED_ROWS and gram.infinite is None and not gram.norms_only
    if is_plain and lib is not None and kernels.get_sum_order() >= 4:
        return _run_compiled(lib, gram, p, nu, steps, tol)
    if gram.infinite is not None:
        p = np.where(gram.infinite.numpy(), 0.0, p)
        p = p / p.sum(-1, keepdims=True)
    row_weights = p[..., None, :]
    distances = np.where(row_weights > 0, np.sqrt(gram.squared_distances.numpy()), 0.0)
    rounding_error = DISTANCE_TOLERANCE * np.sqrt(squares[..., None] + squares[..., None, :])  # between equal rows
    near = distances <= np.maximum(nu[..., None], rounding_error)
    forces = np.where(near, 0.0, row_weights / np.where(near, 1.0, distances))
    forces -= np.eye(gram.n) * forces.sum(-1, keepdims=True)
    inner = gram.inner.numpy()[..., : gram.n, : gram.n]  # all weights here are on rows
    strength = np.sqrt(np.maximum((matmul(forces, inner) * forces).sum(-1), 0.0))
    is_optimal = (p > 0) & (strength <= (near * row_weights).sum(-1) * (1 + TIE_TOLERANCE))
    at_row = is_optimal.any(-1, keepdims=True)
    total = np.where(is_optimal, (distances * row_weights).sum(-1), np.inf)
    nearest = (total <= total.min(-1, keepdims=True) * (1 + TIE_TOLERANCE)).argmax(-1)[..., None]
    if at_row.all():
        return gram.mean_of(nearest)
    middle = (gram.n - 1) // 2

    def take_step(w: Floats, last_length: Floats, last_rate: Floats, *constants: Any) -> Any:
        p, inner, norms, nu_squared, at_row = constants
        to_rows = matvec(inner, w)
        r = np.sqrt(np.maximum(norms - 2 * to_rows + dot(w, to_rows), nu_squared))
        b = p / r
        b /= b.sum(-1, keepdims=True)
        change = b - w
        length = np.sqrt(np.maximum(dot(change, matvec(inner, change)), 0.0))
        converged = at_row | (length <= tol * np.partition(r, middle)[..., middle : middle + 1])
        rate = length / last_length
        extrapolate = ~converged & (np.abs(rate - last_rate) < RATE_TOLERANCE * (1 - rate))
        if extrapolate.any():  # the steps shrink by a constant factor: sum their geometric series
            factor = np.where(extrapolate, rate / (1 - np.where(extrapolate, rate, 0.0)), 0.0)
            extrapolated = np.maximum(b + change * factor, 0.0)
            b = np.where(extrapolate, extrapolated / extrapolated.sum(-1, keepdims=True), b)
        return converged, (b, np.maximum(length, 1e-300), rate)

    w = compute_weiszfeld_start(distances, p)
    start = np.full_like(w[..., :1], np.inf)
    constants = p, inner, squares, np.maximum(nu, 1e-150) ** 2, at_row
    solution = _iterate_until_converged(take_step, steps, (w, start, start), constants)
    return torch.from_numpy(np.where(at_row, gram.mean_of(nearest).numpy(), solution) if at_row.any() else solution)


def _run_compiled(lib: kernels.Library, gram: Gram, p: Floats, nu: Floats, steps: int, tol: float) -> Tensor:
    inner, weights = gram.inner.numpy(), torch.from_numpy(np.empty(p.shape))
    nu = nu if nu.shape[:-1] == p.shape[:-1] else np.broadcast_to(nu, (*p.shape[:-1], 1))
    products, shares, smoothing = (array.astype(np.float64, copy=False).tobytes() for array in (inner, p, nu))
    tolerances = pack("4d", tol, DISTANCE_TOLERANCE, RATE_TOLERANCE, TIE_TOLERANCE)
    problems, points = p.size // gram.n, inner.shape[-1]
    lib.weiszfeld(products, problems, points, gram.n, shares, smoothing, steps, tolerances, weights.data_ptr())
    return weights


def _iterate_until_converged(
    step: Callable[..., Any], max_steps: int, state: Sequence[Floats], constants: Sequence[Floats]
) -> Floats:
    """Repeat `converged, state = step(*state, *constants)` at most `max_steps` times. Return state[0].

    Each problem of a stack stops on its own, so it has the same result as alone.
    """
    if state[0].ndim == 1:
        for _ in range(max_steps):
            converged, state = step(*state, *constants)
            if converged:
                break
        return state[0]
    result, unfinished = state[0].copy(), np.arange(len(state[0]))
    for _ in range(max_steps):
        converged, state = step(*state, *constants)
        result[unfinished] = state[0]
        if converged.any():
            active = ~converged[:, 0]
            state, constants = [array[active] for array in state], [array[active] for array in constants]
            unfinished = unfinished[active]
            if not len(unfinished):
                break
    return result
