"""Mean around the median."""

from dataclasses import dataclass
from typing import ClassVar

from byzflow.bounds import RESAM_PAPER, Bounds, compute_dimension_factor
from byzflow.operators import CoordinateWise, faults
from byzflow.ranks import NearestMean, make_median_rule


@dataclass(frozen=True)
class MeaMed(CoordinateWise):
    """Average each coordinate's n - f values nearest to the median. Needs n >= 2f + 1.

    Xie, Koyejo and Gupta, 2018, https://arxiv.org/abs/1802.10116.
    """

    name: ClassVar[str] = "meamed"
    aliases: ClassVar[tuple[str, ...]] = ("mean_around_median", "mean_of_medians", "averaged_median")
    paper: ClassVar[str] = "https://arxiv.org/abs/1802.10116"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return lambda = 2f/(n - f) min(2 sqrt(n - f), sqrt d), which is reached at d = 1."""
        return Bounds(lam=2 * f / (n - f) * compute_dimension_factor(n, f, d), breakdown=f / n, reference=RESAM_PAPER)

    def rule(self, n: int) -> NearestMean:
        return NearestMean(*make_median_rule(n).ranks(n), n - self.f)
