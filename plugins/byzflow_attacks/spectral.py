"""The attack on gossip along the weakest cut of the graph."""

from dataclasses import dataclass
from typing import ClassVar, Literal

from torch import Tensor

from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.operators import Mixing, param
from byzflow_attacks.dissensus import PerReceiverAttack


@dataclass(frozen=True)
class Spectral(PerReceiverAttack, Mixing):
    """In gossip, send models that push the two least connected parts of the topology apart.

    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418. Receiver i gets x_i + scale phi_i
    sum_j phi_j x_j, for models x. phi is the Fiedler vector of the honest graph, `byzflow.topology.analysis.fiedler`.
    The first input is the receiver's locally trained model. The others are those of all other honest nodes, and the
    argument `fiedler` holds phi in the order of the rows.
    """

    name: ClassVar[str] = "spectral"
    measures: ClassVar[Literal["distances", "norms", "nothing"]] = "nothing"
    paper: ClassVar[str] = "https://arxiv.org/abs/2410.10418"
    scale: float = param("strength of the attack", 10.0)

    def weights(self, gram: Gram, *, fiedler: Tensor | None = None) -> Tensor:
        """Return the weights of the honest rows, (h,): scale phi_i phi_j, and 1 more for the receiver's."""
        if fiedler is None:
            raise ExtraError(f"{self} needs fiedler, one number for each update: see byzflow.topology.analysis.fiedler")
        return gram.unit(0)[: gram.n] + self.scale * fiedler[0] * fiedler
