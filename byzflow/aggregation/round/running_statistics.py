"""BatchNorm's running statistics under "auto" at a server.

Each sender's change is clipped to the range without the f lowest and f highest, which no momentum can overshoot. That
lags behind large sites, and loses rare features. So the plain mean, within wider limits, replaces it if the validation
loss prefers that. Excluded senders may be honest, so they count in the limits.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import find_counters, find_statistics, find_variances
from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.round.updates import Changes, RoundUpdates
from byzflow.aggregation.validation.server_loss import Loss, measure_loss
from byzflow.common.arrays.array_groups import group_arrays, join_group, split_group
from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.result import Aggregation
from byzflow.gram import Floats

WIDE_LIMIT_FACTOR = 6.0
# Without validation data, sites with this share of the sizes can already destroy the model.
MIN_LARGE_SHARE = 1 / 3
# A site is large above this multiple of the median size. Of nearly equal sites, f may hold a third.
MIN_LARGE_RATIO = 2.0
# A variance keeps this share of an honest one, because the model divides by its root.
MIN_VARIANCE_SHARE = 0.1
# Healthy statistics belong to the clients' weights, so they may raise the loss of the old ones a little.
MAX_RELATIVE_RISE = 0.25


class RunningStatistics:
    """The statistics of one round. If the model has none, or they stay medians, all results are empty."""

    def __init__(self, view_receiver: Callable[[], ReceiverView], updates: RoundUpdates) -> None:
        self._view_receiver = view_receiver  # the aggregator may raise f, and exclude senders
        self._updates = updates
        self._validated: Changes = {}
        self._has_loss = False
        self._counters: list[Any] = []
        self._names: list[Any] = []
        if updates.buffers and updates.senders:
            models = [updates.start] if updates.start else updates.models
            self._counters = [name for name in find_counters(models[0]) if name in updates.buffers]
            statistics = set(updates.buffers).difference(self._counters)
            statistics -= {name for name in statistics & updates.start.keys() if not is_finite(updates.start[name])}
            self._names = [name for name in find_statistics(*models) if name in statistics]
        self._variances = set(find_variances(updates.start) if self._names else ())
        self._blocks = _read_blocks(updates, self._names, self._variances)

    def average_changes(self, rejected: Collection[int] = ()) -> Changes:
        """Return the changes without the excluded senders, and without these rows."""
        f = max(self._updates.buffer_f, self._view_receiver().raised_f)
        return self._validated or self._average_arrays(f, is_plain=False, rejected=rejected)

    def measure_norms(self) -> list[float]:
        """Return the largest magnitude in each sender's statistics, or 0 without any."""
        norms = np.zeros(len(self._updates.models))
        for block in self._blocks:
            if block.start is not None:
                peaks = np.full(len(norms), np.abs(block.start).max(initial=0))
                peaks[block.rows] = np.abs(block.start + block.changes).max(1, initial=0)
                norms = np.maximum(norms, peaks)
        return list(map(float, norms))

    def finish_round(self, step: Aggregation) -> Changes:
        """Return the changes that accompany this update of the weights. A minority's are refused with its step."""
        if self._view_receiver().is_outvoted:
            return _make_zeros(self.average_changes(step.rejected))
        is_minority = len(self._updates.senders) <= self._updates.buffer_f
        if self._validated and is_minority and not any(array.any() for array in step.value.values()):
            self._validated = {}
        return self.average_changes(step.rejected)

    def validate_mean(self, loss: Loss) -> None:
        """Use the plain mean if its loss is lower. At most f senders move an array by at most its largest value."""
        self._has_loss = True
        self._validated = {}
        num_senders = len(self._updates.senders)
        is_minority = num_senders <= self._updates.buffer_f
        start = _read_changes(self._updates.start, {}, self._names)
        if not start or (is_minority and not self._view_receiver().tolerates_minority):
            return
        f = (num_senders - 1) // 2 if is_minority else self._updates.buffer_f
        changes = self._average_arrays(f, is_plain=True)
        if is_minority:
            for name, change in changes.items():
                limit = np.abs(start[name]).max(initial=0)
                lowest = (MIN_VARIANCE_SHARE - 1) * start[name] if name in self._variances else -limit
                changes[name] = np.clip(change, lowest, limit)
        if not changes:
            return
        plain_loss = measure_loss(loss, changes)
        chosen_loss = measure_loss(loss, self.average_changes())
        if plain_loss < chosen_loss:
            self._validated = changes
            chosen_loss = plain_loss
        if self._view_receiver().may_be_outvoted:
            old_loss = measure_loss(loss, _make_zeros(changes))
            if math.isnan(chosen_loss) or chosen_loss > old_loss + MAX_RELATIVE_RISE * abs(old_loss):
                self._validated = _make_zeros(changes)

    def _average_arrays(self, f: int, is_plain: bool, rejected: Collection[int] = ()) -> Changes:
        blocks = [block for block in self._blocks if block.rows]
        if not blocks:
            return {}
        senders = self._updates.senders
        member_sizes = self._updates.member_sizes
        receiver = self._view_receiver()
        excluded = list_exclusions(receiver.operator, receiver.state, senders) or {}
        unused = {*excluded, *(senders[row] for row in rejected)}
        is_trusted = np.array([receiver.trusted.get(node) == math.inf for node in senders])  # a norm bounds no variance
        sizes = np.array(self._choose_sizes(is_plain) or [1] * len(senders), float)
        shares = sizes / sizes.max() * [node not in unused for node in senders]
        max_usual_size = math.inf
        large_shares = np.zeros(len(sizes))
        if member_sizes and not self._has_loss:
            total_size = sum(member_sizes)
            is_large = (sizes > MIN_LARGE_RATIO * np.median(member_sizes)) & (shares > 0)
            large_shares = is_large * sizes / total_size
            if any(block.start is not None for block in self._blocks):
                max_usual_size = max(MIN_LARGE_SHARE * total_size, float(np.median(sizes)))
        averages: Changes = {}
        with np.errstate(over="ignore"):  # the limits remove Inf
            for block in blocks:
                rows = block.rows
                changes = block.changes
                missing = max(0, 2 * f + 1 - len(rows))  # these vote for no change
                low, high = np.sort(np.pad(changes, ((0, missing), (0, 0))), 0)[[f, -1 - f]]
                wide_limits = _widen_limits(block, low, high, is_plain)
                weights = shares[rows] / (shares[rows].sum() or 1)
                if is_plain:
                    mean = block.sum_rows(weights, changes).clip(*wide_limits)
                else:
                    wide_changes = changes.clip(*wide_limits)
                    low, high = _follow_large_sites(low, high, wide_changes, large_shares[rows])
                    is_dominant = sizes[rows, None] > max_usual_size
                    clipped = np.where(is_dominant, wide_changes, changes.clip(low, high))
                    mean = block.sum_rows(weights, np.where(is_trusted[rows, None], changes, clipped))
                averages |= split_group(mean, self._updates.models[rows[0]], block.names)
        return {name: averages[name] for name in self._names if name in averages}

    def _choose_sizes(self, is_plain: bool) -> Sequence[float]:
        if self._updates.sizes or not is_plain:
            return self._updates.sizes
        batches = list(map(self._count_batches, self._updates.models))
        return batches if np.count_nonzero(batches) > len(batches) / 2 else self._updates.examples

    def _count_batches(self, model: Mapping[Any, Any]) -> float:
        counts = [
            change.max(initial=0) for change in _read_changes(model, self._updates.origin, self._counters).values()
        ]
        return float(np.ceil(max(counts, default=0)))  # a client truncates a counter that FedAvg has averaged


class _Block(NamedTuple):
    """Statistics that the same rows have sent, side by side in float64."""

    names: list[Any]
    sizes: list[int]
    rows: list[int]
    changes: Floats
    """(rows, numbers)."""
    start: Floats | None
    is_variance: bool

    def sum_rows(self, weights: Floats, values: Floats) -> Floats:
        """Return the weighted sum of each array on its own, since BLAS rounds a column by its place."""
        spans = pairwise(accumulate(self.sizes, initial=0))
        return np.concatenate([weights @ values[:, start:stop].copy() for start, stop in spans])


def _read_blocks(updates: RoundUpdates, names: Sequence[Any], variances: Collection[Any]) -> list[_Block]:
    alike: dict[tuple[Any, ...], dict[Any, Any]] = {}
    for name in names:
        rows = tuple(row for row, model in enumerate(updates.models) if name in model)
        example = updates.start[name] if updates.start else updates.models[0][name]
        alike.setdefault((rows, name in variances, name in updates.origin), {})[name] = example
    blocks = []
    for (rows, is_variance, has_origin), arrays in alike.items():
        for group in group_arrays(arrays):
            sizes = [math.prod(arrays[name].shape) for name in group]
            changes = np.empty((len(rows), sum(sizes)))
            for change, row in zip(changes, rows, strict=True):
                change[:] = _join_floats(updates.models[row], group)
            if has_origin:
                changes -= _join_floats(updates.origin, group)
            start = _join_floats(updates.start, group) if updates.start else None
            blocks.append(_Block(group, sizes, list(rows), changes, start, is_variance))
    return blocks


def _widen_limits(block: _Block, low: Floats, high: Floats, is_plain: bool) -> tuple[Floats, Floats]:
    lowest = np.minimum(WIDE_LIMIT_FACTOR * low, 0)
    highest = np.maximum(WIDE_LIMIT_FACTOR * high, 0)
    if block.is_variance and block.start is not None:
        if is_plain:  # the few sites with a rare feature raise its variance, while the others lower it
            highest = np.maximum(highest, -lowest)
        lowest = np.maximum(lowest, MIN_VARIANCE_SHARE * (block.start + low) - block.start)
    return lowest, highest


def _join_floats(model: Mapping[Any, Any], names: Sequence[Any]) -> Floats:
    return _to_floats(join_group(model, names)).ravel()


def _read_changes(model: Mapping[Any, Any], origin: Mapping[Any, Any], names: Sequence[Any]) -> Changes:
    """Return these arrays of a model minus those of `origin`, in float64. A model may lack some."""
    return {name: _to_floats(model[name]) - _to_floats(origin.get(name, 0)) for name in names if name in model}


def _to_floats(array: Any) -> Floats:
    if isinstance(array, Tensor):
        array = array.cpu().double().numpy(force=True)
    return np.asarray(array, float)


def _follow_large_sites(low: Floats, high: Floats, changes: Floats, shares: Floats) -> tuple[Floats, Floats]:
    """Return limits that admit each change which large sites with over a third of all sizes have reached."""
    if shares.sum() <= MIN_LARGE_SHARE:
        return low, high
    low = np.minimum(low, _find_lower_third(changes, shares))
    return low, np.maximum(high, -_find_lower_third(-changes, shares))


def _find_lower_third(changes: Floats, shares: Floats) -> Floats:
    """Return the value of each column at which the shares, summed from the lowest value on, exceed a third."""
    order = changes.argsort(0)
    places = (shares[order].cumsum(0) <= MIN_LARGE_SHARE).sum(0, keepdims=True)
    last_place = len(shares) - 1  # the order of a sum can change its last bit
    rows = np.take_along_axis(order, np.minimum(places, last_place), 0)
    return np.take_along_axis(changes, rows, 0).ravel()


def _make_zeros(changes: Changes) -> Changes:
    return {name: np.zeros_like(change) for name, change in changes.items()}
