"""The direction of largest variance of weighted rows, computed from their inner products.

spectrum.c does the work. The NumPy code runs without compiled kernels, and for ledgers with a sum order below 4.
"""

import ctypes
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from byzflow.engine.passes.with_c import kernels
from byzflow.errors import RowsError
from byzflow.gram import Gram, compute_eigenpairs, dot, matvec

MAX_ROWS_FOR_FULL_SPECTRUM = 150
MAX_LANCZOS_STEPS = 150
STEPS_PER_CONVERGENCE_CHECK = 10
RESIDUAL_TOLERANCE = 1e-8  # relative to the eigenvalue, whose own error is of the order of its square
MIN_WEIGHT = 1e-12  # a weight starts at 1, and becomes 0 below this

Vector = NDArray[np.float64]


def find_principal_component(gram: Gram, p: Vector, start: Vector | None = None) -> tuple[Vector, Vector]:
    """Return the largest variance of the rows in any direction, (..., 1), and their projections on it, (..., n).

    The rows have the weights `p`, (..., n), >= 0, with sum 1. Projections are those of x_i - mean. K are the inner
    products relative to the mean. The covariance sum_i p_i (x_i - mean)(x_i - mean)^T has the eigenvalues of sqrt(p_i
    p_j) K_ij. For an eigenvector u of that matrix, the projections are K sqrt(p) u / sqrt(eigenvalue).

    `start`, such as the projections for other weights, makes the search shorter.
    """
    lib, weights = _get_library(), np.maximum(p, 0.0)
    if lib is None:
        return _find_component_with_numpy(gram, weights, start)
    stack, n = tuple(gram.inner.shape[:-2]), gram.n
    out, first = np.empty((*stack, n + 1)), None if start is None else _point_to(start, (*stack, n))
    _run_kernel(lib.components, gram, (_point_to(weights, (*stack, n)), first), out)
    return out[..., :1], out[..., 1:]


def filter_by_variance(gram: Gram, c: Vector, min_total: float) -> Vector:
    """Reduce the weights `c`, (n,), step by step. Return those of the least top variance, (..., n), with sum 1.

    The weights start at 0 or 1. A step takes from each row a share that is proportional to its squared projection on
    the direction of most variance, and all from the farthest row. It ends when no more than `min_total` is left.
    """
    lib, weights = _get_library(), np.empty((*gram.inner.shape[:-2], gram.n))
    weights[...] = c
    if lib is None:
        return _filter_with_numpy(gram, weights, min_total)
    _run_kernel(lib.filters, gram, (min_total, MIN_WEIGHT), weights)
    return weights


def _get_library() -> kernels.Library | None:
    return kernels.load_library() if kernels.get_sum_order() >= 4 else None


def _run_kernel(kernel: Callable[..., int], gram: Gram, arguments: tuple[object, ...], out: Vector) -> None:
    """Run a kernel of spectrum.c on each problem of the Gram. `out` is contiguous, with one line for each problem."""
    inner, count = gram.inner.numpy(), out.size // out.shape[-1]
    points, tolerance = inner.shape[-1], RESIDUAL_TOLERANCE if gram.n > MAX_ROWS_FOR_FULL_SPECTRUM else 0.0
    if not 0 < gram.n <= points:
        raise RowsError(f"a Gram of {points} points cannot have {gram.n} rows")
    source = _point_to(inner, (*inner.shape[:-2], points, points))
    if kernel(source, count, points, gram.n, *arguments, tolerance, _point_to(out, out.shape)):
        raise MemoryError("no memory for the basis of Lanczos' iteration")


def _point_to(array: Vector, shape: tuple[int, ...]) -> object:
    """Return a pointer to the array as contiguous float64 of this shape. It keeps alive a copy, if one is needed."""
    if array.shape != shape or array.dtype != np.float64 or not array.flags.carray:
        array = np.array(np.broadcast_to(array, shape), np.float64, order="C")
    return ctypes.byref(ctypes.c_double.from_buffer(array.data)) if array.size else None


def _filter_with_numpy(gram: Gram, c: Vector, min_total: float) -> Vector:
    total: Vector = c.sum(-1, keepdims=True)
    best, least_variance, projections, active = c / total, np.full_like(total, np.inf), None, np.array(True)
    for _ in range(gram.n):  # each step zeroes a weight, so 2f + 1 are enough for equal weights
        remaining = c.sum(-1, keepdims=True)
        active = active & (remaining > min_total)
        if not active.any():
            break
        p = c / np.where(active, remaining, 1.0)
        variance, projections = find_principal_component(gram, p, projections)
        better = active & (variance < least_variance)
        best, least_variance = np.where(better, p, best), np.where(better, variance, least_variance)
        outlyingness = np.where(c > 0, projections**2, 0.0)
        max_outlyingness = outlyingness.max(-1, keepdims=True)
        active &= (variance > 0) & (max_outlyingness > 0)
        c = np.where(active, c * (1 - outlyingness / np.where(active, max_outlyingness, 1.0)), c)
        c[c < MIN_WEIGHT] = 0  # rounding must not leave a weight, so that equal rows drop out together
    return best


def _find_component_with_numpy(gram: Gram, weights: Vector, start: Vector | None) -> tuple[Vector, Vector]:
    inner = gram.inner.numpy()[..., : gram.n, : gram.n]
    root = np.sqrt(weights)

    def multiply_by_centered_gram(v: Vector) -> Vector:
        """Return K v, in O(n^2)."""
        products = matvec(inner, v - weights * v.sum(-1, keepdims=True))
        return products - dot(weights, products)

    eigenpair = None
    if gram.n > MAX_ROWS_FOR_FULL_SPECTRUM and weights.ndim == 1:
        guess = root * (np.ones(gram.n) if start is None else start)
        eigenpair = _find_top_eigenpair(lambda v: root * multiply_by_centered_gram(root * v), guess)
    if eigenpair is None:
        to_mean = matvec(inner, weights)
        k = inner - to_mean[..., :, None] - to_mean[..., None, :] + dot(weights, to_mean)[..., None]
        values, vectors = compute_eigenpairs(root[..., :, None] * k * root[..., None, :])
        eigenpair = values[..., -1:], vectors[..., -1]
    value, vector = np.maximum(eigenpair[0], 0.0), eigenpair[1]
    return value, multiply_by_centered_gram(root * vector) / np.sqrt(np.where(value > 0, value, np.inf))


def _find_top_eigenpair(multiply: Callable[[Vector], Vector], guess: Vector) -> tuple[Vector, Vector] | None:
    """Return the top eigenpair of a symmetric matrix by Lanczos' iteration, or None if it does not converge.

    Every vector is made orthogonal to all earlier ones, so that rounding does not bring back a direction already found.
    """
    size = float(np.linalg.norm(guess))
    if not 0 < size < np.inf:
        return None
    n = len(guess)
    # perturb all coordinates: a guess that lacks the top direction would never find it
    first = guess / size + 1e-3 * np.cos(np.arange(1, n + 1)) / np.sqrt(n)
    basis = np.empty((min(MAX_LANCZOS_STEPS, n), n))
    basis[0] = first / np.linalg.norm(first)
    diagonal, off_diagonal = np.zeros(len(basis)), np.zeros(len(basis))
    for k in range(len(basis)):
        residual = multiply(basis[k])
        previous = basis[: k + 1]
        coefficients = matvec(previous, residual)
        diagonal[k] = coefficients[k]
        residual = residual - matvec(previous.T, coefficients)
        residual -= matvec(previous.T, matvec(previous, residual))
        off_diagonal[k] = np.linalg.norm(residual)
        exhausted = off_diagonal[k] <= 1e-14 * abs(diagonal[: k + 1]).max()
        if exhausted or (k + 1) % STEPS_PER_CONVERGENCE_CHECK == 0 or k + 1 == len(basis):
            upper = np.diag(off_diagonal[:k], 1)
            values, vectors = compute_eigenpairs(np.diag(diagonal[: k + 1]) + upper + upper.T)
            if exhausted or off_diagonal[k] * abs(vectors[-1, -1]) <= RESIDUAL_TOLERANCE * abs(values[-1]):
                return values[-1:], matvec(previous.T, vectors[:, -1])
        if k + 1 < len(basis):
            basis[k + 1] = residual / off_diagonal[k]
    return None
