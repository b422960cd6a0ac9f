"""An attack against comparative gradient elimination (CGE)."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram, smallest
from byzflow.operators import Attack, Mixing, param
from byzflow_attacks.directions import compute_combination_norm


@dataclass(frozen=True)
class AntiCGE(Attack, Mixing):
    """Send the negated sum of the h - f smallest honest updates, scaled to just below the f-th largest honest norm.

    From Garfield (Guerraoui et al., DSN 2021). An aggregator that drops the f largest updates, such as cge, then keeps
    all malicious ones and drops honest ones.
    """

    name: ClassVar[str] = "anti_cge"
    paper: ClassVar[str] = "https://arxiv.org/abs/2010.05888"
    below: float = param("norm of the attack, relative to that of the f-th largest honest update", 0.99, gt=0, lt=1)

    @property
    def min_senders(self) -> int:
        """f + 1."""
        return self.f + 1

    def weights(self, gram: Gram) -> Tensor:
        """Return (h,) weights, equal and negative for the shortest rows."""
        weights = torch.zeros(gram.n, dtype=torch.float64)
        if self.f:
            num_kept = gram.n - self.f
            order = smallest(gram.squared_norms, num_kept + 1)
            weights[order[:num_kept]] = -1
            norm = compute_combination_norm(gram, weights)
            weights *= self.below * float(gram.squared_norms[order[num_kept]].sqrt()) / norm if norm > 0 else 0
        return weights
