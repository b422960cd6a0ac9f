"""Directions in which attacks leave the honest mean, and the vectors that they need."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import CoordinateWise
from byzflow.passes import reduce_columns
from byzflow.rows import AnyRows, Rows

Direction = Literal["std", "unit", "sign"]


@dataclass(frozen=True)
class StandardDeviation(CoordinateWise):
    """Compute the standard deviation of each coordinate, with divisor h - 1."""

    def columns(self, x: Tensor) -> Tensor:
        """Return (b,) standard deviations in float64."""
        return x.double().std(0, correction=1)


@dataclass(frozen=True)
class SignOfMean(CoordinateWise):
    """Compute the sign of the mean of each coordinate."""

    def columns(self, x: Tensor) -> Tensor:
        """Return (b,) signs: -1, 0 or 1."""
        return x.mean(0, dtype=torch.float64).sign()


@dataclass(frozen=True)
class Ones(CoordinateWise):
    """Compute a vector of ones."""

    def columns(self, x: Tensor) -> Tensor:
        return torch.ones_like(x[0])


def select_direction_pivots(direction: Direction) -> Mapping[str, CoordinateWise]:
    """Return the coordinate-wise rule for a direction that is not a mix of the rows, for `pivots` of a Mixing."""
    rules: dict[Direction, CoordinateWise] = {"std": StandardDeviation(), "sign": SignOfMean()}
    return {direction: rules[direction]} if direction in rules else {}


def compute_column_vector(rows: AnyRows, rule: CoordinateWise) -> Rows:
    """Return the result of a coordinate-wise rule as one more vector."""
    answers, _ = reduce_columns(rows, rule.columns)
    return Rows((tuple(answers[0]),), rows.layout)


def build_mean_weights(gram: Gram) -> Tensor:
    """Return the (p - 1,) weights of the mean of the rows."""
    weights = torch.zeros(gram.origin, dtype=torch.float64)
    weights[: gram.n] = 1 / gram.n
    return weights


def build_direction_weights(gram: Gram, direction: Direction) -> Tensor:
    """Return the (p - 1,) weights of a direction: -std, -mean/||mean|| or -sign(mean)."""
    if direction != "unit":
        return -gram.unit(gram.point(direction))
    mean = build_mean_weights(gram)
    norm = compute_combination_norm(gram, mean)
    return -mean / norm if norm > 0 else torch.zeros_like(mean)


def to_difference_weights(gram: Gram, weights: Tensor) -> Tensor:
    """Return weights (..., p) that sum to 0, for a difference with weights (..., p - 1)."""
    full = gram.affine(weights)
    full[..., gram.origin] -= 1
    return full


def compute_combination_norm(gram: Gram, weights: Tensor) -> float:
    """Return the norm of a combination of rows and vectors."""
    full = to_difference_weights(gram, weights)
    return float((full @ gram.inner @ full).clamp(min=0).sqrt())
