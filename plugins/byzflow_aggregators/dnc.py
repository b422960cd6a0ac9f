"""Divide and conquer."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.errors import RowsError
from byzflow.gram import Gram, smallest
from byzflow.operators import Mixing, faults, param, seeded
from byzflow.passes import find_principal_component
from byzflow_aggregators.sampling import sample_coordinates


@dataclass(frozen=True)
class DnC(Mixing):
    """Discard the floor(c f) largest outliers along the top principal component, then average. Needs n >= 2f + 1.

    Shejwalkar and Houmansadr, NDSS 2021, "Manipulating the Byzantine". With more than r coordinates, the direction is
    found on r random ones, `iters` times. Only updates that were never dropped count. If there is none, it raises an
    error, where FLPoison divides by zero. The direction is an exact eigenvector, found in an n x n matrix. Each pass
    drops updates in one direction only, so attackers with several directions may stay.
    """

    name: ClassVar[str] = "dnc"
    aliases: ClassVar[tuple[str, ...]] = ("divide_and_conquer",)
    paper: ClassVar[str] = "https://doi.org/10.14722/ndss.2021.24498"
    f: int = faults()
    c: float = param("number of updates to drop, as a multiple of f", 1.0, ge=0)
    r: int = param("number of sampled coordinates", 10_000, ge=1)
    iters: int = param("number of times that coordinates are sampled", 1, ge=1, le=10_000)
    seed: int = param("seed for sampling the coordinates", 0, ge=0)

    @property
    def num_dropped(self) -> int:
        """Number of rows dropped at a time. The tolerance corrects rounding if c f is a whole number."""
        return math.floor(self.c * self.f + 1e-9)

    @property
    def min_senders(self) -> int:
        """2f + 1, and floor(c f) + 1."""
        return max(2 * self.f, self.num_dropped) + 1

    def weights(self, gram: Gram, *, round: int = 0) -> Tensor:
        """Return equal weights for the rows that were never dropped."""
        keep = torch.ones(gram.n, dtype=torch.bool)
        uniform = keep / gram.n
        uses_all_coordinates = gram.d <= self.r
        generator = seeded(self.seed, self.name, round)
        for _ in range(1 if uses_all_coordinates else self.iters):
            sampled = gram if uses_all_coordinates else gram.part(sample_coordinates(gram.d, self.r, generator))
            _, projections = find_principal_component(sampled, uniform.double().numpy())
            outlier_scores = torch.from_numpy(projections**2)
            if gram.infinite is not None:
                outlier_scores = outlier_scores.masked_fill(gram.infinite, torch.inf)
            keep[smallest(outlier_scores, gram.n)[gram.n - self.num_dropped :]] = False
        if not bool(keep.any()):
            raise RowsError(f"{self} dropped every row in one iteration or another: lower iters or c")
        return gram.mean_of(keep.nonzero().flatten())
