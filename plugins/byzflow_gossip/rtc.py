"""RTC: remove, then clip."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from byzflow.bounds import Bounds
from byzflow.gram import Floats, take_in_order
from byzflow_gossip.reference import WEIGHT_SUM_TOLERANCE, BoundedWeightMixing, compute_clip_factors


@dataclass(frozen=True)
class RTC(BoundedWeightMixing):
    """Discard the farthest neighbours, of total weight b or more; clip the rest, then mix. Needs n >= 2f + 1.

    Yang and Ghaderi, AAAI 2024. The farthest neighbours are removed until their weight is b or more. The differences of
    the others are clipped to tau, with tau^2 = sum_j w_j r_j^2 / b, for weights w_j and distances r_j. The argument
    `weights` is the node's row of the mixing matrix; by default, all weights are equal.
    """

    name: ClassVar[str] = "rtc"
    aliases: ClassVar[tuple[str, ...]] = ("remove_then_clip",)
    paper: ClassVar[str] = "https://ojs.aaai.org/index.php/AAAI/article/view/30154"
    stackable: ClassVar[bool] = True

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="for non-IID data; b must be at least the true Byzantine weight")

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        """Return 0 for removed neighbours, and min(1, tau / distance) for the others."""
        b = self.compute_byzantine_weight(w)
        order = np.argsort(-distances, kind="stable")  # the farthest first
        weight = take_in_order(w, order)
        beyond_b = weight.cumsum(-1) - weight >= b - WEIGHT_SUM_TOLERANCE  # the farther rows weigh b already
        keep = take_in_order(beyond_b, np.argsort(order)) | (b <= 0)
        near = np.where(keep, distances, 0.0)
        squares = (w * near**2).sum(-1, keepdims=True)
        tau = np.where(b > 0, np.sqrt(squares) / np.sqrt(np.where(b > 0, b, 1.0)), np.inf)
        return np.where(keep, compute_clip_factors(near, tau), 0.0)
