"""The mixture of the honest updates that harms a known aggregator most."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.operators import param, seeded
from byzflow_attacks.candidates import NUM_REFINEMENTS, Candidates, SearchingAttack, search_by_variation

# The unit is the spread of the honest updates.
MIN_LOG2_RADIUS, MAX_LOG2_RADIUS = -1.0, 3.0


@dataclass(frozen=True)
class OptMixture(SearchingAttack):
    """Send the linear combination of the honest updates that moves the result of `against` farthest from a target.

    The target is `target` times the honest mean. With 1, each direction counts alike, and the attack tends to undo one
    honest participant. A larger value also rewards a result that points against the honest mean.

    The search is byzflow's own. It tries mixtures of the reversed mean, one honest update and random weights, at half
    to eight times the honest spread. Then it varies the best ones three times. Its random numbers are the same in each
    round, so its direction lasts. Pass `against` and `against_state` as for opt_alie.
    """

    name: ClassVar[str] = "opt_mixture"
    permutation_equivariant: ClassVar[bool] = False
    target: float = param("multiple of the honest mean from which the result is moved away", 3.0, ge=1, le=1000)
    evaluations: int = param("number of mixtures to try", 200, ge=20, le=100_000)

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Search the honest mean plus an offset in the span of the honest rows."""
        candidates.target = self.target
        mean, draws = candidates.mean, _Directions(candidates, seeded(0, self.name, 0))
        count = self.evaluations // (NUM_REFINEMENTS + 2)
        radii = torch.logspace(MIN_LOG2_RADIUS, MAX_LOG2_RADIUS, 2 * count, base=2, dtype=torch.float64)
        offsets = draws.draw_starts(2 * count) * radii[:, None]
        offset = search_by_variation(lambda x: candidates.measure_damages(mean + x), offsets, draws.vary_offsets, count)
        return mean + offset


class _Directions:
    """Random weights of the h honest rows, (count, h)."""

    def __init__(self, candidates: Candidates, generator: torch.Generator) -> None:
        self.mean, self.generator = candidates.mean, generator
        self.products = candidates.gram.products[: len(self.mean), : len(self.mean)]
        self.unit = candidates.spread or float(self.products[0, 0]) ** 0.5  # equal rows have no spread

    def draw_starts(self, count: int) -> Tensor:
        """Return directions of unit length. Each fourth is the reversed mean."""
        h = len(self.mean)
        single = torch.eye(h, dtype=torch.float64)[torch.randint(h, (count,), generator=self.generator)]
        directions = self._draw_normal(count, 1) * self._normalize(single - self.mean)
        directions -= self._draw_normal(count, 1).abs() * self._normalize(self.mean[None])
        directions += self._draw_normal(count, 1) / 2 * self._normalize(self._draw_normal(count, h))
        directions[::4] = -self.mean
        return self._normalize(directions)

    def vary_offsets(self, offsets: Tensor, step: float) -> Tensor:
        """Return the offsets with other lengths, and moved by about `step` units."""
        count, h = offsets.shape
        stretched = offsets * (step / 2 * self._draw_normal(count, 1)).exp()
        return stretched + step / 2 * self._draw_normal(count, 1) * self._normalize(self._draw_normal(count, h))

    def _draw_normal(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self.generator, dtype=torch.float64)

    def _normalize(self, weights: Tensor) -> Tensor:
        """Return the weights of combinations of unit length; 0 for one without a length."""
        norms = ((weights @ self.products) * weights).sum(1, keepdim=True).sqrt()
        return (weights * (self.unit / norms)).nan_to_num(0, 0, 0)
