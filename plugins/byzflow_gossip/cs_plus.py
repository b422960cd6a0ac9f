"""CS+, clipping by the Byzantine weight."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from byzflow.bounds import Bounds
from byzflow.gram import Floats, take_in_order
from byzflow.operators import param
from byzflow_gossip.reference import WEIGHT_SUM_TOLERANCE, BoundedWeightMixing, compute_clip_factors


@dataclass(frozen=True)
class CSPlus(BoundedWeightMixing):
    """Clip the farthest neighbours, of total weight 2b, towards the local model, then mix. Needs n >= 2f + 1.

    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418. The neighbours whose differences are
    clipped have about twice the Byzantine weight b. The breakdown point in b/mu2 is nearly the best possible. The
    argument `weights` is the node's row of the mixing matrix; by default, all weights are equal.
    """

    name: ClassVar[str] = "cs_plus"
    aliases: ClassVar[tuple[str, ...]] = ("cg_plus",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2410.10418"
    stackable: ClassVar[bool] = True
    step: float = param("mixing step size, eta_c in the paper", 1.0, gt=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="tolerates nearly the best possible b/mu2, with mu2 of the honest graph", rho=2)

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        """Return min(1, tau / distance).

        tau is the largest distance within which the rows weigh at most sum(w) - 2 b. If no distance fits, tau is 0.
        """
        b = self.compute_byzantine_weight(w)
        order = np.argsort(distances, kind="stable")
        limit = w.sum(-1, keepdims=True) - 2 * b + np.minimum(WEIGHT_SUM_TOLERANCE, b)  # the slack never exceeds b
        tau = np.where(take_in_order(w, order).cumsum(-1) <= limit, take_in_order(distances, order), 0.0).max(
            -1, keepdims=True
        )
        return self.step * compute_clip_factors(distances, np.where(b > 0, tau, np.inf))
