"""Normalisation of every update."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Measures, PreAggregator


@dataclass(frozen=True)
class Normalize(PreAggregator):
    """Scale each update to norm 1. A zero update stays zero."""

    name: ClassVar[str] = "normalize"
    measures: ClassVar[Measures] = "norms"
    stackable: ClassVar[bool] = True

    def weights(self, gram: Gram) -> Tensor:
        """Return a diagonal matrix with the factor of each row, (..., n, n)."""
        norms = gram.squared_norms.sqrt()
        return torch.diag_embed(torch.where(norms > 0, 1 / norms, 0.0))
