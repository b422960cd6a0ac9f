"""Smallest maximum-eigenvalue averaging."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds, compute_min_kappa
from byzflow.gram import Gram
from byzflow.operators import Mixing, faults, param
from byzflow_aggregators.subsets import SUBSETS_PER_BATCH, iterate_subset_batches


@dataclass(frozen=True)
class SMEA(Mixing):
    """Average the subset of n - f updates whose covariance has the smallest top eigenvalue. Needs n >= 2f + 1.

    Allouah et al., ICML 2023, https://arxiv.org/abs/2302.04787. It is exact. It computes the total variance of every
    subset, and the eigenvalue only if the variance does not rule the subset out. Beyond `limit` subsets there is caf,
    which has a guarantee of the same order.
    """

    name: ClassVar[str] = "smea"
    aliases: ClassVar[tuple[str, ...]] = ("mea",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2302.04787"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()
    limit: int = param("maximum number of subsets to score", 200_000, ge=1, le=10**9)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 4a, with a = f/(n - 2f). It also holds against the top eigenvalue in place of the variance."""
        return Bounds(4 * compute_min_kappa(n, f), None, 0.5, "holds for the top eigenvalue too", self.paper)

    def weights(self, gram: Gram) -> Tensor:
        """Return 1/(n - f) for the chosen rows."""
        size = gram.n - self.f
        all_subsets = torch.cat(list(iterate_subset_batches(str(self), gram.n, size, self.limit)))
        distances = gram.squared_distances
        batches = torch.split(all_subsets, SUBSETS_PER_BATCH)
        traces = torch.cat([distances[s[:, :, None], s[:, None, :]].sum((1, 2)) for s in batches]) / 2
        traces = traces / size**2
        order = torch.sort(traces, stable=True).indices
        best, chosen = torch.inf, all_subsets[order[0]]
        centering = torch.eye(size, dtype=torch.float64) - 1 / size
        for batch in torch.split(order, SUBSETS_PER_BATCH // 8):
            if float(traces[batch[0]]) / max(1, size - 1) >= best:  # the top eigenvalue is at least the average
                break
            s = all_subsets[batch]
            products = -centering @ distances[s[:, :, None], s[:, None, :]] @ centering / 2
            top = torch.linalg.eigvalsh(products)[:, -1] / size
            index = int(top.argmin())
            if float(top[index]) < best:
                best, chosen = float(top[index]), s[index]
        return gram.mean_of(chosen)
