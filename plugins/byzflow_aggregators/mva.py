"""Minimum-variance averaging."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds, compute_min_kappa
from byzflow.gram import Gram
from byzflow.operators import Mixing, faults, param
from byzflow_aggregators.subsets import iterate_subset_batches


@dataclass(frozen=True)
class MVA(Mixing):
    """Average the subset of n - f updates with the smallest total variance. Needs n >= 2f + 1.

    From the code of Farhadkhani et al., ICML 2023, https://arxiv.org/abs/2209.10931. It is exact: every subset gets a
    score, computed from the distances alone.
    """

    name: ClassVar[str] = "mva"
    aliases: ClassVar[tuple[str, ...]] = ("minimum_variance_averaging",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2209.10931"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()
    limit: int = param("maximum number of subsets to score", 1_000_000, ge=1, le=10**9)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 4a, with a = f/(n - 2f).

        The chosen rows share n - 2f rows with any set S of n - f honest ones. Neither mean is far from the mean of
        these.
        """
        return Bounds(4 * compute_min_kappa(n, f), None, 0.5, "by the overlap of the chosen and the honest updates")

    def weights(self, gram: Gram) -> Tensor:
        """Return 1/(n - f) for the chosen rows."""
        best, chosen = torch.inf, torch.arange(gram.n - self.f)
        for batch in iterate_subset_batches(str(self), gram.n, gram.n - self.f, self.limit):
            spread = gram.squared_distances[batch[:, :, None], batch[:, None, :]].sum((1, 2))
            index = int(spread.argmin())
            if float(spread[index]) < best:
                best, chosen = float(spread[index]), batch[index]
        return gram.mean_of(chosen)
