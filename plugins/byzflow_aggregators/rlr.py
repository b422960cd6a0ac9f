"""Robust learning rate."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.operators import CoordinateWise, param
from byzflow_aggregators.sign_majority import sum_column_signs


@dataclass(frozen=True)
class RLR(CoordinateWise):
    """Average the updates, and negate each coordinate whose sign agreement is below `threshold`.

    Ozdayi, Kantarcioglu and Gel, AAAI 2021, https://arxiv.org/abs/2007.03767. The mean is kept where |sum of signs| >=
    `threshold`, and negated elsewhere. This is made against backdoors, which few updates support. It bounds nothing:
    one huge update moves the mean anywhere.
    """

    name: ClassVar[str] = "rlr"
    aliases: ClassVar[tuple[str, ...]] = ("robust_learning_rate",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2007.03767"
    threshold: float = param("minimum |sum of signs| at which a coordinate keeps its direction", ge=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="one Byzantine update moves it anywhere")

    def columns(self, x: Tensor) -> Tensor:
        """Return the mean, negated where its sign is not trusted."""
        mean = sum(x, start=x.new_zeros(x.shape[1], dtype=torch.float64)) / len(x)
        return torch.where(sum_column_signs(x).abs() >= self.threshold, mean, -mean)
