"""Find the rank whose gradients are outliers, without a threshold that a user must set.

Where data are shuffled, healthy ranks are alike: each has the largest gradient equally often. So a rank is suspect if
it stands out more often than chance allows, and by more than unequal data explain.
"""

import math
from collections import deque
from collections.abc import Iterator
from functools import cache

import numpy as np
import torch
from torch import Tensor

from byzflow_lightning.reducer.faults.rank_statistics import CHECK_DEVICE_AND_DATA, MAX_SIZE_RATIO, Finding, FloatArray

MAX_FALSE_ALARM_PROBABILITY = 1e-9
WINDOWS = (10, 20, 40, 80, 160, 320, 640)  # latest comparisons: few show a new fault soon, many show a small one at all
MIN_SIZE_RATIO = 0.01
# Below this cosine, non-IID data explain another direction.
MIN_COSINE = 0.1


class Comparison:
    """Counts how often each of n ranks stands out, layer by layer. It finds weaker faults than `RankStatistics`."""

    def __init__(self, n: int) -> None:
        self.n = n
        self._sizes: deque[FloatArray] = deque(maxlen=WINDOWS[-1])
        self._cosines: deque[FloatArray] = deque(maxlen=WINDOWS[-1])

    @property
    def min_comparisons(self) -> int:
        """The fewest comparisons in which a rank can stand out more often than chance allows."""
        return next(window for window in WINDOWS if is_beyond_chance(window, window, self.n))

    def add_samples(self, rows: Tensor, layer_sizes: list[int], is_usable: Tensor | None = None) -> list[Finding]:
        """Compare some coordinates of each rank's gradient, (n, k), and return the faults that this shows or confirms.

        `layer_sizes` are their numbers in each layer. A rank that is not usable counts as a typical one.
        """
        usable = np.ones(self.n, dtype=bool) if is_usable is None else is_usable.numpy()
        if usable.sum() < 3:
            return []
        measured = compute_sizes_and_cosines(rows[torch.from_numpy(usable)], layer_sizes)
        for history, values in zip((self._sizes, self._cosines), measured, strict=True):
            history.append(np.full(self.n, np.median(values)))
            history[-1][usable] = values
        sizes, cosines = np.stack(self._sizes), np.stack(self._cosines)
        findings: dict[int, Finding] = {}
        for window in (window for window in reversed(WINDOWS) if window <= len(sizes)):
            for rank, kind, evidence in self._compare_window(sizes[-window:], cosines[-window:]):
                findings[rank] = Finding(rank, kind, f"{evidence}, in {window} comparisons", CHECK_DEVICE_AND_DATA)
        return list(findings.values())

    def _compare_window(self, sizes: FloatArray, cosines: FloatArray) -> Iterator[tuple[int, str, str]]:
        typical, count = np.median(sizes, 0), len(sizes)
        largest, smallest = find_unique_argmax(sizes), find_unique_argmax(-sizes)
        least_aligned = find_unique_argmax(-cosines)
        directions = np.median(cosines, 0)
        for rank in range(self.n):
            if typical[rank] > MAX_SIZE_RATIO and is_beyond_chance(int((largest == rank).sum()), count, self.n):
                if math.isfinite(typical[rank]):
                    yield rank, "large", f"gradients {typical[rank]:.3g} times as large as the others'"
            elif typical[rank] < MIN_SIZE_RATIO and is_beyond_chance(int((smallest == rank).sum()), count, self.n):
                yield rank, "zero", "hardly any gradient"
            else:
                others = float(np.median(np.delete(directions, rank)))
                is_misaligned = others > MIN_COSINE and directions[rank] < others / 4
                if is_misaligned and is_beyond_chance(int((least_aligned == rank).sum()), count, self.n):
                    yield rank, "direction", "gradients in another direction than the others'"


def compute_sizes_and_cosines(rows: Tensor, layer_sizes: list[int]) -> tuple[FloatArray, FloatArray]:
    """Return the size of each row relative to the median row, and its cosine with the sum of the others, each (n,).

    Every layer counts alike, or the largest ones would hide the others. A row with NaN or Inf has the size Inf.
    """
    rows = rows.double()
    nonfinite = ~rows.isfinite().all(1)
    if 2 * int(nonfinite.sum()) >= len(rows):  # the training has diverged, which says nothing about one rank
        return np.ones(len(rows)), np.zeros(len(rows))
    rows = rows.masked_fill(nonfinite[:, None], 0)
    layers = rows.split_with_sizes(layer_sizes, 1)
    norms = torch.stack([layer.norm(dim=1) for layer in layers], 1)
    typical = norms[~nonfinite].median(0).values
    scale = torch.where(typical > 0, typical, torch.inf)
    size = (norms / scale).square().mean(1).sqrt().masked_fill(nonfinite, torch.inf)
    rows = torch.cat([layer / norm for layer, norm in zip(layers, scale, strict=True)], 1)
    rows = torch.nn.functional.normalize(rows, dim=1)  # so that no long row decides the direction of all
    cosine = torch.nn.functional.cosine_similarity(rows, rows.sum(0) - rows, dim=1)
    median = float(np.median(size))
    return (size / median if 0 < median < math.inf else size).numpy(), cosine.numpy()


def find_unique_argmax(values: FloatArray) -> FloatArray:
    """Return which column has the largest value in each row, -1 if several have it."""
    highest = values.max(1, keepdims=True)
    return np.where((values == highest).sum(1) == 1, values.argmax(1), -1)


@cache
def is_beyond_chance(count: int, total: int, n: int) -> bool:
    """Return whether chance can hardly make one of n equal ranks stand out `count` or more times in `total`."""
    if count * n <= total:
        return False
    ways = sum(math.comb(total, k) * (n - 1) ** (total - k) for k in range(count, total + 1))
    return math.log(ways) < math.log(MAX_FALSE_ALARM_PROBABILITY) + total * math.log(n)
