"""The direction of largest variance of weighted rows, computed from their inner products."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from byzflow.gram import Gram, compute_eigenpairs, dot, matvec

MAX_ROWS_FOR_FULL_SPECTRUM = 150  # up to here, it is as fast as Lanczos' iteration
MAX_LANCZOS_STEPS = 150  # then the full spectrum is computed after all
STEPS_PER_CONVERGENCE_CHECK = 10
RESIDUAL_TOLERANCE = 1e-8  # relative to the eigenvalue, whose own error is of the order of its square

Vector = NDArray[np.float64]


def find_principal_component(gram: Gram, p: Vector, start: Vector | None = None) -> tuple[Vector, Vector]:
    """Return the largest variance of the rows in any direction, (..., 1), and their projections on it, (..., n).

    The rows have the weights `p`, (..., n), >= 0, with sum 1. Projections are those of x_i - mean. K are the inner
    products relative to the mean. The covariance sum_i p_i (x_i - mean)(x_i - mean)^T has the eigenvalues of sqrt(p_i
    p_j) K_ij. For an eigenvector u of that matrix, the projections are K sqrt(p) u / sqrt(eigenvalue).

    `start`, such as the projections for other weights, makes the search shorter.
    """
    inner, weights = gram.inner.numpy()[..., : gram.n, : gram.n], np.maximum(p, 0)
    root = np.sqrt(weights)

    def multiply_by_centered_gram(v: Vector) -> Vector:
        """Return K v, in O(n^2)."""
        products = matvec(inner, v - weights * v.sum(-1, keepdims=True))
        return products - dot(weights, products)

    eigenpair = None
    if gram.n > MAX_ROWS_FOR_FULL_SPECTRUM and p.ndim == 1:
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
