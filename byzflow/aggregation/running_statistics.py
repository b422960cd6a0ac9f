"""BatchNorm's running statistics under "auto" at a server: a mean of the senders' changes, clipped in each element.

A sender with few batches moves its statistics only a part of the way to those of its data, so a median of the changes
lags. A fixed multiple of the median is no safe limit either: attackers overshoot by it, and the honest correction
widens the next limit. So each change is extended to its *target*, the statistics of its sender's data, and the limits
are order statistics of the changes and the targets. Excluded senders may be honest, so they count in the limits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from byzflow.aggregation.server_loss import Loss, measure_loss
from byzflow.gram import Floats

Changes = dict[Any, Floats]
MOMENTUM = 0.1  # PyTorch's default. With a smaller one, the targets fall short, which is safe
MIN_BLIND_REACH = 2.0  # without a counter; a minority then overshoots by less than half, which decays
MAX_BLIND_REACH = 6.0
MIN_VARIANCE_SHARE = 0.1  # of an honest variance, because the model divides by its root
MAX_VARIANCE_DROP = 1.5  # of a target, relative to the variance; 1 at most with `MOMENTUM`, and from 2 on unstable
EPSILON = 1e-5  # BatchNorm's default; it covers the rounding of a variance near zero
HIGH_MOMENTUM = (
    f"BatchNorm's variances fall faster than a momentum of {MOMENTUM} allows, so an attacker could make its statistics "
    'diverge: lower the momentum, name the aggregator instead of "auto", or in Flower pass buffers="median"'
)


@dataclass
class RunningStatistics:
    """The statistics of one round.

    Attributes
    ----------
    changes : for each of `senders`, the finite changes of the statistics and counters that it has sent.
    sizes : the positive weight of each sender; empty for equal weights.
    start : the statistics that the senders received; empty if they are unknown.
    tolerates_minority : whether f is the largest minority. Without `sizes`, the counted batches are then the weights:
        the limits lie close around the median, so these claims set little more than the pace.
    """

    senders: Sequence[Any]
    changes: Sequence[Changes]
    sizes: Sequence[float]
    start: Changes
    counters: Collection[Any]
    variances: Collection[Any]
    f: int
    trusted: Collection[Any]
    tolerates_minority: bool = False
    _validated: Changes = field(default_factory=dict, init=False)

    def average_changes(self, excluded: Collection[Any]) -> Changes:
        """Return the change of each statistic. Whoever is excluded, each element is between 0 and an honest target."""
        return self._validated or self._average_arrays(excluded, self.f)

    def finish_round(self, excluded: Collection[Any], update: Mapping[Any, Any]) -> Changes:
        """Return the changes that accompany this update of the weights. A minority's are refused with its step."""
        if self._validated and not any(array.any() for array in update.values()):
            self._validated = {}
        return self.average_changes(excluded)

    def validate_minority(self, excluded: Collection[Any], loss: Loss) -> None:
        """Let at most f senders change the statistics if that lowers the loss, by at most an array's largest value."""
        if not self.tolerates_minority or len(self.senders) > self.f or not self.start:
            return
        changes = self._average_arrays(excluded, (len(self.senders) - 1) // 2)
        for name, change in changes.items():
            start = self.start[name]
            limit = np.abs(start).max(initial=0)
            lowest = (MIN_VARIANCE_SHARE - 1) * start if name in self.variances else -limit
            changes[name] = np.clip(change, lowest, limit)
        if changes and measure_loss(loss, changes) < measure_loss(loss, self.average_changes(excluded)):
            self._validated = changes

    def has_high_momentum(self) -> bool:
        """Return whether more than f senders have a negative target for a variance, which no data can give."""
        count = 0
        for changes in self.changes:
            batches = self._count_batches(changes)
            if batches:
                max_drop = MAX_VARIANCE_DROP * (1 - (1 - MOMENTUM) ** batches)
                count += self._lowers_variance(changes, max_drop)
        return count > self.f

    def _lowers_variance(self, changes: Changes, share: float) -> bool:
        for name in changes.keys() & self.variances:
            variance = self.start[name] + EPSILON
            if (changes[name] < -share * variance).any():
                return True
        return False

    def _average_arrays(self, excluded: Collection[Any], f: int) -> Changes:
        names = dict.fromkeys(name for changes in self.changes for name in changes if name not in self.counters)
        is_included = np.array([node not in excluded for node in self.senders])
        is_trusted = np.array([node in self.trusted for node in self.senders])
        batches = np.array([self._count_batches(changes) for changes in self.changes])
        shares = self._compute_shares(batches)
        averages = {}
        with np.errstate(over="ignore", divide="ignore"):  # the limits remove Inf
            reaches = self._estimate_reaches(batches)
            for name in names:
                rows = [row for row, changes in enumerate(self.changes) if name in changes]
                changes = np.stack([self.changes[row][name].ravel() for row in rows])
                variance = self.start[name].ravel() if name in self.variances else None
                clipped = _clip_changes(changes, reaches[rows], f, variance)
                clipped = np.where(is_trusted[rows, None], changes, clipped)
                weights = (shares * is_included)[rows]
                weights /= weights.sum() or 1
                averages[name] = (weights[:, None] * clipped).sum(0).reshape(self.changes[rows[0]][name].shape)
        return averages

    def _count_batches(self, changes: Changes) -> float:
        counts = [changes[name].max(initial=0) for name in self.counters if name in changes]
        return float(np.ceil(max(counts, default=0)))  # a client truncates a counter that FedAvg has averaged

    def _compute_shares(self, batches: Floats) -> Floats:
        if self.sizes:
            return np.array(self.sizes, float) / max(self.sizes)
        if self.tolerates_minority and np.count_nonzero(batches) > len(batches) / 2:
            return batches / float(batches.max())
        return np.ones(len(batches))

    def _estimate_reaches(self, batches: Floats) -> Floats:
        """Return the ratio of each sender's target to its change."""
        blind_reach = 1.0
        if self.start:  # otherwise nothing keeps a variance positive
            sizes = self.sizes or [1.0]
            blind_reach = np.clip(max(sizes) / np.median(sizes), MIN_BLIND_REACH, MAX_BLIND_REACH)
        return np.where(batches > 0, 1 / (1 - (1 - MOMENTUM) ** batches), blind_reach)


def _clip_changes(changes: Floats, reaches: Floats, f: int, variance: Floats | None) -> Floats:
    """Return the changes of one array, (n, d), within their limits. Missing senders vote for no change."""
    missing = max(0, 2 * f + 1 - len(changes))
    votes = np.zeros((2, len(changes) + missing, changes.shape[1]))
    votes[:, : len(changes)] = changes, changes * reaches[:, None]
    votes.sort(1)
    clipped: Floats = changes.clip(votes[:, f].min(0), votes[:, -1 - f].max(0))
    if variance is not None:
        honest = variance + votes[0, f]
        clipped = np.maximum(clipped, MIN_VARIANCE_SHARE * honest - variance)
    return clipped
