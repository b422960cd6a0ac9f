"""Plain gossip, with the limits of clamped_mean on how hard any f neighbours can pull."""

import math
from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError, SpecError
from byzflow.gram import Floats, Gram
from byzflow.operators import ClampedSum, Operator, faults, param
from byzflow_aggregators.bounded_mean import MAX_NORM_RATIO, TINY, compute_usual_norm, measure_products
from byzflow_aggregators.clamped_mean import ClampedRule

MAX_UNIT_IN_OWN_STEPS = 2.0  # attackers can enlarge the distances between the nodes, but not a node's own step
MIN_UNIT = 0.01
OPPOSITION_SCALE = (
    1.25  # with the power 3, honest neighbours keep more weight than at a server, and crude attackers less
)


@dataclass(frozen=True)
class ModelMixing(Operator):
    """The parameters and the bound that clamped_gossip shares with the rules of "auto" at a peer."""

    vectors: ClassVar[tuple[str, ...]] = ("round_start",)
    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True

    f: int = faults("number of neighbours that may be Byzantine")
    reference_index: int = param("index of the node's own model", 0, ge=0, kw_only=True)

    @property
    def min_senders(self) -> int:
        """2f + 1, and reference_index + 1."""
        return max(2 * self.f + 1, self.reference_index + 1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="mixing never increases the largest honest model norm; consensus is not proven")

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the aggregator with the index of the own row among the rows left."""
        if self.reference_index in rejected:
            raise SpecError(f"{self}: the own model holds NaN or Inf")
        return self.starting_from(self.reference_index - sum(row < self.reference_index for row in rejected))


@dataclass(frozen=True)
class ClampedGossip(ModelMixing, ClampedRule):
    """Mix all models after clipping norms and coordinates, and down-weighting outliers. Needs n >= 2f + 1.

    Unlike ios, it does not discard a neighbour in every round, so it loses little accuracy on non-IID data. The method
    is original to byzflow. The argument `weights` is the node's row of the mixing matrix (default: uniform).
    `round_start` is the node's model before local training (default: its current model). A federation passes both.

    The differences from `round_start` are weighted and clipped as in clamped_mean, with these changes:

    1. The local model keeps its weight and norm, and receives the weight of missing neighbours.
    2. Weights decay above a norm of 2q instead of 20q.
    3. The opposition threshold is 1.25 times as high, and its factor is cubed. Its unit is at most twice the norm of
       the local step, and at least 1% of the typical norm.
    4. The weights are divided by their sum, but at least by 1 minus the weights of the f heaviest neighbours. The local
       model gets the rest.
    5. The result is clipped to the local model's norm or the (f + 1)-th largest model norm, whichever is larger.

    Guarantee: the result's norm is at most the largest honest model norm, because both norms of step 5 are. Only local
    steps can increase that norm, and no two honest models are farther apart than twice its value. Neither consensus nor
    convergence is proven.
    """

    name: ClassVar[str] = "clamped_gossip"
    stackable: ClassVar[bool] = True
    fading_norm_ratio: ClassVar[float] = MAX_NORM_RATIO
    opposition_power: ClassVar[int] = 3

    def weights(self, gram: Gram, powers: Floats, *, weights: Tensor | None = None) -> ClampedSum:
        """Return the sum of the models minus `round_start`. Its weights sum to 1."""
        return self._weigh_models(gram, powers, weights, 1.0)

    def _weigh_models(self, gram: Gram, powers: Floats, weights: Tensor | None, work: Floats | float) -> ClampedSum:
        """Each difference is compared with the others after a division by its `work`."""
        own = self.reference_index
        products, squares = measure_products(gram)
        is_finite = np.isfinite(squares)
        if not is_finite[..., own].all():
            raise SpecError(f"{self}: the own model holds NaN or Inf")
        shares = self._complete_weights(weights, is_finite)
        if not self.f:
            return ClampedSum(is_finite.astype(np.float64), shares, 0, self.margin, math.inf)
        if is_finite.sum(-1).min() < gram.n - self.f:  # only with nonfinite="keep": there is no honest norm
            only_own = np.eye(gram.n)[own]
            return ClampedSum(only_own, only_own, self.f, self.margin, math.inf)

        own_steps = np.sqrt(squares[..., own, None]) / compute_usual_norm(squares, self.find_edge(squares))
        unit = np.clip(MAX_UNIT_IN_OWN_STEPS * own_steps, MIN_UNIT, 1)
        limits = self.limit_updates(products, squares, powers, work, opposition_scale=OPPOSITION_SCALE * unit)
        limits.scales[..., own] = 1
        factors = limits.fadings * limits.group_factors
        factors[..., own] = 1

        heaviest = np.sort(np.delete(shares, own, -1))[..., -self.f :].sum(-1, keepdims=True)
        mixing = shares * factors
        mixing /= np.maximum(mixing.sum(-1, keepdims=True), np.maximum(1 - heaviest, TINY))
        mixing[..., own] += np.maximum(1 - mixing.sum(-1), 0)
        return ClampedSum(limits.scales, mixing, self.f, self.margin, limits.slack)

    def _complete_weights(self, weights: Tensor | None, is_finite: np.ndarray) -> Floats:
        """Return the mixing weights, (..., n). The own row gets those of missing rows, and of rows with NaN or Inf."""
        given = 1 / is_finite.shape[-1] if weights is None else weights.numpy()
        if np.min(given) < 0:
            raise ExtraError(f"{self}: the weights of neighbours must be >= 0, got {np.min(given):g}")
        shares = np.where(is_finite, given, 0.0)
        shares[..., self.reference_index] += np.maximum(1 - shares.sum(-1), 0)
        return shares
