"""The mean, with a bound on how hard any f updates can pull."""

import math
from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import SpecError
from byzflow.gram import Floats, Gram, mask_smallest, matmul
from byzflow.operators import Mixing, faults, param
from byzflow_aggregators.claims import cap_at_twice_median, check_heaviest_weights

MAX_NORM_RATIO = 2.0
MIN_SQUARE = 1e-12
TINY = 1e-300
ROW_PRODUCTS = "...ij,...ij->...i"


@dataclass(frozen=True)
class BoundedMean(Mixing):
    """Average the updates, down-weighting those that are large, deviate or oppose the rest. Needs n >= 2f + 1.

    Apply it to updates or gradients, not to whole models: its thresholds are relative to the input norms. It limits the
    influence of attackers, and removes only updates with a very large norm. The method is original to byzflow.

    Let q be the (f + 1)-th largest norm. The typical norm s is the root mean square of the norms, each capped at q. An
    update's group consists of itself and the f - 1 updates whose deviations from the mean have the largest inner
    product with its own. Each update is scaled by three factors in turn, which are 1 below these thresholds:

    1. Norm: above 2q, the factor is (2q / norm)^2.
    2. Pull: the norm of the group's summed deviations. Above `max_pull` s sqrt(f), the factor is threshold / pull.
    3. Opposition: the component of the group's sum that points against the sum of all other updates. Above
       `max_opposition` s sqrt(f), the factor is threshold / opposition.

    The product of the last two factors is divided by the (2f + 1)-th lowest such product, and cut at 1. So they change
    at most 2f updates. The sum of the updates is divided by the sum of their factors, but at least by n - f.

    Let B be the largest honest norm. The result is within 5 f B / (n - f) of the honest mean. Proof: at most 3f honest
    updates have a factor below 1, and no weight exceeds 1 / (n - f), so the honest updates lose at most 3f / (n - f) of
    weight in total. The other f updates have a norm of at most 2B after scaling. No kappa exists, because attackers can
    move the result even if all honest updates are equal.

    The factors are multiplied by `sample_weights`, capped at twice their median. The bound holds without them.
    """

    name: ClassVar[str] = "bounded_mean"
    stackable: ClassVar[bool] = True
    f: int = faults()
    max_pull: float = param(
        "down-weights any f updates whose summed deviation from the mean exceeds this many typical update norms,"
        " times sqrt(f)",
        1.4,
        gt=0,
    )
    max_opposition: float = param(
        "like `max_pull`, for the part of f updates' sum that points against the other updates", 0.8, gt=0
    )

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        note = "no kappa; with equal weights, the error is at most 5f/(n - f) times the largest honest norm"
        return Bounds(breakdown=0.5, note=note)

    def starting_from(self, row: int) -> Self:
        """Raise SpecError: the norm of a model would allow attackers far too much."""
        raise SpecError(f"{self} needs updates, and peers mix whole models: use a server, or 'auto'")

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the weights, (..., n). Their sum is 1, or less if more than f updates' worth was removed."""
        weights = self._compute_factors(gram)
        min_total = float(gram.n - self.f)
        if sample_weights is not None:
            check_heaviest_weights(self, self.f, sample_weights)
            claims = cap_at_twice_median(sample_weights).numpy() if self.f else sample_weights.numpy()
            weights, min_total = weights * claims, float(np.sort(claims)[: gram.n - self.f].sum())
        return torch.from_numpy(weights / np.maximum(weights.sum(-1, keepdims=True), min_total))

    def _compute_factors(self, gram: Gram) -> Floats:
        """Return the factor of each row, (..., n), from 0 to 1."""
        products, squares = measure_products(gram)
        if not self.f:
            return np.isfinite(squares).astype(np.float64)
        edge = np.sort(squares)[..., -1 - self.f, None]
        norm_factors: Floats = np.minimum(MAX_NORM_RATIO**2 * edge, squares) / squares
        usual_norm = compute_usual_norm(squares, edge)
        scales = norm_factors / usual_norm
        return norm_factors * limit_groups(products, scales, self.f, self.max_pull, self.max_opposition)


def measure_products(gram: Gram) -> tuple[Floats, Floats]:
    """Return the inner products of the rows in a new array, and their squared norms: above 0, inf if not finite."""
    inner = gram.inner.numpy()  # `gram.products` would raise for rows with NaN or Inf
    half = inner[..., : gram.n, -1:] - inner[..., -1:, -1:] / 2
    products = inner[..., : gram.n, : gram.n] - (half + half.swapaxes(-1, -2))
    squares = np.maximum(products.diagonal(0, -2, -1), TINY)
    if gram.infinite is not None:
        squares[gram.infinite.numpy()] = np.inf
    return products, squares


def compute_usual_norm(squares: Floats, edge: Floats) -> Floats:
    """Return the root mean square of the norms, (..., 1), after their squares were cut at `edge`."""
    usual_norm: Floats = np.sqrt(np.minimum(squares, edge).sum(-1, keepdims=True) / squares.shape[-1])
    return usual_norm


def limit_groups(
    products: Floats, scales: Floats, f: int, max_pull: float, max_opposition: Floats | float, power: int = 1
) -> Floats:
    """Return the factors for pull and opposition, (..., n). `scales` change `products` to usual norms, in place.

    The factor for the opposition is raised to `power`.
    """
    _scale_rows(products, scales)
    groups, pulls = _find_groups(products, f)
    factors = _compute_limit_factors(pulls, max_pull * math.sqrt(f))
    _scale_rows(products, factors)
    oppositions = _measure_oppositions(products, groups)
    factors *= _compute_limit_factors(oppositions, max_opposition * math.sqrt(f)) ** power
    return np.minimum(factors / np.sort(factors)[..., 2 * f, None], 1.0)


def _scale_rows(products: Floats, factors: Floats) -> None:
    """Change inner products in place to those of the rows times their factors."""
    products *= factors[..., :, None]
    products *= factors[..., None, :]


def _compute_limit_factors(lengths: Floats, limit: Floats | float) -> Floats:
    return limit / np.maximum(lengths, limit)


def _find_groups(products: Floats, size: int) -> tuple[Floats, Floats]:
    """Return the group of each row as 0 and 1, (..., n, n), and the norm of its summed deviations, (..., n)."""
    n = products.shape[-1]
    half = products.sum(-1, keepdims=True) / n
    half -= half.sum(-2, keepdims=True) / (2 * n)
    centered = products - (half + half.swapaxes(-1, -2))
    costs = -centered
    costs.reshape(*costs.shape[:-2], -1)[..., :: n + 1] = -np.inf  # each row is in its own group
    groups = mask_smallest(costs, size).astype(np.float64)
    return groups, np.sqrt(np.abs(np.einsum(ROW_PRODUCTS, matmul(groups, centered), groups)))


def _measure_oppositions(products: Floats, groups: Floats) -> Floats:
    """Return how far the sum of each group points against the sum of the other rows, (..., n)."""
    others = 1.0 - groups
    with_others = matmul(others, products)
    norms = np.sqrt(np.maximum(np.einsum(ROW_PRODUCTS, with_others, others), MIN_SQUARE))
    oppositions: Floats = -np.einsum(ROW_PRODUCTS, with_others, groups) / norms
    return oppositions
