"""The logged metrics of a Trainer as numbers on which ranks can agree.

Lightning reduces a metric over the ranks when it is logged or first read. A rank whose step failed has no such metric,
and would miss that collective operation. So metrics do not communicate; the ranks agree on all of them at once.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import compress
from logging import getLogger
from statistics import fmean
from typing import Any, Literal, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow_lightning import internals
from byzflow_lightning.ddp.metric_outliers import MetricOutliers, find_monitored_names, strip_step_or_epoch
from byzflow_lightning.ddp.metric_states import Estimate, MetricStates
from byzflow_lightning.reducer.agreement import (
    Numbers,
    combine_robustly,
    find_implausible_ranks,
    has_outlier,
    mark_plausible,
    sum_robustly,
)
from byzflow_lightning.reducer.host.copies import JoinedCopy

log = getLogger("byzflow_lightning")
MetricRule = Literal["pooled", "trimmed"] | None
REDUCTIONS = ("own", "mean", "sum", "max", "min")  # a value's `reduce_fx` with `sync_dist=True`, else "own"
EXCLUDED = "excluded"  # the key by which an excluded rank marks its numbers
MAX_ALIKE_RATIO = 2.0


def mark_synced(value: Tensor, *_: Any, **__: Any) -> Tensor:
    """Return the value unchanged. As `sync_dist_fn`, it marks a metric that was logged with `sync_dist=True`."""
    return value


def mark_unsynced(value: Tensor, *_: Any, **__: Any) -> Tensor:
    """Return the value unchanged. As `sync_dist_fn`, it marks a metric that was logged without `sync_dist`."""
    return value


class NewValue(NamedTuple):
    """A result of Lightning on which the ranks have not agreed yet."""

    entry: Any
    names: Sequence[str]
    tensor: Tensor  # which callbacks, schedulers and loggers all hold
    cache: Any  # the object that the entry's next value replaces


class LoggedMetrics:
    """Combines the values that the ranks' modules log. Lightning does not sync them until `release`.

    With f = 0 the result is Lightning's, except for ranks with NaN or without a value. With f > 0, a value that may
    control the run is a trimmed mean over the ranks: a mean during `fit`, and anything that is monitored. Other values
    stay exact unless a rank is an outlier. By default, "auto" trims nothing, and only leaves out faulty ranks.

    With the rule "trimmed", unpooled values are trimmed means. None becomes "pooled", with a warning, when they differ
    by more than chance.
    """

    def __init__(self, trainer: Any, states: MetricStates, rule: str | None = None) -> None:
        self.trainer = trainer
        self.states = states
        self.rule = rule
        self.f = states.agreement.f
        self.n = states.agreement.group.size()
        self.is_muted = False  # whether `log` does nothing
        self._tensors: dict[str, tuple[Tensor, float]] = {}  # each with this rank's own value
        self._started: tuple[list[NewValue], JoinedCopy] = [], JoinedCopy([])
        self._maybe_derived: set[str] = set()  # names that were logged after torchmetrics had computed other numbers
        self._always_pooled: set[str] = set()  # names of torchmetrics that only get `update`, which 0.1 pooled too
        self._last: Numbers = {}  # the last finite agreed value of each "KIND NAME"
        for results in internals.list_result_collections(self.trainer):
            results.log = partial(self._log_without_sync, type(results).log.__get__(results))

    def release(self) -> None:
        for results in internals.list_result_collections(self.trainer):
            vars(results).pop("log", None)

    def _log_without_sync(self, log: Any, *args: Any, sync_dist: bool = False, **options: Any) -> None:
        """Call Lightning's `log` with a marker as its function of sync, so that the value does not communicate.

        A value that is synced over a group of the program's own is left to Lightning.
        """
        if sync_dist and options.get("sync_dist_group") not in (None, dist.group.WORLD):
            log(*args, sync_dist=True, **options)
        elif not self.is_muted:
            marker = mark_synced if sync_dist else mark_unsynced
            log(*args, **options | {"sync_dist": True, "sync_dist_fn": marker})

    def start_copy(self) -> None:
        """Begin to copy the new values of this step to the host."""
        values = list(self._iter_new_values(on_step=True, synced_only=False))
        self._started = values, JoinedCopy([value.tensor for value in values])

    def _read_numbers(self, values: list[NewValue]) -> list[float]:
        """Return the numbers of all values, with at most one wait for the device."""
        started, copy = self._started
        self._started = [], JoinedCopy([])
        started_ids = {id(value.cache) for value in started}
        rest = [value for value in values if id(value.cache) not in started_ids]
        rest_on_host = JoinedCopy([value.tensor for value in rest]).read()
        on_host = dict(zip([id(value.cache) for value in started + rest], copy.read() + rest_on_host, strict=True))
        return [float(on_host[id(value.cache)].detach()) for value in values]

    def collect_new_values(self, on_step: bool, synced_only: bool = False) -> Numbers:
        """Return the newly logged values as {"KIND NAME": number}.

        KIND is the value's reduction, "weight" or "estimate". It is "score" for the estimate of a metric that says
        whether higher is better.

        Each value is returned only once. Its tensor is kept, for `write_agreed_values` to fill.
        """
        numbers: dict[str, float] = {}
        self._tensors = {}
        self._maybe_derived = set()
        values = list(self._iter_new_values(on_step, synced_only))
        for (entry, names, tensor, cache), value in zip(values, self._read_numbers(values), strict=True):
            vars(entry)[f"agreed on_step={on_step}"] = cache  # a sum that is summed again would grow
            reduction = _get_reduction(entry)
            by_kind = {reduction: value}
            if reduction == "mean" and not on_step:
                by_kind["weight"] = float(entry.cumulated_batch_size)
            estimate = self._find_estimate(entry, value, reduction, on_step)
            if estimate is not None:
                kind = "score" if estimate.is_score else "estimate"
                by_kind[kind] = estimate.value
                if not estimate.was_called:
                    self._always_pooled.update(names)
            elif not on_step and self.states.estimates and _is_computed_at_end(entry):
                self._maybe_derived.update(names)
            for name in names:
                self._tensors[name] = tensor, value
                numbers |= {f"{kind} {name}": number for kind, number in by_kind.items()}
        if (numbers or not synced_only) and self.states.is_rank_excluded():
            numbers[EXCLUDED] = 1.0
        return numbers

    def _find_estimate(self, entry: Any, value: float, reduction: str, on_step: bool) -> Estimate | None:
        """Return this rank's estimate of a logged value, if a metric of torchmetrics computed it over all ranks."""
        if not entry.is_tensor:  # the metric itself was logged, and not a number
            if on_step:
                return None
            # A metric that is composed of others has no estimate of its own.
            return self.states.find_estimate(value, entry.value) or self.states.find_estimate(value)
        if reduction not in ("own", "mean") or not self.states.estimates:
            return None
        if on_step or _is_computed_at_end(entry):
            return self.states.find_estimate(value)
        return None

    def _iter_new_values(self, on_step: bool, synced_only: bool) -> Iterator[NewValue]:
        """Yield the single numbers that were logged with a marker, and that `collect_new_values` has not yet taken."""
        results = internals.get_active_results(self.trainer)
        for entry in list((results or {}).values()):
            markers = (mark_synced,) if synced_only else (mark_synced, mark_unsynced)
            if entry.has_reset or entry.meta.sync.rank_zero_only or entry.meta.sync.fn not in markers:
                continue
            tensor, cache = internals.compute_logged_value(results, entry, on_step)
            is_new = vars(entry).get(f"agreed on_step={on_step}") is not cache
            if isinstance(tensor, Tensor) and tensor.numel() == 1 and is_new:
                yield NewValue(entry, internals.list_logged_names(results, entry, on_step), tensor, cache)

    def write_agreed_values(self, rank_numbers: list[Numbers], on_step: bool, has_failed: bool) -> None:
        """Write the agreed values into the collected tensors, and add those that this rank could not log.

        A name that at most f ranks send is ignored, because attackers may have invented it. `has_failed` tells
        whether any step of this rank has failed so far.
        """
        may_steer = self.f > 0 and self.trainer.state.fn == "fit"
        monitored = find_monitored_names(self.trainer) if may_steer else set()
        for key in sorted(set().union(*rank_numbers)):
            reduction, _, name = key.partition(" ")
            senders = [numbers for numbers in rank_numbers if key in numbers]
            if reduction not in REDUCTIONS or len(senders) <= self.f:
                continue
            is_monitored = strip_step_or_epoch(name) in monitored
            if self.states.outliers is None:
                value = self._combine_rank_values(reduction, name, senders, is_monitored)
            else:
                value = self._pool_rank_values(self.states.outliers, key, rank_numbers, is_monitored, on_step)
            if self.rule is None and self.f and name not in self._always_pooled:
                self._warn_if_not_trimmed(reduction, name, senders, value)
            if math.isfinite(value):
                self._last[key] = value
            stays_local = reduction == "own" and not self.f and self.rule != "trimmed"
            tensor, own = self._tensors.get(name, (None, math.nan))
            if tensor is None:
                if has_failed or not stays_local:
                    self.trainer.callback_metrics[name] = torch.tensor(value)
                continue
            keeps_own_value = stays_local and math.isfinite(own)
            if not keeps_own_value:
                _fill_tensor(tensor, value)

    def _warn_if_not_trimmed(self, reduction: str, name: str, senders: list[Numbers], value: float) -> None:
        """If `value` really differs from the trimmed mean of version 0.1, warn on rank 0 and set `rule` to "pooled".

        That rule changes no value, and only ends these warnings.
        """
        estimates = _list_estimates(reduction, name, senders)
        if len(estimates) < self.n or not all(map(math.isfinite, [value, *estimates])):
            return
        is_score = any(f"score {name}" in numbers for numbers in senders)
        if reduction in ("own", "mean") and _differs_by_chance(value, estimates, is_score):
            return
        if not math.isclose(value, combine_robustly(estimates, self.n, self.f, reduction), rel_tol=1e-5):
            self.rule = "pooled"
            if self.trainer.is_global_zero:
                log.warning(
                    "the metric %s counts the samples of all ranks: pass metrics='trimmed' to "
                    "RobustDDP for the trimmed mean over the ranks, or metrics='pooled' to keep this",
                    name,
                )

    def _combine_rank_values(self, reduction: str, name: str, senders: list[Numbers], is_monitored: bool) -> float:
        """Return the value for all ranks. The first rule that applies decides.

        `senders` are the messages of the ranks that logged it. A value is pooled if torchmetrics computed it from the
        states of all ranks. If a monitored value seems derived from such ones, this sets `states.estimates_only`.
        """
        n = self.n
        f = self.f
        key = f"{reduction} {name}"
        values = [numbers[key] for numbers in senders]
        last = self._last.get(key)
        trimmed = partial(combine_robustly, n=n, f=f, last=last)
        is_pooled = _count_senders(senders, f"score {name}", f"estimate {name}") > f
        if self.rule == "trimmed" and reduction != "sum" and not is_pooled:
            return trimmed(values, reduction=reduction)
        if is_monitored and name in self._maybe_derived and max(map(values.count, values)) >= n - f:
            self.states.estimates_only = True  # equal values on all ranks come from a result over all ranks
        if reduction == "sum":
            return self._combine_sums(values, last, is_monitored)
        if reduction in ("max", "min"):
            return trimmed(values, reduction=reduction)
        estimates = self._select_estimates(reduction, name, senders, is_monitored)
        if len(estimates) > f:
            return trimmed(estimates)
        if estimates:  # too few to be trusted
            return trimmed(values)
        if reduction == "mean":
            weights = [numbers.get(f"weight {name}", 1.0) for numbers in senders]
            if self._can_use_exact_mean(values, weights):
                total = math.fsum(weight * value for weight, value in zip(weights, values, strict=True))
                return total / math.fsum(weights)
        return trimmed(values, reduction=reduction)

    def _pool_rank_values(
        self, outliers: MetricOutliers, key: str, rank_numbers: list[Numbers], is_monitored: bool, on_step: bool
    ) -> float:
        """Return Lightning's reduction over the ranks that are neither excluded nor outliers."""
        reduction, _, name = key.partition(" ")
        is_mean = reduction in ("own", "mean")
        num_excluded = 0
        excluded = list(_collect_values(rank_numbers, EXCLUDED))
        if outliers.is_fitting and (is_monitored or is_mean):
            num_excluded = len(excluded)
            rank_numbers = [{} if EXCLUDED in numbers else numbers for numbers in rank_numbers]
        logged = _collect_values(rank_numbers, key)
        senders = [rank_numbers[rank] for rank in logged]
        n = max(self.n - num_excluded, 2 * self.f + 1)
        trimmed = combine_robustly(list(logged.values()), n, self.f, reduction, self._last.get(key))
        if not math.isfinite(trimmed) or _count_senders(senders, f"score {name}") > self.f:
            return trimmed  # the model has diverged, or `compute` has chosen the ranks
        is_pooled = _count_senders(senders, f"estimate {name}") > self.f
        if is_pooled and not is_monitored:
            return trimmed
        values = _collect_estimates(rank_numbers, name) if is_pooled else logged
        kept = dict(compress(values.items(), mark_plausible(list(values.values()), self.states.max_implausible)))
        if not outliers.is_fitting:
            implausible = find_implausible_ranks(kept, excluded)
            kept = {rank: value for rank, value in kept.items() if rank not in implausible}
        is_evaluation_result = self.trainer.evaluating and not on_step
        if is_monitored or (is_mean and is_evaluation_result):  # other values differ widely between healthy ranks
            kept = self._drop_outliers(outliers, name, kept)
        if self.trainer.evaluating or all(map(math.isfinite, values.values())):  # the fault log has NaN in training
            outliers.note_left_out(name, values.keys() - kept.keys())
        if not kept or (is_pooled and len(kept) == len(values)):
            return trimmed
        return self._reduce_values(key, kept, rank_numbers, len(values) + num_excluded)

    def _drop_outliers(self, outliers: MetricOutliers, name: str, values: dict[int, float]) -> dict[int, float]:
        far = outliers.find_outliers(name, values)
        if not outliers.is_fitting:
            outliers.report_kept(name, far)
        elif not self.trainer.sanity_checking:  # its few batches only give the metric's scale
            return {rank: value for rank, value in values.items() if rank not in far}
        return values

    def _reduce_values(self, key: str, kept: dict[int, float], rank_numbers: list[Numbers], num_ranks: int) -> float:
        reduction, _, name = key.partition(" ")
        if reduction == "sum":
            return math.fsum(kept.values()) * (num_ranks / len(kept))
        if reduction not in ("own", "mean"):
            return max(kept.values()) if reduction == "max" else min(kept.values())
        weights = [rank_numbers[rank].get(f"weight {name}", 1.0) for rank in kept]
        return fmean(kept.values(), weights if self._can_use_weights(weights) else None)

    def _combine_sums(self, values: list[float], last: float | None, is_monitored: bool) -> float:
        """Return the sum over the ranks. If it controls the run, or with "trimmed", it is n times a trimmed mean."""
        if not is_monitored and self.rule != "trimmed":
            return sum_robustly(values, self.n, self.f)
        last_of_one_rank = None if last is None else last / self.n
        return combine_robustly(values, self.n, self.f, "sum", last_of_one_rank)

    def _select_estimates(self, reduction: str, name: str, senders: list[Numbers], is_monitored: bool) -> list[float]:
        """Return the ranks' own estimates if the value is monitored, or is a score with an outlier; else []."""
        estimates = _list_estimates(reduction, name, senders)
        estimates = [estimate for estimate in estimates if not math.isnan(estimate)]  # as of a rank without samples
        if is_monitored or not estimates:
            return estimates
        is_score = _count_senders(senders, f"score {name}") > self.f
        if is_score and has_outlier(estimates, self.f):
            return estimates
        return []

    def _can_use_exact_mean(self, values: list[float], weights: list[float]) -> bool:
        may_control_run = self.f > 0 and self.trainer.state.fn == "fit"
        if may_control_run or has_outlier(values, self.f):
            return False
        return self._can_use_weights(weights)

    def _can_use_weights(self, weights: list[float]) -> bool:
        return all(mark_plausible(weights, self.f)) and min(weights) > 0


def _get_reduction(entry: Any) -> str:
    """Return which of REDUCTIONS a logged value has."""
    if entry.meta.sync.fn is mark_synced and entry.is_tensor:
        return str(entry.meta.reduce_fx.__name__)
    return "own"


def _is_computed_at_end(entry: Any) -> bool:
    """Return whether an entry is a metric of torchmetrics, or a number that was logged at the end of an epoch."""
    return "_epoch_end" in entry.meta.fx or not entry.is_tensor


def _fill_tensor(tensor: Tensor, value: float) -> None:
    """Write a value into a logged tensor. An integer tensor cannot hold NaN or Inf, and then stays as it is."""
    if not tensor.is_floating_point():
        if not math.isfinite(value):
            return
        value = round(value)
    with torch.inference_mode(tensor.is_inference()):
        tensor.data.fill_(value)


def _collect_values(rank_numbers: list[Numbers], key: str) -> dict[int, float]:
    return {rank: numbers[key] for rank, numbers in enumerate(rank_numbers) if key in numbers}


def _collect_estimates(rank_numbers: list[Numbers], name: str) -> dict[int, float]:
    """Return the estimate of each rank whose own samples define the metric."""
    estimates = _collect_values(rank_numbers, f"estimate {name}")
    return {rank: value for rank, value in estimates.items() if not math.isnan(value)}


def _count_senders(senders: list[Numbers], *keys: str) -> int:
    """Return how many ranks sent any of these keys."""
    return sum(not numbers.keys().isdisjoint(keys) for numbers in senders)


def _differs_by_chance(pooled: float, estimates: list[float], is_score: bool) -> bool:
    """Return whether the ranks are alike, so that the pooled value and a trimmed mean estimate the same number."""
    low = min(estimates)
    high = max(estimates)
    if is_score:  # that of a few samples varies widely, and may not be a mean of samples, such as F1
        spread = high - low
        return low - spread <= pooled <= high + spread
    return low <= pooled <= high and high - low <= (MAX_ALIKE_RATIO - 1) * min(abs(low), abs(high))


def _list_estimates(reduction: str, name: str, senders: list[Numbers]) -> list[float]:
    """Return the number that each sender has from its own samples: its estimate, or else the value that it logged."""
    return [sent.get(f"score {name}", sent.get(f"estimate {name}", sent[f"{reduction} {name}"])) for sent in senders]
