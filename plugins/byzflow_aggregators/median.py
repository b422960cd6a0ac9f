"""The coordinate-wise median."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds, compute_dimension_factor, compute_min_kappa
from byzflow.operators import CoordinateWise, faults
from byzflow.ranks import RankMean, compute_weighted_median, make_median_rule
from byzflow_aggregators.claims import check_heaviest_weights


@dataclass(frozen=True)
class Median(CoordinateWise):
    """Compute the coordinate-wise median; for even n, the midpoint of the two middle values. Needs n >= 2f + 1.

    Yin et al., ICML 2018, https://arxiv.org/abs/1803.01498. f only sets the minimum n. With `sample_weights`, it is
    the value with half of the weight on either side, or the midpoint of two such values. For even n, torch.median,
    ByzPy and Garfield return the lower middle value, which is biased.
    """

    name: ClassVar[str] = "median"
    aliases: ClassVar[tuple[str, ...]] = ("coordinate_wise_median", "cwmed", "cm")
    paper: ClassVar[str] = "https://arxiv.org/abs/1803.01498"
    shift_invariant: ClassVar[bool] = True
    f: int | None = faults(default=None)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 4(1 + a)^2 and lambda = n/(2(n - f)) min(2 sqrt(n - f), sqrt d).

        Here a = f/(n - 2f).
        """
        lam = n / (2 * (n - f)) * compute_dimension_factor(n, f, d)
        return Bounds(4 * (1 + compute_min_kappa(n, f)) ** 2, lam, 0.5, "", ROBUST_MEAN_PAPER)

    def rule(self, n: int) -> RankMean:
        return make_median_rule(n)

    def columns(self, x: Tensor, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the median of each column."""
        if sample_weights is None:
            return super().columns(x)
        check_heaviest_weights(self, self.declared, sample_weights)
        return compute_weighted_median(x, sample_weights)
