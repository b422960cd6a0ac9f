"""The geometric median, computed from the inner products of the rows."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds, compute_min_kappa
from byzflow.gram import Floats, Gram
from byzflow.operators import Mixing, faults, param
from byzflow.passes import run_weiszfeld
from byzflow_aggregators.claims import check_heaviest_weights


@dataclass(frozen=True)
class GeometricMedian(Mixing):
    """Compute the point that minimizes the sum of distances to the updates (RFA). Needs n >= 2f + 1.

    Chen et al., 2017; Pillutla et al., IEEE TSP 2022, https://arxiv.org/abs/1912.13445. Weiszfeld's iteration computes
    it. Distances are smoothed below `nu` times the typical distance, so that scaling the updates scales the result.
    ByzFL's absolute nu = 0.1 gives the mean for small updates. If the iteration reaches an update, it takes the step of
    Vardi and Zhang; ByzPy stalls there. f only sets the minimum n.
    """

    name: ClassVar[str] = "geometric_median"
    aliases: ClassVar[tuple[str, ...]] = ("rfa", "gm")
    paper: ClassVar[str] = "https://arxiv.org/abs/1912.13445"
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int | None = faults(default=None)
    nu: float = param("smoothing, relative to the typical distance between updates", 1e-6, gt=0)
    steps: int = param("maximum number of iterations", 300, ge=1, le=1_000_000)
    tol: float = param("stopping tolerance on the step, relative to the median distance", 1e-8, ge=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 4(1 + a)^2 and lambda = 1 + (n - f)/sqrt(n(n - 2f)), with a = f/(n - 2f)."""
        lam = 1 + (n - f) / math.sqrt(n * (n - 2 * f))
        return Bounds(4 * (1 + compute_min_kappa(n, f)) ** 2, lam, 0.5, "", ROBUST_MEAN_PAPER)

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the weights of the geometric median, (..., n)."""
        if sample_weights is None:
            p = np.full(gram.squares.shape, 1 / gram.n)
        else:
            check_heaviest_weights(self, self.declared, sample_weights)
            p = (sample_weights / sample_weights.sum()).numpy()
        return run_weiszfeld(gram, p, self.nu * compute_median_distance(gram), self.steps, self.tol)


def compute_median_distance(gram: Gram) -> Floats:
    """Return the median of the rows' median distances to the others, (..., 1).

    A few huge rows do not change it.
    """
    squares = gram.new_distances()
    squares.sort()  # the row itself comes first
    medians = squares[..., gram.n // 2]
    medians.sort()
    middle: Floats = medians[..., (gram.n - 1) // 2, None]
    return np.sqrt(middle)
