"""Tells a failure of the whole training, such as divergence, from the failure of one rank.

A diverging model gives NaN on one rank first, and on the others some steps later. The reports of faults leave out the
steps in which most ranks fail, so only the counts of all steps show that the ranks are alike.
"""

import math
from collections import Counter
from collections.abc import Collection
from statistics import NormalDist

from byzflow_lightning.reducer.step_audit import NONFINITE

# One such step on all ranks does not explain other ones.
MIN_NONFINITE_STEPS = 2
MAX_FALSE_BLAME = 0.01  # the probability that one of several equal ranks stands out by its count


class FailureCounts:
    """How often each global rank had one `cause` of a rejection: NONFINITE, or a type of exception.

    Attributes
    ----------
    kind : the kind of the reports of this failure.
    alike : the ranks that are not to blame, because all ranks have the failure, and these no more than chance explains.
    """

    def __init__(self, cause: str, step: int) -> None:
        self._cause = cause
        self.kind = NONFINITE if cause == NONFINITE else "error"
        self.first_step = self.last_step = step
        self.alike: set[int] = set()
        self._joint_steps = 0  # in which all ranks failed; they say nothing about differences
        self._own_steps: Counter[int] = Counter()  # the other ones, by rank
        self._unexplained_steps: Counter[int] = Counter()

    def add_step(self, step: int, failed: Collection[int], ranks: Collection[int]) -> Counter[int]:
        """Count the failed ones of these ranks. Return how many more failures of single ranks are explained now."""
        self.last_step = step
        if len(failed) == len(ranks):
            self._joint_steps += 1
        else:
            self._own_steps.update(failed)
            self._unexplained_steps.update(failed)
        self.alike = self._find_alike_ranks(ranks)
        return Counter({rank: self._unexplained_steps.pop(rank, 0) for rank in self.alike})

    def _find_alike_ranks(self, ranks: Collection[int]) -> set[int]:
        fewest = min(self._own_steps[rank] for rank in ranks)
        if self._cause == NONFINITE:
            is_common = fewest + self._joint_steps >= MIN_NONFINITE_STEPS
        else:  # the first such step ends the run. Until then, each report may point to an unreadable sample
            is_common = self._joint_steps > 0
        if not is_common:
            return set()
        max_z = NormalDist().inv_cdf(1 - MAX_FALSE_BLAME / len(ranks) ** 2)  # of a sign test, for any pair of ranks
        alike = set()
        for rank in ranks:
            count = self._own_steps[rank]
            if count - fewest <= max_z * math.sqrt(count + fewest):
                alike.add(rank)
        return alike

    def describe(self) -> str:
        failure = "NaN or Inf in their gradients" if self._cause == NONFINITE else self._cause
        return f"all ranks had {failure}, beginning at global_step {self.first_step}"
