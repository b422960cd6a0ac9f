"""Attacks on gossip that keep neighbours apart: another vector for each receiver."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Gram
from byzflow.operators import Attack, Mixing, param


@dataclass(frozen=True)
class PerReceiverAttack(Attack):
    """Base of attacks that start from the receiver's own vector, the first row; its honest neighbours' follow."""

    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Raise SpecError unless the attacker is omniscient: it needs the receiver's vector."""
        super().__post_init__()
        if self.knowledge != "omniscient":
            raise SpecError(f"{self.name} needs the receiver's own vector: remove knowledge={self.knowledge}")


@dataclass(frozen=True)
class Isolation(PerReceiverAttack, Mixing):
    """Cancel the honest neighbours' contributions, so that gossip averaging returns the receiver's own model.

    `dissensus` with epsilon = 1. The first input is the receiver's locally trained model, the others are its honest
    neighbours'. The argument `weights` holds the receiver's mixing weights of these rows; the attackers have the
    remaining weight. Without it, all n = h + f vectors weigh the same.
    """

    name: ClassVar[str] = "isolation"
    measures: ClassVar[Literal["distances", "norms", "nothing"]] = "nothing"
    epsilon = 1.0  # as far as the honest neighbours pull, to the other side

    def weights(self, gram: Gram, *, weights: Tensor | None = None) -> Tensor:
        """Return the weights of the honest rows, (h,): 1 for the receiver's, minus the pull of the others on it."""
        n = gram.n + self.f
        pull = torch.full((gram.n,), 1 / n, dtype=torch.float64) if weights is None else weights.clone()
        attacker_weight = 1 - float(pull.sum())
        pull[0] -= pull.sum()
        receiver = gram.unit(0)[: gram.n]
        return receiver - self.epsilon / attacker_weight * pull if attacker_weight > 1e-9 else receiver


@dataclass(frozen=True)
class Dissensus(Isolation):
    """In gossip, send each receiver a model that pushes it away from its honest neighbours.

    He, Karimireddy and Jaggi, 2022, https://arxiv.org/abs/2202.01545. Receiver i gets x_i - epsilon sum_j w_ij (x_j -
    x_i) / b_i, for models x and mixing weights w. b_i is the weight of its Byzantine neighbours. Above epsilon = 1, a
    weighted mean drives the nodes apart. Rows and `weights` are those of `isolation`.
    """

    name: ClassVar[str] = "dissensus"
    paper: ClassVar[str] = "https://arxiv.org/abs/2202.01545"
    epsilon: float = param("strength of the attack; 1 cancels the pull of the honest neighbours", 1.5, gt=0)
