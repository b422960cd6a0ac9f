"""Nearest-neighbour mixing (NNM)."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds
from byzflow.gram import Gram, mask_smallest
from byzflow.operators import PreAggregator, faults


@dataclass(frozen=True)
class NNM(PreAggregator):
    """Replace each update by the mean of the n - f updates nearest to it, itself included. Needs n >= 2f + 1.

    Allouah et al., AISTATS 2023, https://arxiv.org/abs/2302.01772. The update itself is included by index: with
    duplicates or rounding, its own distance may not be the smallest.
    """

    name: ClassVar[str] = "nnm"
    aliases: ClassVar[tuple[str, ...]] = ("nearest_neighbor_mixing", "cenna")
    paper: ClassVar[str] = "https://arxiv.org/abs/2302.01772"
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int = faults()

    def improve(self, rest: Bounds, n: int, f: int) -> Bounds:
        """Return the bounds with kappa = 8f/(n - f) (kappa + 1), which is of the best order if kappa was O(1)."""
        kappa = None if rest.kappa is None else 8 * f / (n - f) * (rest.kappa + 1)
        return Bounds(kappa, None, rest.breakdown, rest.note, ROBUST_MEAN_PAPER if kappa is not None else "")

    def weights(self, gram: Gram) -> Tensor:
        """Return 1/(n - f) for the nearest neighbours of each row, (..., n, n)."""
        keep = gram.n - self.f
        weights = mask_smallest(gram.new_distances(own=-1.0), keep).astype(float)
        weights *= 1 / keep
        return torch.from_numpy(weights)
