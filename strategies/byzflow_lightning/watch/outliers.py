"""Find the rank whose gradients are outliers, without a threshold that a user must set.

Where data are shuffled, healthy ranks are alike: each has the largest gradient equally often. So a rank is suspect if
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

MAX_FALSE_ALARM_PROBABILITY = 1e-9  # that one comparison names a healthy rank
WINDOWS = (10, 20, 40, 80, 160, 320, 640)  # latest comparisons: few show a new fault soon, many show a small one at all
GROSS_SIZE_RATIO, GROSS_WINDOW = 10.0, 5  # to the median gradient, in so many comparisons in a row: reported at once
MAX_SIZE_RATIO, MIN_SIZE_RATIO = 2.5, 0.01  # to the median gradient; unequal data may give 2.2
MIN_COSINE = 0.1  # of a rank's gradient with the others': below it, unequal data explain another direction
JUMP_RATIO, JUMP_HISTORY_STEPS = 100.0, 100  # to the largest gradient of any rank in so many earlier steps
JUMP_WARMUP_STEPS = 10

FloatArray = NDArray[np.float64]


class Comparison:
    """Counts how often each of n ranks stands out."""

    def __init__(self, n: int) -> None:
        self.n = n
        self.steps = 0
        self.suspects: dict[int, str] = {}  # rank -> reason
        self._sizes: deque[FloatArray] = deque(maxlen=WINDOWS[-1])
        self._cosines: deque[FloatArray] = deque(maxlen=WINDOWS[-1])
        self._norms: deque[float] = deque(maxlen=JUMP_HISTORY_STEPS)  # the largest finite one of each step
        self._anomaly_counts = np.zeros(n, dtype=int)  # steps in which a rank alone had NaN, Inf or a jump
        self._anomalous_steps = 0
        self._last_anomalous: FloatArray = np.zeros(n, dtype=bool)  # ranks, in the previous step

    @property
    def min_comparisons(self) -> int:
        """The fewest comparisons in which a rank can stand out more often than chance allows."""
        return next(window for window in WINDOWS if is_beyond_chance(window, window, self.n))

    def add_norms(self, norms: Tensor) -> None:
        """Add the norms of a small part of each rank's gradient in some steps, (steps, n)."""
        for row in norms.double().numpy():
            self.steps += 1
            anomalous = ~np.isfinite(row)
            if len(self._norms) >= JUMP_WARMUP_STEPS:
                anomalous |= row > JUMP_RATIO * max(self._norms)
            is_minority = 0 < anomalous.sum() < self.n / 2
            if self._last_anomalous.any() and anomalous.sum() > self.n / 2:
                for rank in map(int, np.flatnonzero(self._last_anomalous)):
                    self.suspects[rank] = f"NaN, Inf or a jump in step {self.steps - 1}, before all others"
            self._last_anomalous = anomalous if is_minority else np.zeros(self.n, dtype=bool)
            if is_minority:
                self._anomalous_steps += 1
                self._anomaly_counts += anomalous
            if (normal := row[~anomalous]).size:
                self._norms.append(float(normal.max()))
        for rank, count in enumerate(self._anomaly_counts.tolist()):
            if is_beyond_chance(count, self._anomalous_steps, self.n):
                self.suspects[rank] = f"NaN, Inf or a jump in {count} steps, where most others were healthy"

    def add_samples(self, rows: Tensor, layer_sizes: list[int]) -> None:
        """Compare some coordinates of each rank's gradient, (n, k). `layer_sizes` are their numbers in each layer."""
        size, cosine = compute_sizes_and_cosines(rows, layer_sizes)
        self._sizes.append(size)
        self._cosines.append(cosine)
        sizes, cosines = np.stack(self._sizes), np.stack(self._cosines)
        if len(sizes) >= GROSS_WINDOW:
            for rank in map(int, np.flatnonzero(sizes[-GROSS_WINDOW:].min(0) > GROSS_SIZE_RATIO)):
                self._report_large_gradients(rank, float(np.median(sizes[-GROSS_WINDOW:, rank])))
        for window in WINDOWS:
            if window > len(sizes):
                break
            self._compare_window(sizes[-window:], cosines[-window:])

    def _compare_window(self, sizes: FloatArray, cosines: FloatArray) -> None:
        typical, count = np.median(sizes, 0), len(sizes)
        largest, smallest = find_unique_argmax(sizes), find_unique_argmax(-sizes)
        least_aligned = find_unique_argmax(-cosines)
        directions = np.median(cosines, 0)
        for rank in range(self.n):
            if typical[rank] > MAX_SIZE_RATIO and is_beyond_chance(int((largest == rank).sum()), count, self.n):
                self._report_large_gradients(rank, float(typical[rank]))
            elif typical[rank] < MIN_SIZE_RATIO and is_beyond_chance(int((smallest == rank).sum()), count, self.n):
                self.suspects[rank] = f"hardly any gradient, until step {self.steps}"
            else:
                others = float(np.median(np.delete(directions, rank)))
                is_misaligned = others > MIN_COSINE and directions[rank] < others / 4
                if is_misaligned and is_beyond_chance(int((least_aligned == rank).sum()), count, self.n):
                    self.suspects[rank] = f"gradients in another direction than the others', until step {self.steps}"

    def _report_large_gradients(self, rank: int, size: float) -> None:
        fault = f"{size:.3g} times as large as the others'" if math.isfinite(size) else "with NaN or Inf"
        self.suspects[rank] = f"gradients {fault}, until step {self.steps}"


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
