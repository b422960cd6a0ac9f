"""The medoid."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.gram import Gram, smallest
from byzflow.operators import Mixing, faults


@dataclass(frozen=True)
class Medoid(Mixing):
    """Select the update that minimizes the sum of distances to the others. Needs n >= 2f + 1.

    It is the geometric median, restricted to the updates. NEBULA and p2pfl call it Krum. f only sets the minimum n.
    """

    name: ClassVar[str] = "medoid"
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int | None = faults(default=None)

    def weights(self, gram: Gram) -> Tensor:
        """Return weight 1 for the medoid."""
        return gram.mean_of(smallest(gram.squared_distances.sqrt().sum(-1), 1))
