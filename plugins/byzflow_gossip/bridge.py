"""BRIDGE: screening of each coordinate and mixing, before the step."""

from dataclasses import dataclass
from typing import ClassVar, Literal, Self

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import SpecError
from byzflow.operators import CoordinateWise, faults, param


@dataclass(frozen=True)
class Bridge(CoordinateWise):
    """Trim the neighbours' f extremes per side and coordinate; average with the local value. Needs n >= 2f + 2.

    Fang, Yang and Bajwa, IEEE TSIPN 2022, https://arxiv.org/abs/1908.08098. This is BRIDGE-T, coordinate by coordinate.
    With screen="median", the neighbours count by their median (BRIDGE-M). Nodes first mix their models, and then take
    the step computed at the old model. A federation does this for this aggregator.
    """

    name: ClassVar[str] = "bridge"
    paper: ClassVar[str] = "https://arxiv.org/abs/1908.08098"
    shift_invariant: ClassVar[bool] = True
    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True
    mixes_first: ClassVar[bool] = True
    f: int = faults("number of neighbours that may be Byzantine")
    screen: Literal["trim", "median"] = param("screening of the neighbours' values: trimming, or their median", "trim")
    reference_index: int = param("index of the node's own model", 0, ge=0, kw_only=True)

    @property
    def min_senders(self) -> int:
        """2f + 2, and reference_index + 1."""
        return max(2 * self.f + 2, self.reference_index + 1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="needs more than 2f neighbours, and a source of f + 1 nodes in each reduced graph")

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the aggregator with the index of the own row among the rows left."""
        if self.reference_index in rejected:
            raise SpecError(f"{self}: the own model holds NaN or Inf")
        return self.starting_from(self.reference_index - sum(row < self.reference_index for row in rejected))

    def columns(self, x: Tensor) -> Tensor:
        """Return the screened mean of each column, (n, b) -> (b,)."""
        own_index = self.reference_index
        others = torch.cat([x[:own_index], x[own_index + 1 :]]).sort(0).values
        if self.screen == "median":
            middle = len(others) // 2
            screened = others[middle].double()
            if len(others) % 2 == 0:
                screened = (others[middle - 1].double() + screened) / 2
            return ((x[own_index].double() + screened) / 2).to(x.dtype)
        inliers = others[self.f : len(others) - self.f]
        return ((x[own_index].double() + inliers.sum(0, dtype=torch.float64)) / (len(inliers) + 1)).to(x.dtype)
