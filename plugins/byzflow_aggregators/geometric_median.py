"""The geometric median, computed from the inner products of the rows."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds, compute_min_kappa
from byzflow.gram import Floats, Gram, dot, matmul, matvec, take_in_order
from byzflow.operators import Mixing, faults, param
from byzflow_aggregators.claims import check_heaviest_weights

DISTANCE_TOLERANCE = 1e-7  # rounding error of a distance from inner products, relative to the rows' norms
RATE_TOLERANCE = 0.1  # change of the factor by which steps shrink, relative to its distance from 1
TIE_TOLERANCE = 1e-12  # without it, rounding would decide between two rows in the middle


@dataclass(frozen=True)
class GeometricMedian(Mixing):
    """Compute the point with the least summed distance to the updates (RFA). Needs n >= 2f + 1.

    Chen et al., 2017; Pillutla et al., IEEE TSP 2022, https://arxiv.org/abs/1912.13445. Weiszfeld's iteration computes
    it. Distances are smoothed below `nu` times the typical distance, so that scaling the updates scales the result.
    ByzFL's absolute nu = 0.1 gives the mean for small updates. If the iteration reaches an update, it takes the step of
    Vardi and Zhang; ByzPy stalls there. f only sets the smallest n.
    """

    name: ClassVar[str] = "geometric_median"
    aliases: ClassVar[tuple[str, ...]] = ("rfa", "gm")
    paper: ClassVar[str] = "https://arxiv.org/abs/1912.13445"
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int | None = faults(default=None)
    nu: float = param("smoothing, relative to the typical distance between updates", 1e-6, gt=0)
    steps: int = param("maximum number of iterations", 300, ge=1, le=1_000_000)
    tol: float = param("stopping tolerance on the step, relative to the median distance", 1e-8, ge=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 4(1 + a)^2 and lambda = 1 + (n - f)/sqrt(n(n - 2f)), with a = f/(n - 2f)."""
        lam = 1 + (n - f) / math.sqrt(n * (n - 2 * f))
        return Bounds(4 * (1 + compute_min_kappa(n, f)) ** 2, lam, 0.5, "", ROBUST_MEAN_PAPER)

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the weights of the geometric median, (..., n)."""
        if sample_weights is None:
            p = np.full(gram.squares.shape, 1 / gram.n)
        else:
            check_heaviest_weights(self, self.declared, sample_weights)
            p = (sample_weights / sample_weights.sum()).numpy()
        return run_weiszfeld(gram, p, self.nu * compute_median_distance(gram), self.steps, self.tol)


def compute_median_distance(gram: Gram) -> Floats:
    """Return the median of the rows' median distances to the others, (..., 1).

    A few huge rows do not change it.
    """
    squares = np.sort(gram.squared_distances.numpy(), axis=-1)  # the row itself comes first
    medians = np.sort(squares[..., gram.n // 2], axis=-1)
    middle: Floats = medians[..., (gram.n - 1) // 2, None]
    return np.sqrt(middle)


def compute_initial_weights(distances: Floats, p: Floats) -> Floats:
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

    w = compute_initial_weights(distances, p)
    start = np.full_like(w[..., :1], np.inf)
    constants = p, inner, squares, np.maximum(nu, 1e-150) ** 2, at_row
    solution = _iterate_until_converged(take_step, steps, (w, start, start), constants)
    return torch.from_numpy(np.where(at_row, gram.mean_of(nearest).numpy(), solution) if at_row.any() else solution)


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
