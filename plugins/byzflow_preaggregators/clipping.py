"""Clipping to a fixed norm."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Floats, Gram
from byzflow.operators import Measures, PreAggregator, param


def compute_clip_factors(norms: Tensor, limit: Tensor | float) -> Tensor:
    """Return min(1, limit / norm), the factor that clips each row to the limit: (..., n). It is 1 for a zero row."""
    lengths = norms.numpy()
    factors = np.empty(lengths.shape)
    _write_clip_factors(lengths, limit.numpy() if isinstance(limit, Tensor) else limit, factors)
    return torch.from_numpy(factors)


def make_clipping_matrix(norms: Floats, limit: Floats | float) -> Tensor:
    """Return a diagonal matrix of the factors that clip each row to the limit, (..., n, n)."""
    *stack, n = norms.shape
    matrix = np.zeros((*stack, n, n))
    _write_clip_factors(norms, limit, matrix.reshape(*stack, n * n)[..., :: n + 1])
    return torch.from_numpy(matrix)


def _write_clip_factors(norms: Floats, limit: Floats | float, out: Floats) -> None:
    out.fill(1.0)
    np.divide(limit, norms, out=out, where=norms > limit)


@dataclass(frozen=True)
class Clipping(PreAggregator):
    """Clip each update to a norm of at most c.

    With a fixed c it is not (f, kappa)-robust, because the norms change during training. `arc` adapts to them.
    """

    name: ClassVar[str] = "clipping"
    measures: ClassVar[Measures] = "norms"
    aliases: ClassVar[tuple[str, ...]] = ("static_clipping", "norm_clipping")
    stackable: ClassVar[bool] = True
    c: float = param("maximum norm of an update", 2.0, gt=0)

    def improve(self, rest: Bounds, n: int, f: int) -> Bounds:
        """Return the breakdown point alone, because a fixed threshold is not robust."""
        return Bounds(breakdown=rest.breakdown, note="a fixed clipping threshold is not (f, kappa)-robust")

    def weights(self, gram: Gram) -> Tensor:
        """Return a diagonal matrix with the factor of each row, (..., n, n)."""
        return make_clipping_matrix(gram.squared_norms.sqrt().numpy(), self.c)
