"""Krum and Multi-Krum."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np
from torch import Tensor

from byzflow.bounds import ROBUST_MEAN_PAPER, Bounds, compute_min_kappa
from byzflow.errors import SpecError
from byzflow.gram import Floats, Gram, argsort_smallest
from byzflow.operators import Mixing, faults, param


def compute_krum_scores(gram: Gram, neighbors: int, power: int = 2) -> Floats:
    """Return (..., n): sum of distance^power to the `neighbors` nearest other rows."""
    nearest = gram.new_distances()
    if power != 2:
        nearest **= power / 2
    nearest.sort()  # the row's own distance, 0, comes first
    scores: Floats = np.add.reduce(nearest[..., 1 : neighbors + 1], -1)
    return scores


@dataclass(frozen=True)
class Krum(Mixing):
    """Select the update whose n - f - 2 nearest neighbours are closest. Needs n >= 2f + 3.

    Blanchard et al., NeurIPS 2017, https://arxiv.org/abs/1703.02757. ByzFL and ByzPy count n - f - 1 neighbours
    (`neighbors=n-f-1`). Garfield does not square the distances (power=1), and fedlib squares them twice (power=4).
    """

    name: ClassVar[str] = "krum"
    paper: ClassVar[str] = "https://arxiv.org/abs/1703.02757"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {
        "byzfl": {"neighbors": "n-f-1", "strict": False},
        "byzpy": {"neighbors": "n-f-1", "strict": False},
        "flower": {"strict": False},
        "garfield": {"neighbors": "n-f-1", "power": 1},
    }
    shift_invariant: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    f: int = faults()
    neighbors: Literal["n-f-2", "n-f-1"] = param("number of nearest neighbours in a score", "n-f-2")
    power: Literal[1, 2, 4] = param("power of the distances in a score", 2)
    strict: bool = param("if false, n >= 2f + 1 is enough as long as one neighbour counts", True)

    @property
    def min_senders(self) -> int:
        """2f + 3; 2f + 1 and one neighbour if not strict."""
        if self.strict:
            return 2 * self.f + 3
        return max(2 * self.f + 1, self.f + int(self.neighbors[-1]) + 1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return kappa = 6(1 + a) and lambda = 1 + sqrt((n - f)/(n - 2f)), with a = f/(n - 2f).

        They are proven for n - f - 1 neighbours and squared distances only.
        """
        breakdown = max(0, n - 3) / (2 * n)
        if self.neighbors != "n-f-1" or self.power != 2:
            return Bounds(breakdown=breakdown, note="proven for neighbors=n-f-1, power=2", reference=ROBUST_MEAN_PAPER)
        lam = 1 + math.sqrt((n - f) / (n - 2 * f))
        return Bounds(6 * (1 + compute_min_kappa(n, f)), lam, breakdown, "", ROBUST_MEAN_PAPER)

    def count_selected(self, n: int) -> int:
        """Return 1: the number of rows to average."""
        return 1

    def weights(self, gram: Gram) -> Tensor:
        """Return equal weights for the rows with the least scores."""
        scores = compute_krum_scores(gram, gram.n - self.f - int(self.neighbors[-1]), self.power)
        return gram.mean_of(argsort_smallest(scores, self.count_selected(gram.n)))


@dataclass(frozen=True)
class MultiKrum(Krum):
    """Average the m updates with the lowest Krum scores. Needs n >= 2f + 3.

    Blanchard et al., NeurIPS 2017, https://arxiv.org/abs/1703.02757. m is n - f - 2 unless given. With neighbors=n-f-1,
    it is n - f.
    """

    name: ClassVar[str] = "multi_krum"
    aliases: ClassVar[tuple[str, ...]] = ("mkrum",)
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {
        **Krum.presets,
        "flower": {"strict": False, "m": 1},
        "garfield": {"neighbors": "n-f-1", "power": 1, "m": "n-f-2"},
    }
    stackable: ClassVar[bool] = True
    m: int | Literal["n-f-2", "n-f"] | None = param("number of updates to average, at most n - f", None, ge=1)

    def check(self, n: int) -> None:
        super().check(n)
        if self.count_selected(n) > n - self.f:
            raise SpecError(f"{self} averages {self.count_selected(n)} updates, more than n - f = {n - self.f}")

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=max(0, n - 3) / (2 * n), note="no constant is proven here")

    def count_selected(self, n: int) -> int:
        """Return m for n rows."""
        if isinstance(self.m, int):
            return self.m
        rule = self.m or ("n-f-2" if self.neighbors == "n-f-2" else "n-f")
        return max(1, n - self.f - (2 if rule == "n-f-2" else 0))
