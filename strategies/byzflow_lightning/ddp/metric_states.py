"""The metrics of torchmetrics, computed over the states of all ranks.

`compute` has the same result as in DDP. But it waits for no rank whose step has failed, and it rejects a state that
holds NaN or is far too large. A rank can still shift such a result. So each rank also estimates the result from its
own state alone. Where the result controls the run, the ranks take the trimmed mean of these estimates instead.

A ranking or macro score of a whole set is no mean of its parts' scores. So by default these only find outliers.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, repeat
from logging import getLogger
from statistics import median_high
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.common.torch_internals import get_children
from byzflow_lightning import internals
from byzflow_lightning.ddp import hooks
from byzflow_lightning.ddp.metric_outliers import SIZE, MetricOutliers
from byzflow_lightning.ddp.metric_tensors import (
    SCORE_TOLERANCE,
    EncodedTensor,
    State,
    average_states,
    compute_magnitude,
    compute_merged,
    decode_state,
    encode_state,
    find_absurd_ranks,
    flatten_result,
    get_state,
    has_score,
    is_total,
    is_undefined,
    list_usable_states,
    measure_states,
    replace_by_typical_state,
)
from byzflow_lightning.reducer.agreement import Agreement, Topic, find_implausible_ranks
from byzflow_lightning.reducer.messages import exchange_messages
from byzflow_lightning.reducer.replay.side_effects import discard_changes

log = getLogger("byzflow_lightning")
Trial = Callable[[list[State]], Any]  # returns the result for some states or None, and leaves no trace
MAX_ESTIMATED_ELEMENTS = 1024
# A rank without positives does less of the harm that its score would do to a mean.
MIN_HARM_SHARE = 0.75


class Estimate(NamedTuple):
    """One rank's estimate of a number that was computed over all ranks."""

    value: float
    is_score: bool  # whether the metric sets `higher_is_better`; such a number does not grow with the samples


class MetricStates:
    """The metrics within a module, which communicate through `agreement` until `release`.

    Without `pools`, a metric that gets its samples by calls keeps each rank's own result.
    """

    def __init__(
        self,
        module: nn.Module,
        f: int,
        group: dist.ProcessGroup,
        device: torch.device,
        pools: bool,
        outliers: MetricOutliers | None,
    ) -> None:
        self._pools = pools
        self.outliers = outliers  # None if the user has chosen a rule, or f is 0
        self._module: Any = module
        self._excluded: set[int] = set()  # the ranks that said so with their last states
        self.agreement = Agreement(f, group, device, self._exchange_states)
        self.estimates: dict[Any, dict[float, Estimate]] = {}  # by the id of a metric, and by its results
        self.estimates_only = False  # whether `compute` returns this rank's estimate
        self.metrics: dict[str, Any] = {}
        self._failed_names: set[str] = set()
        self._unsynced: list[Any] = []
        self._states: list[State | None] = []
        self._is_in_trial = False
        self._note_result: Callable[[str, float], None] | None = None  # within `compute_alone`
        self.is_served = True  # whether a rank that fails now will still send its states
        self._wrap_metrics()
        self._registration = nn.modules.module.register_module_module_registration_hook(self._note_new_module)

    def _wrap_metrics(self) -> None:
        for name, metric in _list_metrics(self._module):
            self._replace_sync(name, metric)

    def _note_new_module(self, parent: nn.Module, name: str, child: nn.Module | None) -> None:
        """Protect a metric that the module gets during the run. torch calls this for any assignment of a submodule."""
        if child is None or self._is_in_trial or self._note_result or not _list_metrics(child):
            return
        if any(module is parent for module in self._module.modules()):
            children: Any = get_children(parent)
            children[name] = child  # torch does the same, but after this hook
            self._unwrap_metrics()
            self._wrap_metrics()

    def is_rank_excluded(self) -> bool:
        return self.outliers is not None and self.outliers.is_rank_excluded()

    def _replace_sync(self, name: str, metric: Any) -> None:
        """Let a metric with the usual sync compute through `agreement`. With f > 0, switch any other sync off."""
        has_default_sync = internals.has_default_sync(metric)
        if self.outliers is not None and internals.syncs_only_boxes(metric):
            has_default_sync = True
        if has_default_sync and metric.dist_sync_fn is None and metric.process_group in (None, self.agreement.group):
            self.metrics[name] = metric
            hooks.wrap_method(metric, "compute", partial(self._compute_across_ranks, name))
        elif self.agreement.f:  # it would trust every rank, so each rank keeps its own value
            self._unsynced.append(metric)
            if self.outliers is not None and metric.sync_on_compute:
                self.outliers.warn_once(
                    name,
                    "is computed from each rank's own samples, because its custom synchronization would trust every "
                    "rank. Next: for the score of the whole set, evaluate a checkpoint on one device",
                )
            for switch in internals.METRIC_SYNC_SWITCHES:
                hooks.set_attribute(metric, switch, False)

    def release(self) -> None:
        self._registration.remove()
        self._unwrap_metrics()

    def _unwrap_metrics(self) -> None:
        for metric in self.metrics.values():
            hooks.unwrap_methods(metric)
        for metric in self._unsynced:
            for switch in internals.METRIC_SYNC_SWITCHES:
                hooks.restore_attribute(metric, switch)
        self.metrics = {}
        self._unsynced = []

    def clear_cached_results(self) -> None:
        """Drop cached results, as the update would have done that a failed step has missed."""
        for metric in self.metrics.values():
            internals.set_cached_result(metric, None)

    def find_estimate(self, result: float, metric: Any = None) -> Estimate | None:
        """Return this rank's estimate of a number, if that metric or any other has just computed it.

        The number is found by its value, `result`. With `metric`, only the results of that one are searched.
        """
        tables = self.estimates.values() if metric is None else [self.estimates.get(id(metric), {})]
        for table in tables:
            estimate = table.get(_round_as_logged(result))
            if estimate is not None:
                return estimate
        return None

    @contextmanager
    def compute_alone(self, note_result: Callable[[str, float], None]) -> Iterator[None]:
        """Reset the metrics, and let them compute this rank's estimate. `note_result` gets each one's first number."""
        self._note_result = note_result
        try:
            for metric in (*self.metrics.values(), *self._list_collections()):
                metric.reset()
            yield
        finally:
            self._note_result = None

    def compute_all(self) -> None:
        for collection in self._list_collections():
            collection.values(copy_state=False)  # a compute group updates only its first metric
        for metric in filter(internals.has_samples, self.metrics.values()):
            with suppress(Exception), warnings.catch_warnings(action="ignore"):
                metric.compute()

    def _list_collections(self) -> list[Any]:
        collection_class = getattr(sys.modules.get("torchmetrics"), "MetricCollection", ())
        return [module for module in self._module.modules() if isinstance(module, collection_class)]

    def _compute_across_ranks(self, name: str, compute: Callable[[], Any]) -> Any:
        """Stand in for a metric's `compute`: return its result over the usable states of all ranks.

        With f > 0, it also computes an estimate from this rank's state alone, and stores it in `estimates`. That
        estimate is returned instead if `estimates_only` is set, or if the states of all ranks raise an error.
        """
        metric = self.metrics[name]
        if not internals.needs_sync(metric):
            return compute()
        if self._note_result is not None:
            copies = 1 if has_score(metric) else self.agreement.group.size()
            result = compute_merged(metric, compute, copies * [get_state(metric)])
            self._note_result(f"self.{name}", next(_iter_loggable_numbers(result), math.nan))
            self._note_result(f"{SIZE} self.{name}", compute_magnitude(metric, get_state(metric), self.agreement.f))
            return result
        was_called = internals.was_called(metric) or metric.dist_sync_on_step
        if self._is_in_trial or (was_called and not self._pools):
            return internals.compute_without_sync(metric, compute, internals.count_updates(metric))
        if not self.is_served:
            return compute()
        self.agreement.exchange({}, Topic.METRIC, name)  # all ranks run `_exchange_states`, which fills `_states`
        states = self._states
        self._states = []
        local = get_state(metric)
        f = self.agreement.f
        has_samples = internals.has_samples(metric)
        states[self.agreement.group.rank()] = local if has_samples else None  # with its autograd graph
        trial = partial(self._run_trial, metric, compute)
        is_score = metric.higher_is_better is not None
        is_withheld = False
        if not f and self._module.trainer.state.fn != "fit":  # NaN counts too, or the score would lack samples
            pooled = [state for state in states if state is not None]
        elif self.outliers is None:
            pooled = list_usable_states(metric, states, f)
        else:
            is_score = has_score(metric)
            pooled, num_missing = self._select_healthy_states(self.outliers, name, trial, states, is_score)
            if pooled and num_missing:
                pooled, is_withheld = self._replace_missing_states(name, trial, states, pooled, num_missing)
        pooled = pooled or [local]
        if not f:
            return compute_merged(metric, compute, pooled)
        estimate = None
        own_states = [local]
        is_judged = is_score and self.outliers is not None
        if has_samples and not is_judged:
            if not (is_score and internals.list_growing_entries(metric)):
                own_states *= len(pooled)  # as if each rank had these samples
            estimate = trial(own_states)
        if estimate is not None and self.estimates_only:
            pooled = own_states
        try:
            result = compute_merged(metric, compute, pooled)
        except Exception as error:  # another rank's state must not end the run
            if not has_samples:
                raise
            result = compute_merged(metric, compute, [local] if estimate is None else own_states)
            if name not in self._failed_names:
                self._failed_names.add(name)
                log.warning("the metric %s counts only this rank, because all states together raise %r", name, error)
        if is_withheld and isinstance(result, Tensor):
            result = result * math.nan
        internals.set_cached_result(metric, result if metric.compute_with_cache else None)
        estimates = chain(_iter_loggable_numbers(estimate), repeat(math.nan))
        self.estimates[id(metric)] = {
            _round_as_logged(number): Estimate(local_value, is_score)
            for number, local_value in zip(_iter_loggable_numbers(result), estimates, strict=False)
        }
        return result

    def _run_trial(self, metric: Any, compute: Callable[[], Any], states: list[State]) -> Any:
        """Return a result that the program does not get, or None after an error. A nested metric does not sync."""
        self._is_in_trial = True
        try:
            with discard_changes(metric), warnings.catch_warnings(action="ignore"):  # such as of an unseen class
                return compute_merged(metric, compute, states)
        except Exception:
            return None
        finally:
            self._is_in_trial = False

    def _select_healthy_states(
        self, outliers: MetricOutliers, name: str, trial: Trial, states: list[State | None], is_score: bool
    ) -> tuple[list[State], int]:
        """Return the states to pool by default, and the number of ranks that it leaves out without a replacement."""
        metric = self.metrics[name]
        label = f"self.{name}"  # a logged value may have the same name
        f = self.agreement.f
        dropped = self._excluded
        if dropped and not outliers.is_fitting:
            magnitudes = {rank: compute_magnitude(metric, state, f) for rank, state in enumerate(states) if state}
            dropped = find_implausible_ranks(magnitudes, self._excluded)
            outliers.note_left_out(label, dropped)
        present = {rank: state for rank, state in enumerate(states) if state is not None and rank not in dropped}
        if not present:
            return [], 0
        magnitudes = measure_states(metric, present, f)
        replaced: set[int] = set()
        if outliers.is_fitting:
            replaced = outliers.select_inflated_ranks(
                label, magnitudes, find_absurd_ranks(magnitudes, f), "torchmetrics"
            )
        if is_score:
            pooled = self._select_scored_states(outliers, name, trial, present, replaced)
        else:
            pooled = replace_by_typical_state(present, magnitudes, replaced)
            outliers.note_left_out(label, replaced)
        return pooled, len(dropped) + len(present) - len(pooled)

    def _replace_missing_states(
        self, name: str, trial: Trial, states: list[State | None], pooled: list[State], num_missing: int
    ) -> tuple[list[State], bool]:
        """Return the states to merge although ranks are left out, and whether the result must become NaN.

        A total keeps its scale. A score that is undefined without the excluded ranks counts them, if they may steer.
        """
        metric = self.metrics[name]
        outliers = self.outliers
        assert outliers is not None
        numbers = flatten_result(trial(pooled))
        if self._excluded and outliers.is_fitting and is_undefined(metric, pooled, numbers):
            if not outliers.may_count_excluded_ranks():
                return pooled, outliers.withhold_score(f"self.{name}")
            everyone = list_usable_states(metric, states, self.agreement.f)
            if flatten_result(trial(everyone)).nan_to_num().any():
                outliers.report_excluded(f"self.{name}", self._excluded)
                return everyone, False
        if is_total(metric, numbers, flatten_result(trial(2 * pooled))):
            pooled = pooled + num_missing * [average_states(metric, pooled)]
        return pooled, False

    def _select_scored_states(
        self, outliers: MetricOutliers, name: str, trial: Trial, states: dict[int, State], implausible: set[int]
    ) -> list[State]:
        """Return the states of the ranks that count. Only a training leaves out implausible ones and outliers."""
        metric = self.metrics[name]
        label = f"self.{name}"
        score = partial(_compute_score, trial, states)
        left_out = implausible
        if outliers.trainer.evaluating:
            scores = self._agree_on_scores(sorted(states.keys() - implausible), score)
            scores = {rank: value for rank, value in scores.items() if not math.isnan(value)}
            gaps = outliers.find_outliers(label, scores, metric.higher_is_better)
            if not outliers.is_fitting:
                outliers.report_kept(label, gaps)
                gaps = {}
            others = states.keys() - implausible - gaps.keys()
            far = set(gaps)
            for rank in gaps:
                is_worse = scores[rank] < median_high(scores.values())
                if metric.higher_is_better and is_worse and not outliers.was_left_out(label, rank):
                    harm = score(others) - score(others | {rank})
                    if harm < MIN_HARM_SHARE * min(gaps[rank], 1.0) / (len(others) + 1):
                        far.remove(rank)
            left_out = implausible | outliers.select_faulty_ranks(label, scores, far, (), "torchmetrics")
            outliers.note_left_out(label, left_out)
        return [states[rank] for rank in sorted(states.keys() - left_out or states)]

    def _agree_on_scores(self, ranks: list[int], score: Callable[[set[int]], float]) -> dict[int, float]:
        """Return each rank's score. It needs f + 1 equal reports, of which one is honest; else all compute it."""
        f = self.agreement.f
        own_rank = self.agreement.group.rank()
        reports = {}
        if own_rank in ranks:
            place = ranks.index(own_rank)
            reports = {str(rank): score({rank}) for rank in (ranks[place:] + ranks[:place])[: f + 1]}
        rank_reports = self.agreement.exchange(reports, Topic.SCORES)
        scores = {}
        for rank in ranks:
            values = [sent[str(rank)] for sent in rank_reports if str(rank) in sent]
            is_agreed = len(values) > f and np.allclose(values, values[0], SCORE_TOLERANCE, 0, equal_nan=True)
            scores[rank] = values[0] if is_agreed else score({rank})
        return scores

    def _exchange_states(self, name: str) -> None:
        """Set `_states` to each rank's state of a metric, with None for a rank without a valid one.

        All ranks call this when one of them computes the metric.
        """
        metric = self.metrics.get(name)
        agreement = self.agreement
        state = None
        if metric is not None and internals.has_samples(metric):
            state = encode_state(get_state(metric))
        message = self.is_rank_excluded(), state
        schema = tuple[bool, dict[str, list[EncodedTensor]] | None]
        messages = exchange_messages(message, schema, agreement.f, agreement.group, agreement.device)
        messages = [message or (False, None) for message in messages]
        self._excluded = {rank for rank, (is_excluded, _) in enumerate(messages) if is_excluded}
        if metric is None:
            self._states = [None] * len(messages)
        else:
            self._states = [decode_state(encoded, metric) for _, encoded in messages]


def _list_metrics(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the metrics within a module that have states to sync, with their names."""
    metric_class = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    # A wrapper never syncs by itself, although it may show the states of the metrics within it.
    wrapper_class = getattr(sys.modules.get("torchmetrics.wrappers.abstract"), "WrapperMetric", ())
    metrics = []
    for name, metric in module.named_modules():
        if isinstance(metric, metric_class) and not isinstance(metric, wrapper_class):
            internals.check_torchmetrics()
            if internals.get_reductions(metric):
                metrics.append((name, metric))
    return metrics


def _compute_score(trial: Trial, states: dict[int, State], ranks: set[int]) -> float:
    """Return the first number of a metric's result over some ranks, or NaN. For a vector, that is its mean."""
    result = trial([states[rank] for rank in sorted(ranks)])
    return next(_iter_loggable_numbers(result), math.nan)


def _iter_loggable_numbers(result: Any) -> Iterator[float]:
    """Yield the numbers of a result that a program may log: its elements, and their mean and sum."""
    if isinstance(result, Mapping):
        result = list(result.values())
    if isinstance(result, tuple | list):
        for part in result:
            yield from _iter_loggable_numbers(part)
    elif isinstance(result, Tensor) and not result.is_complex():
        values = result.detach().flatten()
        if len(values) > 1:
            yield float(values.float().mean())
            yield float(values.sum())
        if len(values) <= MAX_ESTIMATED_ELEMENTS:
            yield from map(float, values.tolist())


def _round_as_logged(number: float) -> float:
    with np.errstate(over="ignore"):
        return float(np.float32(number))
