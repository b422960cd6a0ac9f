"""Tests that name a faulty rank within a few steps, from its gradient's size, its weight and some of its coordinates.

Where data are shuffled, healthy ranks are alike, and their differences in one step say nothing about the next step.
"""

import math
from collections import deque
from functools import cache
from statistics import median_low
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.files.fault_file import RARE_SAMPLE
from byzflow_lightning.reducer.faults.fault_log import CHECK_DEVICE
from byzflow_lightning.reducer.step_audit import MIN_RELATIVE_WEIGHT

FloatArray = NDArray[np.float64]
Mask = NDArray[np.bool_]

JUMP_RATIO = 100.0
JUMP_HISTORY_STEPS = 100
WARMUP_JUMP_RATIO = 1e4
JUMP_WARMUP_STEPS = 10  # a history of fewer steps is too short
COMPARABLE_RATIO = 10.0  # a jump so near to its limit is weak; one so near to those of other ranks is no fault
MAX_REPEAT_PROBABILITY = 0.02
# More jumps of one rank do not all come before the others' first rare sample.
MAX_WITHDRAWN_JUMPS = 3
# For so long after NaN or a jump on most ranks, one on a single rank is a consequence.
DIVERGED_STEPS = 10
GROSS_SIZE_RATIO = 10.0
GROSS_WINDOW = 5  # steps in a row with such a size name a rank
# Non-IID data may give 2.2 times the median norm.
MAX_SIZE_RATIO = 2.5
STREAK_WINDOWS = (16, 20, 40, 80)  # steps
MIN_STREAK_SHARE = 0.75
MAX_STREAK_PROBABILITY = 2e-8
STEADY_WINDOWS = (16, 48)
STEADY_DECAY = 0.8
# These limit the mean cosine of a rank's deviation with its earlier ones. T and Z are in standard errors.
MIN_STEADY_COSINE = 0.2
MIN_STEADY_T = 7.0
MIN_STEADY_Z = 5.5
MIN_STEADY_RATIO = 1.5
# A faulty rank shifts the mean, so all others deviate a little.
MIN_STEADY_SHARE = 0.8
MIN_DEVIATION = 1e-3
MIN_SKETCH_WIDTH = 256  # coordinates of one rank
MAX_SKETCH_WIDTH = 2048
MAX_SKETCH_ELEMENTS = 1 << 16

CHECK_BATCH_AND_DEVICE = f"check this step's batch; {CHECK_DEVICE}"
CHECK_DEVICE_AND_DATA = "test or replace the device, and check this rank's data"
CHECK_RARE_SAMPLES = "look for a rare class or an outlier in the data, and keep the device"
CHECK_INPUTS = "check the scale and the unit of this rank's inputs"
CHECK_DATA = "check this rank's data; if they are corrupt, repair them or use RobustDDP(exclude_ranks=...)"


class Finding(NamedTuple):
    """A fault of a rank of the group, in the words of `FaultLog.report`."""

    rank: int
    kind: str
    evidence: str
    advice: str


class Streaks:
    """Finds ranks that are flagged in most of the latest steps, more often than chance allows."""

    def __init__(self) -> None:
        self._flags: deque[Mask] = deque(maxlen=STREAK_WINDOWS[-1])

    def add_flags(self, flags: Mask) -> dict[int, str]:
        """Add one step, (n,). Return the ranks that it confirms, each with a text such as "18 of the last 20"."""
        self._flags.append(flags)
        streaks: dict[int, str] = {}
        if not flags.any():
            return streaks
        history = np.array(self._flags)
        for window in STREAK_WINDOWS:
            if window > len(history):
                continue
            counts = history[-window:].sum(0)
            for rank in list_ranks(flags & (counts >= MIN_STREAK_SHARE * window)):
                chance = max(float(counts.mean()) / window, 1 / len(flags))
                if compute_binomial_tail(int(counts[rank]), window, round(chance, 2)) < MAX_STREAK_PROBABILITY:
                    streaks.setdefault(rank, f"{counts[rank]} of the last {window}")
        return streaks


class RankStatistics:
    """Compares n ranks in each step. Each method returns the faults that this step shows or confirms."""

    def __init__(self, n: int, memory_steps: int = 1) -> None:
        self.n = n
        self._memory_steps = memory_steps
        self._steps = 0
        self._next_weighed_step = 0
        self._peak_ratios = np.zeros(n)  # to the median, without strong jumps
        self._waiting_jumps: dict[int, list[float]] = {}  # ratios, by rank
        self._reported_jumps: dict[int, tuple[int, float]] = {}  # their number and their largest ratio, by rank
        self._largest_sizes: deque[float] = deque(maxlen=JUMP_HISTORY_STEPS)
        self._diverged_steps = 0  # that are left
        self._gross_steps = np.zeros(n, dtype=int)  # in a row
        self._is_nonfinite: Mask = np.zeros(n, dtype=bool)  # in this step
        self._overflows = Streaks()
        self._large = Streaks()
        self._ignored = Streaks()
        self._deviation_sums: Any = 0.0
        self._cosines: deque[FloatArray] = deque(maxlen=STEADY_WINDOWS[-1])

    def add_nonfinite(self, is_nonfinite: Mask, is_scaled: bool) -> list[Finding]:
        """Begin a step with the ranks that have NaN or Inf.

        Nobody is named if most ranks have them, nor for some steps after that. With a loss scale, single overflows are
        usual. A rank is then named only if it is in most of the latest steps with an overflow.
        """
        self._diverged_steps = max(0, self._diverged_steps - 1)
        self._is_nonfinite = is_nonfinite
        self._steps += 1
        if 2 * is_nonfinite.sum() > self.n:
            self._diverged_steps = 0 if is_scaled else DIVERGED_STEPS
            return []
        if self._diverged_steps or not is_nonfinite.any():
            return []
        if is_scaled:
            streaks = self._overflows.add_flags(is_nonfinite).items()
            evidence = "it had {} overflows of the loss scale"
            return [Finding(rank, "NaN", evidence.format(streak), CHECK_DEVICE_AND_DATA) for rank, streak in streaks]
        others = "the other ranks" if is_nonfinite.sum() == 1 else "most other ranks"
        evidence = f"NaN, Inf or an overflow in its gradient, and none on {others}"
        return [Finding(rank, "NaN", evidence, CHECK_BATCH_AND_DEVICE) for rank in list_ranks(is_nonfinite)]

    def add_sizes(self, sizes: FloatArray, noun: str = "norm") -> list[Finding]:
        """Add the norm of each gradient, or another size that `noun` names. Sizes that are not finite do not count.

        A "jump" is one size far above all recent ones. A further finding takes it back, once other ranks have had such
        sizes too. A rank is "large" if its size exceeds `MAX_SIZE_RATIO` times the median in most recent steps, or
        `GROSS_SIZE_RATIO` times in `GROSS_WINDOW` steps in a row. Chance must not explain that.
        """
        is_known = np.isfinite(sizes)
        median = _find_median_size(sizes, is_known)
        if median is None:
            return []
        ratios = np.where(is_known, sizes, 0) / median
        is_jump = is_strong = ratios > WARMUP_JUMP_RATIO  # a strong jump is reported at once, and a weak one waits
        if len(self._largest_sizes) >= JUMP_WARMUP_STEPS:
            limit = JUMP_RATIO * max(self._largest_sizes) / median
            is_jump = ratios > limit
            is_strong = ratios > COMPARABLE_RATIO * limit
        self._peak_ratios = np.maximum(self._peak_ratios, np.where(is_strong, 0, ratios))
        is_jump[is_jump] = [not self._is_common(rank, ratios[rank]) for rank in list_ranks(is_jump)]
        if 2 * is_jump.sum() >= is_known.sum():  # the model diverges, and no single rank is at fault
            is_jump[:] = False
            self._diverged_steps = DIVERGED_STEPS
        self._largest_sizes.append(float(sizes[is_known & ~is_jump].max()))
        self._gross_steps = np.where(ratios > GROSS_SIZE_RATIO, self._gross_steps + 1, 0)
        streaks = self._large.add_flags(ratios > MAX_SIZE_RATIO)
        has_rare_samples = bool(median_low(self._peak_ratios) > GROSS_SIZE_RATIO)
        chance = median_low(np.mean(self._large._flags, 0)) if has_rare_samples else 0  # of a large size
        is_gross = (self._gross_steps >= GROSS_WINDOW) & (chance**self._gross_steps < MAX_STREAK_PROBABILITY)
        streaks |= dict.fromkeys(list_ranks(is_gross), f"each of the last {GROSS_WINDOW}")
        jumps = {} if self._diverged_steps else self._confirm_jumps(ratios, is_jump, is_strong)

        def describe_size(rank: int) -> str:
            is_earlier_jump = rank in jumps and not is_jump[rank]
            verb = "was, in an earlier step," if is_earlier_jump else "is"
            return f"the {noun} of its gradient {verb} {jumps.get(rank, ratios[rank]):.3g} times the median"

        findings = [Finding(r, "jump", describe_size(r), CHECK_BATCH_AND_DEVICE) for r in jumps if r not in streaks]
        for rank, streak in streaks.items():
            evidence = f"{describe_size(rank)}, and was large in {streak} steps"
            findings.append(Finding(rank, "large", evidence, CHECK_DEVICE_AND_DATA))
        return findings + self._withdraw_common_jumps(jumps)

    def _withdraw_common_jumps(self, new_jumps: dict[int, float]) -> list[Finding]:
        """Add `new_jumps` to the reported ones. Take back each earlier one that other ranks have had too.

        Return a finding of the kind RARE_SAMPLE for each rank whose jumps are taken back.
        """
        reported = self._reported_jumps
        for rank, ratio in new_jumps.items():
            count, peak = reported.get(rank, (0, 0.0))
            reported[rank] = count + 1, max(peak, ratio)
        findings = []
        for rank, (count, peak) in list(reported.items()):
            if rank not in new_jumps and count <= MAX_WITHDRAWN_JUMPS and self._is_common(rank, peak):
                del reported[rank]
                self._peak_ratios[rank] = max(self._peak_ratios[rank], peak)  # now also a strong one counts
                evidence = "its jump was likely a rare sample, since other ranks have had such large gradients too"
                findings.append(Finding(rank, RARE_SAMPLE, evidence, CHECK_RARE_SAMPLES))
        return findings

    def list_waiting_jumps(self) -> dict[int, str]:
        """Return the evidence of the jumps that no other rank has had so far, and that wait for more steps."""
        evidence = (
            "the size of its gradient was {:.3g} times the median in one step, and none of another rank came near"
        )
        peaks = {rank: max(ratios) for rank, ratios in self._waiting_jumps.items()}
        return {rank: evidence.format(peak) for rank, peak in peaks.items() if not self._is_common(rank, peak)}

    def _is_common(self, rank: int, ratio: float) -> bool:
        """Return whether enough other ranks have had a ratio above `ratio / COMPARABLE_RATIO`, so that it is no fault.

        Two ranks are enough, and one in a group of three or four.
        """
        comparable = np.delete(self._peak_ratios, rank) > ratio / COMPARABLE_RATIO
        min_ranks = min(2, (self.n - 1) // 2)
        return bool(sum(comparable) >= min_ranks)

    def _confirm_jumps(self, ratios: FloatArray, is_jump: Mask, is_strong: Mask) -> dict[int, float]:
        """Add this step's jumps to the waiting ones, and return the latest ratio of each rank to report now.

        A weak jump may be the first rare sample. So it waits until the history is full, or it repeats too often for
        chance. It is dropped if other ranks have such ratios too.
        """
        for rank in list_ranks(is_jump):
            self._waiting_jumps.setdefault(rank, []).append(ratios[rank])
        waiting = {rank: own for rank, own in self._waiting_jumps.items() if not self._is_common(rank, max(own))}
        self._waiting_jumps = waiting
        has_full_history = len(self._largest_sizes) == JUMP_HISTORY_STEPS
        jumps = {}
        for rank, own_ratios in list(waiting.items()):
            repeats_too_often = self.n ** (1 - len(own_ratios)) < MAX_REPEAT_PROBABILITY
            if is_strong[rank] or has_full_history or repeats_too_often:
                jumps[rank] = own_ratios[-1]
                del waiting[rank]
        return jumps

    def add_weights(self, weights: FloatArray, is_usable: Mask) -> list[Finding]:
        """Add each rank's weight in the aggregate.

        Return the ranks whose weight stays near 0. With momentum, one decision of the aggregator lasts for
        `memory_steps` steps, so only one call in so many steps counts.
        """
        if self._memory_steps > 1 and self._steps < self._next_weighed_step:
            return []
        self._next_weighed_step = self._steps + self._memory_steps
        weights = weights * self._memory_steps
        streaks = self._ignored.add_flags(is_usable & (weights < MIN_RELATIVE_WEIGHT / self.n)).items()
        evidence = "the aggregator ignored its gradient in {} " + ("checks" if self._memory_steps > 1 else "steps")
        return [Finding(rank, "ignored", evidence.format(streak), CHECK_DEVICE_AND_DATA) for rank, streak in streaks]

    def add_sketches(self, sketches: FloatArray, is_usable: Mask) -> list[Finding]:
        """Add the same few coordinates of each gradient, (n, k). Find ranks that keep deviating in one direction.

        The size of a gradient does not count. So a small batch, which only adds noise, is not a steady difference.
        A gradient that is far too large is skipped: it would still be named here after its rank was healed.
        """
        is_usable = is_usable & np.isfinite(sketches).all(1) & (self._gross_steps == 0) & ~self._is_nonfinite
        has_heavy_tail = 2 * (self._peak_ratios > MAX_SIZE_RATIO).sum() >= self.n
        if has_heavy_tail:  # a few rare samples look like other data
            is_usable &= ~self._large._flags[-1]
        if is_usable.sum() < 3:
            return []
        directions = _normalize_rows(np.where(is_usable[:, None], sketches, 0))
        deviations = (directions - directions.sum(0) / is_usable.sum()) * is_usable[:, None]
        deviations = _normalize_rows(deviations, MIN_DEVIATION)
        if has_heavy_tail:  # all ranks without one deviate in the same direction
            deviations[is_usable] -= deviations[is_usable].mean(0)
        if isinstance(self._deviation_sums, np.ndarray):  # it is 0.0 before the first step
            self._cosines.append(np.einsum("ij,ij->i", deviations, _normalize_rows(self._deviation_sums)))
        self._deviation_sums = STEADY_DECAY * self._deviation_sums + deviations
        return self._find_steady_ranks(is_usable)

    def _find_steady_ranks(self, is_usable: Mask) -> list[Finding]:
        """Return the ranks whose deviation has followed their earlier ones for a whole window."""
        history = np.array(self._cosines)
        findings: dict[int, Finding] = {}
        for window in STEADY_WINDOWS:
            if window > len(history):
                continue
            means = history[-window:].mean(0)
            min_cosine = max(MIN_STEADY_COSINE, MIN_STEADY_SHARE * means.max())
            for rank in list_ranks(is_usable & (means > min_cosine)):
                others = float(np.median(means[is_usable & (np.arange(self.n) != rank)]))
                pooled_spread = math.sqrt(np.median(history.var(0, ddof=1)[is_usable]))
                spread = min(MIN_STEADY_T * history[-window:, rank].std(ddof=1), MIN_STEADY_Z * pooled_spread)
                if means[rank] > max(spread / math.sqrt(window), MIN_STEADY_RATIO * others):
                    evidence = (
                        f"its gradient has differed from the others' in one direction for {window} steps "
                        f"(cosine {means[rank]:.2f}, others {others:.2f})"
                    )
                    findings.setdefault(rank, Finding(rank, "steady difference", evidence, CHECK_DATA))
        return list(findings.values())


def find_far_statistics(streaks: Streaks, distances: FloatArray, is_usable: Mask) -> list[Finding]:
    """Add the distances of the ranks' running statistics from their median, and return the ranks that stay far.

    BatchNorm hides the scale and the offset of its inputs from the gradient, so only its statistics show them.
    """
    median = _find_median_size(distances, is_usable)
    if median is None:
        return []
    ratios = np.where(is_usable, distances, 0) / median
    evidence = "its running statistics deviate {:.3g} times as much as the others', and were far in {} steps"
    return [
        Finding(rank, "statistics", evidence.format(ratios[rank], streak), CHECK_INPUTS)
        for rank, streak in streaks.add_flags(ratios > GROSS_SIZE_RATIO).items()
    ]


def _find_median_size(sizes: FloatArray, is_usable: Mask) -> float | None:
    """Return the median of the usable sizes; None if they are fewer than three, or if it is 0 or NaN."""
    if is_usable.sum() < 3:
        return None
    median = float(np.median(sizes[is_usable]))
    return median if median > 0 else None


def choose_sketch_width(n: int) -> int:
    return min(MAX_SKETCH_WIDTH, max(MIN_SKETCH_WIDTH, MAX_SKETCH_ELEMENTS // n))


def choose_sketch_stride(size: int, width: int) -> int:
    """Return a distance that picks about `width` of `size` coordinates. It is odd, to vary the column of a matrix."""
    return size // width | 1


def fold_sketch(coordinates: Tensor, width: int) -> Tensor:
    """Return any number of coordinates, (..., k), as sums of a fixed number, (..., width)."""
    padded = torch.nn.functional.pad(coordinates, (0, -coordinates.shape[-1] % width))
    return padded.view(*padded.shape[:-1], padded.shape[-1] // width, width).sum(-2)


def keep_first_findings(findings: list[Finding]) -> list[Finding]:
    """Return the first finding of each rank: one fault often shows in several ways."""
    return list({finding.rank: finding for finding in reversed(findings)}.values())


def list_ranks(mask: Mask) -> list[int]:
    return [int(rank) for rank in np.flatnonzero(mask)]


def _normalize_rows(rows: FloatArray, min_norm: float = 0.0) -> FloatArray:
    """Return the rows with length 1. A row no longer than `min_norm` becomes zero."""
    norms = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    normalized: FloatArray = rows / np.where(norms > min_norm, norms, np.inf)[:, None]
    return normalized


@cache
def compute_binomial_tail(count: int, total: int, chance: float) -> float:
    """Return the probability of at least `count` hits in `total` trials, each with this chance."""
    return sum(math.comb(total, k) * chance**k * (1 - chance) ** (total - k) for k in range(count, total + 1))
