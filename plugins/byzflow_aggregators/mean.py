"""The mean, which has no protection and is the baseline for all aggregators."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import Measures, Mixing


@dataclass(frozen=True)
class Mean(Mixing):
    """Average the updates, weighted by `sample_weights` if given. One malicious update can move the result anywhere."""

    name: ClassVar[str] = "mean"
    measures: ClassVar[Measures] = "nothing"
    aliases: ClassVar[tuple[str, ...]] = ("average", "weighted_mean")
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="one Byzantine update moves it anywhere")

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return 1/n for each row, (..., n), or the sample weights divided by their sum."""
        if sample_weights is None:
            return torch.from_numpy(np.full(gram.squares.shape, 1 / gram.n))
        return sample_weights / sample_weights.sum(-1, keepdim=True)
