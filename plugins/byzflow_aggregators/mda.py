"""Minimum-diameter averaging, by a clique search that does not list all subsets."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import RESAM_PAPER, Bounds
from byzflow.errors import LimitExceeded
from byzflow.gram import Gram
from byzflow.operators import Mixing, faults, param


@dataclass(frozen=True)
class MDA(Mixing):
    """Average the subset of n - f updates with the smallest diameter. Needs n >= 2f + 1.

    El Mhamdi et al., ICML 2018 ("Brute"), https://arxiv.org/abs/1802.07927. The diameter is found by bisection over the
    distances. Each step searches for n - f updates that are all that close. So the C(n, f) subsets are never listed;
    for n = 40 and f = 15 there are 4e10.
    """

    name: ClassVar[str] = "mda"
    aliases: ClassVar[tuple[str, ...]] = ("brute", "minimum_diameter_averaging")
    paper: ClassVar[str] = "https://arxiv.org/abs/1802.07927"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()
    limit: int = param("maximum number of search steps", 1_000_000, ge=1, le=10**9)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return lambda = 2f/(n - f), which is reached at d = 1, and kappa = 8f^2/(n - f), which follows from it."""
        return Bounds(8 * f**2 / (n - f), 2 * f / (n - f), 0.5, "", RESAM_PAPER)

    def weights(self, gram: Gram) -> Tensor:
        """Return 1/(n - f) for the chosen rows."""
        budget = SearchBudget(str(self), self.limit)
        return gram.mean_of(_find_min_diameter_subset(gram.squared_distances, gram.n - self.f, budget))


@dataclass
class SearchBudget:
    """The number of steps that a search may still take."""

    operator: str
    steps_left: int

    def spend_step(self) -> None:
        """Count one step. Raises LimitExceeded if none is left."""
        self.steps_left -= 1
        if self.steps_left < 0:
            raise LimitExceeded(f"{self.operator}: the search reached its limit; raise limit=..., or use 'auto'")


def _find_min_diameter_subset(squared_distances: Tensor, size: int, budget: SearchBudget) -> list[int]:
    """Return the `size` rows with the least diameter.

    The diameter is the least distance at which the graph of near rows has a clique of that size.
    """
    n = len(squared_distances)
    levels = torch.unique(squared_distances).tolist()  # ascending from 0, which is the diagonal
    low, high, best = 0, len(levels) - 1, list(range(size))
    while low <= high:
        middle = (low + high) // 2
        far = (squared_distances > levels[middle]).tolist()
        conflicts = [sum(1 << j for j in range(n) if far[i][j]) for i in range(n)]
        subset = _find_independent_set(conflicts, (1 << n) - 1, n - size, budget)
        if subset is None:
            low = middle + 1
        else:
            best, high = [i for i in range(n) if subset >> i & 1][:size], middle - 1
    return best


def _find_independent_set(conflicts: list[int], candidates: int, max_dropped: int, budget: SearchBudget) -> int | None:
    """Return the candidates (a bit set) without conflicts after at most `max_dropped` are dropped, or None.

    This is a search for a vertex cover. The candidate with the most conflicts is dropped, or it is kept and its
    conflicts are dropped.
    """
    budget.spend_step()
    worst, max_conflicts, total = 0, 0, 0
    rest = candidates
    while rest:
        lowest_bit = rest & -rest
        rest ^= lowest_bit
        count = (conflicts[lowest_bit.bit_length() - 1] & candidates).bit_count()
        total += count
        if count > max_conflicts:
            max_conflicts, worst = count, lowest_bit
    if not max_conflicts:
        return candidates
    if total > 2 * max_dropped * max_conflicts:  # each drop removes at most `max_conflicts`
        return None
    if max_conflicts > max_dropped:
        return _find_independent_set(conflicts, candidates & ~worst, max_dropped - 1, budget)
    worst_conflicts = conflicts[worst.bit_length() - 1] & candidates
    with_worst = _find_independent_set(conflicts, candidates & ~worst_conflicts, max_dropped - max_conflicts, budget)
    if with_worst is not None or max_conflicts == 1:  # in a pair without other conflicts, either may be dropped
        return with_worst
    return _find_independent_set(conflicts, candidates & ~worst, max_dropped - 1, budget)
