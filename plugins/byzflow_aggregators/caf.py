"""The covariance-bound agnostic filter (CAF)."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import Mixing, faults
from byzflow.passes import filter_by_variance
from byzflow_aggregators.claims import cap_at_twice_median, check_heaviest_weights

TIE_TOLERANCE = 1e-9  # relative to all weight; without it, rounding and the order of the rows would decide ties


@dataclass(frozen=True)
class CAF(Mixing):
    """Iteratively down-weight outliers along the direction of largest variance, then average. Needs n >= 2f + 1.

    Allouah, Guerraoui and Stephan, ICML 2025. The weights are reduced step by step, at most 2f + 1 times. The weights
    with the least top variance are used. Each direction is an exact eigenvector, found in an n x n matrix. An update
    without weight does not set the scale for the others. The power iterations of ByzPy and ByzFL may never end or
    return nothing, if one update is far away or all are equal.

    The resulting weights are multiplied by `sample_weights`, capped at twice their median. Sample weights do not affect
    the direction, or a heavy update would be the first to lose its weight.
    """

    name: ClassVar[str] = "caf"
    paper: ClassVar[str] = "https://arxiv.org/abs/2505.01874"
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int = faults()

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(
            breakdown=0.5,
            note="O(f/n) times the largest eigenvalue of the honest covariance; the constant is not published",
        )

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the weights of the mean with the least top variance, (..., n)."""
        c, total = np.ones(gram.n), gram.n
        if sample_weights is not None:
            check_heaviest_weights(self, self.f, sample_weights)  # raises if f rows could claim as much as all others
            c = (sample_weights > 0).double().numpy()
            total = int(c.sum())
        best = filter_by_variance(gram, c, total - 2 * self.f + TIE_TOLERANCE * total)
        if sample_weights is None:
            return torch.from_numpy(best)
        weighted = torch.from_numpy(best) * cap_at_twice_median(sample_weights)
        return weighted / weighted.sum()
