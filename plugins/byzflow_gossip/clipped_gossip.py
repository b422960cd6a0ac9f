"""ClippedGossip, clipping around the own model."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from byzflow.bounds import Bounds
from byzflow.gram import Floats, take_in_order
from byzflow.operators import param
from byzflow_gossip.reference import WEIGHT_SUM_TOLERANCE, BoundedWeightMixing, compute_clip_factors


@dataclass(frozen=True)
class ClippedGossip(BoundedWeightMixing):
    """Clip each neighbour's difference from the local model to norm tau, then mix. Needs n >= 2f + 1.

    He, Karimireddy and Jaggi, 2022, https://arxiv.org/abs/2202.01545. If `tau` is not given, tau^2 = sum_S w_j r_j^2 /
    b. Here w_j is a neighbour's weight and r_j its distance. S omits the farthest neighbours, of total weight b. The
    authors' code takes the second largest distance for every b. The argument `weights` is the node's row of the mixing
    matrix; by default, all weights are equal.
    """

    name: ClassVar[str] = "clipped_gossip"
    aliases: ClassVar[tuple[str, ...]] = ("scc", "scclip")
    paper: ClassVar[str] = "https://arxiv.org/abs/2202.01545"
    stackable: ClassVar[bool] = True
    tau: float | None = param("clipping radius, in the unit of the models' norm; none: adaptive", None, ge=0)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="max b <= c gamma^2, gamma the spectral gap of the honest graph")

    @property
    def needs_byzantine_weight(self) -> bool:
        """Whether tau is computed from the distances, because none is given."""
        return self.tau is None

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        """Return min(1, tau / distance)."""
        tau = self._compute_clipping_radius(distances, w) if self.tau is None else self.tau
        return compute_clip_factors(distances, tau)

    def _compute_clipping_radius(self, distances: Floats, w: Floats) -> Floats:
        """Return the radius tau, (..., 1); inf for b = 0.

        It comes from the nearest neighbours whose weights sum to sum(w) - b, or just more.
        """
        b = self.compute_byzantine_weight(w)
        order = np.argsort(distances, kind="stable")
        weight = take_in_order(w, order)
        in_nearest_set = weight.cumsum(-1) - weight < w.sum(-1, keepdims=True) - b - WEIGHT_SUM_TOLERANCE
        squares = np.where(in_nearest_set, weight * take_in_order(distances, order) ** 2, 0.0).sum(-1, keepdims=True)
        radii: Floats = np.where(b > 0, np.sqrt(squares) / np.sqrt(np.where(b > 0, b, 1.0)), np.inf)
        return radii
