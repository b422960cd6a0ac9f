"""FABA: repeated removal of the farthest update."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Mixing, faults


@dataclass(frozen=True)
class FABA(Mixing):
    """Remove the update farthest from the mean, f times, then average the others. Needs n >= 2f + 1.

    Xia et al., 2019, "FABA: an algorithm for fast aggregation against Byzantine attacks".
    """

    name: ClassVar[str] = "faba"
    paper: ClassVar[str] = "https://doi.org/10.24963/ijcai.2019/670"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()

    def weights(self, gram: Gram) -> Tensor:
        """Return equal weights for the rows left."""
        keep = torch.ones(gram.n, dtype=torch.float64)
        for _ in range(self.f):
            distances = gram.squared_distances_to(keep / keep.sum())
            keep[int(torch.where(keep > 0, distances, -1.0).argmax())] = 0
        return keep / keep.sum()
