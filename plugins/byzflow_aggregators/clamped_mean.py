"""The mean, with a bound on how hard any f updates can pull: as a whole, and at each coordinate."""

import math
from dataclasses import dataclass
from statistics import median_low
from typing import ClassVar, NamedTuple, Self

import numpy as np
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError, SpecError
from byzflow.gram import Floats, Gram
from byzflow.operators import ClampedMixing, ClampedSum, Operator, faults, param
from byzflow.passes import get_sum_order
from byzflow_aggregators.bounded_mean import MAX_NORM_RATIO, TINY, compute_usual_norm, limit_groups, measure_products
from byzflow_aggregators.claims import cap_at_twice_median, check_heaviest_weights

# No honest update has such a multiple of the (f + 1)-th largest norm.
FADING_NORM_RATIO = 20.0
SMALL_SUPPORT = 3_000  # coordinates; with fewer, the norm limits attackers, and one site's class would be cut
LOW_EVENNESS = 0.3  # the same holds below it, as with SGD: few coordinates have most of the length
MIN_EVENNESS = 1e-6
# In few coordinates, honest updates often point against each other.
SPARSE_OPPOSITION = 0.8
# The norms of more equal sites differ by chance.
MIN_TELLING_SIZE_RATIO = 1.5


class Limits(NamedTuple):
    """The limits of n updates, (..., n) each, and the slack of the fences, (...)."""

    scales: Floats
    fadings: Floats
    group_factors: Floats
    slack: Floats


@dataclass(frozen=True)
class ClampedRule(ClampedMixing):
    """Aggregator with the limits of clamped_mean."""

    fading_norm_ratio: ClassVar[float] = FADING_NORM_RATIO
    opposition_power: ClassVar[int] = 1
    f: int = faults()
    max_pull: float = param(
        "down-weights any f updates whose summed deviation from the mean exceeds this many typical update norms,"
        " times sqrt(f)",
        1.4,
        gt=0,
    )
    max_opposition: float = param(
        "like `max_pull`, for the part of f updates' sum that points against the other updates", 0.25, gt=0
    )
    margin: float = param(
        "widens each side of a coordinate's clipping interval by this multiple of its trimmed range; "
        "larger values clip honest updates less, and give attackers more room",
        0.5,
        gt=0,
    )
    slack: float = param("widens that interval further, in proportion to the typical coordinate magnitude", 0.8, gt=0)

    def limit_updates(
        self,
        products: Floats,
        squares: Floats,
        powers: Floats,
        work: Floats | float = 1.0,
        opposition_scale: Floats | float = 1.0,
    ) -> Limits:
        """Return the limits for f > 0 and at least n - f finite updates. `products` change in place.

        Each update is first divided by its `work`. `opposition_scale`, (..., 1), scales the limit of the opposition.
        """
        shapes = _measure_shapes(squares, powers)
        squares = squares / work**2
        edge = self.find_edge(squares)
        cuts = np.sqrt(np.minimum(MAX_NORM_RATIO**2 * edge, squares)) / np.sqrt(squares)
        fadings = np.minimum(self.fading_norm_ratio**2 * edge, squares) / squares

        sparseness = np.minimum(1.0, self.find_edge(shapes.sparseness))
        max_opposition = opposition_scale * np.maximum(self.max_opposition, SPARSE_OPPOSITION * sparseness)
        scales = cuts / work
        to_usual_norms = scales * fadings / compute_usual_norm(squares, edge)
        group_factors = limit_groups(
            products, to_usual_norms, self.f, self.max_pull, max_opposition, self.opposition_power
        )
        slacks = shapes.magnitudes / work * np.maximum(self.slack * shapes.evenness, shapes.sparseness**2)
        return Limits(scales, fadings, group_factors, self.find_edge(slacks)[..., 0])

    def find_edge(self, values: Floats) -> Floats:
        """Return the (f + 1)-th largest of n values, (..., 1). It is at most the largest honest one."""
        return np.sort(values)[..., -1 - self.f, None]


@dataclass(frozen=True)
class ClampedMean(ClampedRule):
    """Average the updates after clipping norms and coordinates, and down-weighting outliers. Needs n >= 2f + 1.

    Apply it to updates or gradients. For large models trained with Adam, norm clipping alone is not enough, because an
    attacker can concentrate a normal-sized update on a few decisive parameters. The method is original to byzflow. It
    ignores layer boundaries, so flat vectors give the same result.

    Let q be the (f + 1)-th largest norm.

    1. Norms are clipped to 2q. Above 20q, the update's weight is also scaled by (20q / norm)^2.
    2. The weights are scaled by the pull and opposition factors of bounded_mean, then divided by their sum or by n - f,
       whichever is larger.
    3. Each coordinate is clipped to an interval before the weighted sum. That interval spans the values left after
       dropping the f smallest and f largest. Each side grows by `margin` times this span, plus the slack.

    Thresholds are computed from each update x, and the (f + 1)-th widest applies. The typical magnitude of x is m = sum
    x^2 / sum |x|. Its evenness is e = m / sqrt(sum x^4 / sum x^2): about 0.8 with Adam, and 0.1 with SGD. Its
    sparseness s is the larger of 3000 m / sum |x| and (0.3 / e)^2. The slack is m max(`slack` e, s^2), and the
    opposition threshold is at least 0.8 min(s, 1). Small models and SGD therefore get almost no coordinate clipping,
    which would suppress classes that only one site has.

    Two bounds are proven, where B is the largest honest norm:

    - Honest values bound each clipping interval, and an attacker contributes at most 1 / (n - f) of a value within it.
      Proof: an (f + 1)-th largest value is at most the largest honest one.
    - The result's norm is at most B (1 + f (2 + sqrt((n - f) / (n - 2f))) / (n - f)). Proof: after step 1, malicious
      norms are at most 2B. Clipping moves at most f values away from zero, and not beyond n - 2f honest ones.

    No kappa exists. The weights are multiplied by `sample_weights`, capped at twice their median, or by
    `declared_sizes`. With declared sizes, each update is first normalized for the extra local steps of a larger site.
    The bounds assume that neither option is used. The audit reduces an update's weight by its clipped fraction.
    """

    name: ClassVar[str] = "clamped_mean"
    per_row: ClassVar[tuple[str, ...]] = ("declared_sizes",)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        factor = "1 + f(2 + sqrt((n - f)/(n - 2f)))/(n - f)"
        note = f"no kappa; with equal weights, the result's norm is at most ({factor}) times the largest honest norm"
        return Bounds(breakdown=0.5, note=note)

    def starting_from(self, row: int) -> Self:
        """Raise SpecError: the norm of a model would allow attackers far too much."""
        raise SpecError(f"{self} needs updates, and peers mix whole models: use a server, or 'auto'")

    def weights(
        self,
        gram: Gram,
        powers: Floats,
        *,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
    ) -> ClampedSum:
        """Return the sum.

        `declared_sizes` are facts of the server's owner; 0 marks a vote for no change. `absent_size` is in their unit.
        It votes for no change, so that a large site's absence makes no attacker stronger.
        """
        products, squares = measure_products(gram)
        shares, min_total = compute_shares(self, gram.n, sample_weights, declared_sizes)
        absent_share = compute_absent_share(absent_size, declared_sizes)
        is_finite = np.isfinite(squares).astype(np.float64)
        if not self.f:
            weights = shares * is_finite
            return ClampedSum(is_finite, weights / max(weights.sum(), TINY), 0, self.margin, math.inf)
        if is_finite.sum() < gram.n - self.f:  # only with nonfinite="keep": there is no honest norm
            return ClampedSum(np.zeros(gram.n), np.zeros(gram.n), self.f, self.margin, math.inf)

        work = np.ones(gram.n) if declared_sizes is None else estimate_work(shares, squares)
        limits = self.limit_updates(products, squares, powers, work)
        weights = shares * limits.fadings * limits.group_factors
        weights /= max(weights.sum(), min_total) + absent_share
        return ClampedSum(limits.scales, weights * work, self.f, self.margin, float(limits.slack))


def compute_shares(operator: Operator, n: int, claims: Tensor | None, sizes: Tensor | None) -> tuple[Floats, float]:
    """Return each row's weight before any limit, and the least number by which the weights are divided."""
    f = operator.declared
    if claims is not None and sizes is not None:
        raise ExtraError(f"{operator} accepts declared_sizes or the self-reported sample_weights, got both: remove one")
    if claims is not None:
        check_heaviest_weights(operator, f, claims)
        shares = cap_at_twice_median(claims).numpy() if f else claims.numpy()
    elif sizes is not None:
        shares = _normalize_sizes(sizes.double().numpy())
        return shares, float(shares.sum() - f * shares.min())
    else:
        shares = np.ones(n)
    return shares, float(np.sort(shares)[: n - f].sum())


def compute_absent_share(absent_size: float, declared_sizes: Tensor | None) -> float:
    """Return the size of the missing sites in the unit of `compute_shares`."""
    if not 0 <= absent_size < math.inf or (absent_size and declared_sizes is None):
        raise ExtraError(f"absent_size must be finite and >= 0, and needs declared_sizes, got {absent_size!r}")
    return 0.0 if declared_sizes is None else absent_size / float(declared_sizes.max())


class _Shapes(NamedTuple):
    """How each update spreads over the coordinates, (..., n) each: 0 for a row of zeros, or with NaN or Inf."""

    magnitudes: Floats
    evenness: Floats
    sparseness: Floats


def _measure_shapes(squares: Floats, powers: Floats) -> _Shapes:
    has_values = np.isfinite(squares) & (powers[..., 0] > 0)
    norms, (sums, fourths) = np.sqrt(squares[has_values]), powers[has_values].T
    inverse_roots = np.minimum(norms / sums, 1)  # of the supports
    magnitudes = norms * inverse_roots
    large_magnitudes = np.maximum(np.sqrt(fourths) / norms, magnitudes)
    shapes = np.zeros((3, *squares.shape))
    evenness = np.maximum(magnitudes / large_magnitudes, MIN_EVENNESS)
    sparseness = np.maximum(SMALL_SUPPORT * inverse_roots**2, (LOW_EVENNESS / evenness) ** 2)
    shapes[:, has_values] = magnitudes, evenness, sparseness
    return _Shapes(*shapes)


def _normalize_sizes(sizes: Floats) -> Floats:
    """Return the sizes relative to the largest. A vote for no change gets the smallest."""
    if not (np.isfinite(sizes).all() and sizes.min() >= 0 and sizes.max() > 0):
        raise ExtraError(f"declared_sizes must be finite and >= 0, and one above 0, got {sizes.min()} to {sizes.max()}")
    shares: Floats = np.maximum(sizes, sizes[sizes > 0].min()) / sizes.max()
    return np.maximum(shares, math.sqrt(TINY))


def estimate_work(sizes: Floats, squares: Floats) -> Floats:
    """Return how many times longer than that of a median site each update may be, (n,): 1 to the ratio of their sizes.

    Norms grow with the size if sites train for an epoch, and do not if they take equally many steps. So the exponent is
    measured: it is the lower median over the sites that are clearly larger or smaller than the median site. Small
    sites often have equally many batches, so the same median over the larger sites alone replaces a lower one.
    """
    log_ratios = np.log(sizes) - np.median(np.log(sizes))
    is_usable = np.isfinite(squares) & (squares > TINY)
    is_telling = is_usable & (np.abs(log_ratios) > math.log(MIN_TELLING_SIZE_RATIO))
    if not is_telling.any():
        return np.ones(len(sizes))
    log_norms = np.log(squares) / 2
    slopes = (log_norms[is_telling] - np.median(log_norms[is_usable])) / log_ratios[is_telling]
    large_slopes = slopes[log_ratios[is_telling] > 0].tolist() if get_sum_order() >= 6 else []  # for older ledgers
    exponent = np.clip(max(median_low(slopes.tolist()), median_low(large_slopes or [0.0])), 0, 1)
    work: Floats = np.exp(exponent * np.maximum(log_ratios, 0))
    return work
