"""BALANCE: mixing with near neighbours only."""

import math
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import param
from byzflow_gossip.reference import OwnRowAggregator


@dataclass(frozen=True)
class Balance(OwnRowAggregator):
    """Mix the local model with the mean of the neighbours within a radius that shrinks over time. Needs no f.

    Fang et al., CCS 2024, https://arxiv.org/abs/2406.10416. A neighbour counts up to a distance of gamma exp(-kappa t /
    rounds) times the local model's norm. Here t is the round. If no neighbour is that near, the local model is
    unchanged.
    """

    name: ClassVar[str] = "balance"
    paper: ClassVar[str] = "https://arxiv.org/abs/2406.10416"
    shift_invariant: ClassVar[bool] = False
    gamma: float = param("maximum distance in the first round, relative to the norm of the local model", 0.3, gt=0)
    kappa: float = param("decay rate of the maximum distance", 1.0, ge=0)
    alpha: float = param("weight of the local model", 0.5, ge=0, le=1)
    rounds: int = param("total number of rounds of the run", 100, ge=1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="needs a connected graph of the honest nodes, and no f")

    def weights(self, gram: Gram, *, round: int = 0) -> Tensor:
        """Return (n,) weights: alpha for the own row and the rest for the near ones, or 1 for the own row alone."""
        own_index = self.reference_index
        near = self.find_near_rows(gram, self.gamma * math.exp(-self.kappa * min(1.0, round / self.rounds)))
        near[own_index] = False
        result = gram.unit(own_index)[: gram.n].clone()
        if bool(near.any()):
            result *= self.alpha
            result[near] = (1 - self.alpha) / int(near.sum())
        return result

    def find_near_rows(self, gram: Gram, radius: float) -> Tensor:
        """Return which rows are within `radius` times the own norm, (n,) bool."""
        own_index = self.reference_index
        return gram.squared_distances[own_index].sqrt() <= radius * float(gram.squared_norms[own_index].sqrt())
