"""An attack for byzflow."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

import byzflow
from byzflow.gram import Gram
from byzflow.parameters import param


@dataclass(frozen=True)
class MidpointAttack(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean for some rounds, and then a multiple of its opposite."""

    name: ClassVar[str] = "byzflow_midpoint_attack"
    delay: int = param("number of rounds before the attack begins", 5, ge=0)
    scale: float = param("norm of the attack, relative to that of the honest mean", 10.0, gt=0)

    def weights(self, gram: Gram, *, round: int = 0) -> Tensor:
        """Return the weights (n,) of the honest updates in each attacker's update. Rounds count from 0."""
        mean = gram.mean_of(range(gram.n))
        return mean if round < self.delay else -self.scale * mean


@byzflow.hookimpl
def byzflow_attacks() -> list[type[byzflow.Operator]]:
    """Return the attacks of this module."""
    return [MidpointAttack]
