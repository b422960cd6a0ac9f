"""FoundationFL: synthetic updates before a simple aggregator."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import CoordinateWise, Mixing, faults, param
from byzflow.ranks import RankMean, make_median_rule


@dataclass(frozen=True)
class Extreme(CoordinateWise):
    """Select the largest or smallest value of each coordinate. Only a reference point, not for use as an aggregator."""

    name: ClassVar[str] = "extreme"
    largest: bool = True

    def columns(self, x: Tensor) -> Tensor:
        """Return the extremes of the finite values."""
        sign = 1 if self.largest else -1
        return sign * (sign * x).masked_fill(~torch.isfinite(x), -torch.inf).max(0).values

    def rule(self, n: int) -> RankMean:
        return RankMean(n - 1, n) if self.largest else RankMean(0, 1)


@dataclass(frozen=True)
class FoundationFL(Mixing, CoordinateWise):
    """Duplicate the update farthest from the coordinate-wise extremes, then apply `base`. Needs n >= 2f + 1.

    Fang et al., NDSS 2025, https://arxiv.org/abs/2501.17381. The extremes are the coordinate-wise maximum and minimum
    of all updates. The update whose nearer extreme is farthest away is copied, floor(n/2) times unless m is given. Of
    the n + m values, f are trimmed per side. Far Byzantine updates set the extremes, and one of them may be copied. So
    the error has no bound.
    """

    name: ClassVar[str] = "foundation_fl"
    paper: ClassVar[str] = "https://arxiv.org/abs/2501.17381"
    kind: ClassVar[str] = "span, then coordinate"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()
    base: Literal["trimmed_mean", "median"] = param("aggregator for the updates and their copies", "trimmed_mean")
    m: int | None = param("number of copies; none: floor(n/2)", None, ge=0, le=10_000)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="the copied update can be a Byzantine one, however far away it is")

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        """The coordinate-wise maximum and minimum, to which the rows are compared."""
        return {"highest": Extreme(True), "lowest": Extreme(False)}

    def weights(self, gram: Gram) -> Tensor:
        """Return (n + m, n) weights: every row, then the copies."""
        to_extremes = [gram.squared_distances_to(gram.unit(gram.point(name))) for name in ("highest", "lowest")]
        margin = torch.minimum(*to_extremes)
        if gram.infinite is not None:
            margin = margin.masked_fill(gram.infinite, -1.0)
        copies = gram.unit(int(margin.argmax()))[: gram.n].expand(gram.n // 2 if self.m is None else self.m, -1)
        return torch.cat([torch.eye(gram.n, dtype=torch.float64), copies])

    def rule(self, n: int) -> RankMean:
        """Return the rule for rows and copies, n in all."""
        return make_median_rule(n) if self.base == "median" else RankMean(self.f, n - self.f)
