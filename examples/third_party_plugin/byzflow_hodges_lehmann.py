"""A byzflow plugin with one aggregator: the Hodges-Lehmann estimator."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

import byzflow
from byzflow.parameters import faults


@dataclass(frozen=True)
class HodgesLehmann(byzflow.CoordinateWise):
    """Take the median of the means of all pairs of updates, in each coordinate. An update also pairs with itself.

    Hodges and Lehmann, Annals of Mathematical Statistics 34 (1963), https://doi.org/10.1214/aoms/1177704172. For honest
    updates it is closer to the mean than the median is. It withstands f < 0.29 n. f only sets the smallest n. Time and
    memory grow with n squared.
    """

    name: ClassVar[str] = "hodges_lehmann"
    aliases: ClassVar[tuple[str, ...]] = ("hl",)
    paper: ClassVar[str] = "https://doi.org/10.1214/aoms/1177704172"
    shift_invariant: ClassVar[bool] = True
    f: int = faults(default=0)

    @property
    def min_senders(self) -> int:
        """about 3.41f; pairs of honest rows must be more than half of all pairs."""
        n = self.f + 1
        while 2 * (n - self.f) * (n - self.f + 1) <= n * (n + 1):
            n += 1
        return n

    def columns(self, x: Tensor) -> Tensor:
        """Return the midpoint of the two middle pair means, (n, b) -> (b,)."""
        half = x.double() / 2
        first, second = torch.triu_indices(len(x), len(x), device=x.device)
        means = (half[first] + half[second]).sort(dim=0).values
        middle = len(means) // 2
        return means[middle] if len(means) % 2 else (means[middle - 1] + means[middle]) / 2


@byzflow.hookimpl
def byzflow_aggregators() -> list[type[byzflow.Operator]]:
    """Return the operators of this package."""
    return [HodgesLehmann]
