"""Bulyan."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram, argsort_smallest
from byzflow.operators import CoordinateWise, Mixing, faults, param
from byzflow.ranks import NearestMean, make_median_rule
from byzflow_aggregators.krum import compute_krum_scores


def _select_by_iterated_krum(squared_distances: Tensor, count: int, f: int) -> list[int]:
    """Return `count` rows, each with the least Krum score of the rows that are left, in O(n^2) per row.

    The distances of each row are sorted once. A chosen row is removed from all these lists, which stay sorted.
    """
    others = squared_distances.clone().fill_diagonal_(-1).numpy()
    order = np.argsort(others, axis=1, kind="stable")[:, 1:]  # the row itself is first
    nearest = np.take_along_axis(others, order, axis=1)
    remaining = np.arange(len(others))
    selected: list[int] = []
    while len(selected) < count:
        best = int(nearest[:, : max(1, len(remaining) - f - 2)].sum(1).argmin())
        selected.append(int(remaining[best]))
        if len(remaining) == 1:
            break
        remaining = np.delete(remaining, best)
        order, nearest = np.delete(order, best, axis=0), np.delete(nearest, best, axis=0)
        keep = order != selected[-1]
        shape = (len(remaining), len(remaining) - 1)
        order, nearest = order[keep].reshape(shape), nearest[keep].reshape(shape)
    return selected


@dataclass(frozen=True)
class Bulyan(Mixing, CoordinateWise):
    """Select n - 2f updates by Krum; average each coordinate's n - 4f values nearest the median. Needs n >= 4f + 3.

    El Mhamdi, Guerraoui and Rouault, ICML 2018, https://arxiv.org/abs/1802.07927. After each selection, the scores are
    computed again for the r updates left. Each score counts max(1, r - f - 2) neighbours. The middle values are those
    nearest to the median. Flower selects all updates by the first scores (selection=oneshot), which often keeps other
    ones. The second stage of FLPoison and Garfield trims nothing.
    """

    name: ClassVar[str] = "bulyan"
    paper: ClassVar[str] = "https://arxiv.org/abs/1802.07927"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"flower": {"selection": "oneshot"}}
    kind: ClassVar[str] = "span, then coordinate"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()
    selection: Literal["iterated", "oneshot"] = param("whether to score again after each selection", "iterated")

    @property
    def min_senders(self) -> int:
        """4f + 3."""
        return 4 * self.f + 3

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=max(0, n - 3) / (4 * n), note="no constant is proven here")

    def weights(self, gram: Gram) -> Tensor:
        """Return (n - 2f, n) weights, with one selected row per line."""
        count = gram.n - 2 * self.f
        if self.selection == "oneshot":
            selected = argsort_smallest(compute_krum_scores(gram, gram.n - self.f - 2), count).tolist()
        else:
            selected = _select_by_iterated_krum(gram.squared_distances, count, self.f)
        return torch.eye(gram.n, dtype=torch.float64)[selected]

    def rule(self, n: int) -> NearestMean:
        """Return the rule for the selected rows: the mean of the values nearest to their median."""
        return NearestMean(*make_median_rule(n).ranks(n), n - 2 * self.f)
