"""Geometric trimmed sums (GTS), nearest-neighbour averaging on a graph."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from byzflow.bounds import Bounds
from byzflow.gram import Floats, take_in_order
from byzflow.operators import param
from byzflow_gossip.reference import WEIGHT_SUM_TOLERANCE, BoundedWeightMixing


@dataclass(frozen=True)
class GTS(BoundedWeightMixing):
    """Discard the farthest neighbours, of total weight b, then mix. Needs n >= 2f + 1.

    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418. It drops exactly the weight b, so the
    last neighbour may count in part. The authors' code drops that neighbour whole. The argument `weights` is the node's
    row of the mixing matrix; by default, all weights are equal.
    """

    name: ClassVar[str] = "gts"
    aliases: ClassVar[tuple[str, ...]] = ("sparse_nna",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2410.10418"
    stackable: ClassVar[bool] = True
    step: float = param("mixing step size, eta_c in the paper", 1.0, gt=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="tolerates a smaller b/mu2 than cs_plus, with mu2 of the honest graph", rho=4)

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        """Return 1 for the nearest, up to weight sum(w) - b, 0 for the farthest, and a part for the one between."""
        order = np.argsort(distances, kind="stable")
        weight = take_in_order(w, order)
        honest_weight = w.sum(-1, keepdims=True) - self.compute_byzantine_weight(w)
        remaining = np.clip(honest_weight - (weight.cumsum(-1) - weight), 0.0, weight)
        remaining[remaining < WEIGHT_SUM_TOLERANCE] = 0.0  # a rounding residue of a weight would let a row of 1e30 in
        share: Floats = take_in_order(remaining / np.where(weight > 0, weight, 1.0), np.argsort(order))
        return self.step * share
