"""The coordinate-wise trimmed mean."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds, compute_dimension_factor, compute_min_kappa
from byzflow.errors import SpecError
from byzflow.operators import CoordinateWise, faults, param
from byzflow.ranks import RankMean, compute_weighted_trimmed_mean
from byzflow_aggregators.claims import check_heaviest_weights


@dataclass(frozen=True)
class TrimmedMean(CoordinateWise):
    """Average each coordinate after dropping its f largest and f smallest values. Needs n >= 2f + 1.

    Yin et al., ICML 2018, https://arxiv.org/abs/1803.01498. Instead of f, `beta` trims ceil(beta n) values per side. In
    Flower and FLPoison, int(beta n) may trim one value too few, because of rounding.

    With `sample_weights`, the cut on each side has the weight of the f heaviest updates together. So no f updates are
    heavier than the cut. If it is half of all weight, it raises an error. The value on the edge of the cut counts with
    the rest of its weight.
    """

    name: ClassVar[str] = "trimmed_mean"
    aliases: ClassVar[tuple[str, ...]] = ("cwtm", "coordinate_wise_trimmed_mean", "tm", "tr_mean")
    paper: ClassVar[str] = "https://arxiv.org/abs/1803.01498"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"flower": {"beta": 0.2}}
    shift_invariant: ClassVar[bool] = True
    f: int | None = faults("number of values to trim per side", None)
    beta: float | None = param("fraction of values to trim per side, in place of f", None, ge=0, lt=0.5)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.f is None and self.beta is None:
            raise SpecError("trimmed_mean needs f, an int >= 0: write trimmed_mean(f=...) or pass f=...")

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 6a(1 + a) and lambda = f/(n - f) min(2 sqrt(n - f), sqrt d), with a = f/(n - 2f).

        They hold only if it trims f values per side.
        """
        b = self.count_trimmed(n)
        if b != f:
            return Bounds(breakdown=b / n, note=f"it trims {b} per side, not f = {f}")
        a = compute_min_kappa(n, f)
        return Bounds(6 * a * (1 + a), f / (n - f) * compute_dimension_factor(n, f, d), b / n, "", ROBUST_MEAN_PAPER)

    def count_trimmed(self, n: int) -> int:
        """Return the number of values to trim per side. The tolerance makes beta = k/n trim exactly k."""
        return math.ceil(self.beta * n - 1e-9) if self.beta is not None else self.f or 0

    @property
    def min_senders(self) -> int:
        """2f + 1; with beta, the smallest n that keeps a value."""
        return next(n for n in range(1, 2**31) if 2 * self.count_trimmed(n) < n) if self.beta else 2 * (self.f or 0) + 1

    def check(self, n: int) -> None:
        """Check also that values are left: with beta, rounding up may trim all of them."""
        super().check(n)
        if 2 * self.count_trimmed(n) >= n:
            raise SpecError(f"{self} trims {self.count_trimmed(n)} values per side: nothing is left of {n}")

    def rule(self, n: int) -> RankMean:
        return RankMean(self.count_trimmed(n), n - self.count_trimmed(n))

    def columns(self, x: Tensor, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the mean of the inner ranks."""
        if sample_weights is None:
            return super().columns(x)
        cut = check_heaviest_weights(self, self.count_trimmed(len(x)), sample_weights)
        return compute_weighted_trimmed_mean(x, sample_weights, cut)
