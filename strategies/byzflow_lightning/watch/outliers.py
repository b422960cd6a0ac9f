"""Find the rank whose gradients do not fit, without a threshold that a user must set.

Where data are shuffled, sound ranks are alike: each one has the largest gradient equally often. So a rank is suspect if
it stands out more often than chance allows, and by more than unequal data explain.
"""

from __future__ import annotations

import math
from collections import deque
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

CHANCE = 1e-9
"""The probability with which one comparison may name a sound rank."""
WINDOWS = (10, 20, 40, 80, 160, 320, 640)
"""Numbers of latest comparisons that are looked at: few show a new fault soon, many show a small one at all."""
GROSS, QUICK = 10.0, 5  # times the median gradient, in so many comparisons in a row: no need to wait for more
LARGER = 2.5  # times the median gradient; unequal data may give 2.2 times
VANISHED = 0.01
ALIKE = 0.1  # cosine of a rank's gradient with the others': below it, unequal data explain another direction
JUMP = 100.0  # times the largest gradient of any rank in the steps before
HISTORY = 100  # steps whose gradients a jump is compared with
FIRST = 10  # steps before a jump can be seen

Numbers = NDArray[np.float64]


class Comparison:
    """Counts how often each of n ranks stands out."""

    def __init__(self, n: int) -> None:
        self.n = n
        self.steps = 0
        self.suspects: dict[int, str] = {}
        """Rank -> what is wrong with its gradients."""
        self._sizes: deque[Numbers] = deque(maxlen=WINDOWS[-1])
        self._cosines: deque[Numbers] = deque(maxlen=WINDOWS[-1])
        self._norms: deque[float] = deque(maxlen=HISTORY)  # the largest finite one of each step
        self._strange = np.zeros(n, dtype=int)  # steps in which a rank alone had NaN, Inf or a jump
        self._events = 0
        self._last: Numbers = np.zeros(n, dtype=bool)  # ranks that were strange in the step before

    @property
    def needed(self) -> int:
        """The fewest comparisons in which a rank can stand out more often than chance allows."""
        return next(window for window in WINDOWS if unlikely(window, window, self.n))

    def add_steps(self, norms: Tensor) -> None:
        """Add the lengths of a small part of each rank's gradient in some steps, (steps, n)."""
        for row in norms.double().numpy():
            self.steps += 1
            strange = ~np.isfinite(row)
            if len(self._norms) >= FIRST:
                strange |= row > JUMP * max(self._norms)
            few = 0 < strange.sum() < self.n / 2
            if self._last.any() and strange.sum() > self.n / 2:
                for rank in map(int, np.flatnonzero(self._last)):
                    self.suspects[rank] = f"NaN, Inf or a jump in step {self.steps - 1}, before all others"
            self._last = strange if few else np.zeros(self.n, dtype=bool)
            if few:
                self._events += 1
                self._strange += strange
            if (sound := row[~strange]).size:
                self._norms.append(float(sound.max()))
        for rank in range(self.n):
            if unlikely(int(self._strange[rank]), self._events, self.n):
                told = f"NaN, Inf or a jump in {self._strange[rank]} steps, where most others were sound"
                self.suspects[rank] = told

    def add(self, rows: Tensor, parts: list[int]) -> None:
        """Compare some coordinates of each rank's gradient, (n, k). `parts` are the numbers of them in each layer."""
        size, cosine = measured(rows, parts)
        self._sizes.append(size)
        self._cosines.append(cosine)
        sizes, cosines = np.stack(self._sizes), np.stack(self._cosines)
        if len(sizes) >= QUICK:
            for rank in map(int, np.flatnonzero(sizes[-QUICK:].min(0) > GROSS)):
                self._suspect_size(rank, float(np.median(sizes[-QUICK:, rank])))
        for window in WINDOWS:
            if window > len(sizes):
                break
            self._look(sizes[-window:], cosines[-window:])

    def _look(self, sizes: Numbers, cosines: Numbers) -> None:
        """Compare the ranks over a number of comparisons."""
        usual, count = np.median(sizes, 0), len(sizes)
        largest, smallest = alone(sizes), alone(-sizes)
        another = alone(-cosines)
        directions = np.median(cosines, 0)
        for rank in range(self.n):
            if usual[rank] > LARGER and unlikely(int((largest == rank).sum()), count, self.n):
                self._suspect_size(rank, float(usual[rank]))
            elif usual[rank] < VANISHED and unlikely(int((smallest == rank).sum()), count, self.n):
                self.suspects[rank] = f"hardly any gradient, until step {self.steps}"
            else:
                others = float(np.median(np.delete(directions, rank)))
                apart = others > ALIKE and directions[rank] < others / 4
                if apart and unlikely(int((another == rank).sum()), count, self.n):
                    self.suspects[rank] = f"gradients in another direction than the others', until step {self.steps}"

    def _suspect_size(self, rank: int, size: float) -> None:
        told = (
            f"gradients {size:.3g} times as large as the others'"
            if math.isfinite(size)
            else "gradients with NaN or Inf"
        )
        self.suspects[rank] = f"{told}, until step {self.steps}"


def measured(rows: Tensor, parts: list[int]) -> tuple[Numbers, Numbers]:
    """Return the size of each row relative to the median row, and its cosine with the sum of the others, each (n,).

    Every part counts alike, or the largest layers would hide the others. A row with NaN or Inf has the size Inf.
    """
    rows = rows.double()
    bad = ~rows.isfinite().all(1)
    if 2 * int(bad.sum()) >= len(rows):  # the training is lost, and tells nothing about one rank
        return np.ones(len(rows)), np.zeros(len(rows))
    rows = rows.masked_fill(bad[:, None], 0)
    norms = torch.stack([part.norm(dim=1) for part in rows.split_with_sizes(parts, 1)], 1)
    usual = norms[~bad].median(0).values
    scale = torch.where(usual > 0, usual, torch.inf)
    size = (norms / scale).square().mean(1).sqrt().masked_fill(bad, torch.inf)
    rows = torch.cat([part / each for part, each in zip(rows.split_with_sizes(parts, 1), scale, strict=True)], 1)
    rows = torch.nn.functional.normalize(rows, dim=1)  # so that no long row decides the direction of all
    cosine = torch.nn.functional.cosine_similarity(rows, rows.sum(0) - rows, dim=1)
    middle = float(np.median(size))
    return (size / middle if 0 < middle < math.inf else size).numpy(), cosine.numpy()


def alone(values: Numbers) -> Numbers:
    """Return which column has the largest value in each row, -1 if several have it."""
    highest = values.max(1, keepdims=True)
    return np.where((values == highest).sum(1) == 1, values.argmax(1), -1)


@cache
def unlikely(count: int, total: int, n: int) -> bool:
    """Return whether one of n equal ranks stands out `count` or more times in `total` with less than CHANCE."""
    if count * n <= total:
        return False
    ways = sum(math.comb(total, k) * (n - 1) ** (total - k) for k in range(count, total + 1))
    return math.log(ways) < math.log(CHANCE) + total * math.log(n)
