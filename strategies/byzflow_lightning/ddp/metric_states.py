"""The metrics of torchmetrics, computed over the states of all ranks.

`compute` has the same result as in DDP. But it waits for no rank whose step has failed, and it rejects a state that
holds NaN or is far too large. A rank can still shift such a result. So each rank also estimates the result from its
own state alone. Where the result controls the run, the ranks take the trimmed mean of these estimates instead.

A ranking or macro score of a whole set is no mean of its parts' scores. So "auto" uses these only to find outliers.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import chain, compress, repeat, zip_longest
from logging import getLogger
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.common.torch_internals import get_children
from byzflow_lightning import internals
from byzflow_lightning.ddp import hooks
from byzflow_lightning.ddp.metric_outliers import MetricOutliers
from byzflow_lightning.reducer.agreement import Agreement, Topic, find_implausible_ranks, mark_plausible
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.messages import DTYPES, exchange_messages
from byzflow_lightning.reducer.replay.side_effects import discard_changes

log = getLogger("byzflow_lightning")
State = dict[str, list[Tensor]]  # of a metric on one rank; an entry that is a tensor is a list of one
Trial = Callable[[list[State]], Any]  # returns the result for some states or None, and leaves no trace
EncodedTensor = tuple[str, list[int], bytes]
MAX_ESTIMATED_ELEMENTS = 1024
# A rank without positives does less of the harm that its score would do to a mean.
MIN_HARM_SHARE = 0.75
# Two devices compute the same score up to this relative error.
SCORE_TOLERANCE = 1e-3
# Twice the samples change a total by more than this share, and a score with a bias correction by less.
MIN_TOTAL_GROWTH = 0.05


class Estimate(NamedTuple):
    """One rank's estimate of a number that was computed over all ranks."""

    value: float
    is_score: bool  # whether the metric sets `higher_is_better`; such a number does not grow with the samples
    was_called: bool = False  # whether the metric got samples by `metric(...)`, and not by `update` alone


class MetricStates:
    """The metrics within a module, which communicate through `agreement` until `release`.

    Without `pools`, a metric that gets its samples by calls keeps each rank's own result, as in version 0.1.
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
        self._outliers = outliers
        self._module = module
        self._excluded: set[int] = set()  # the ranks that said so with their last states
        self.agreement = Agreement(f, group, device, self._exchange_states)
        self.estimates: dict[Any, dict[float, Estimate]] = {}  # by the id of a metric, and by its results
        self.estimates_only = False  # whether `compute` returns this rank's estimate
        self.metrics: dict[str, Any] = {}
        self._failed_names: set[str] = set()
        self._unsynced: list[Any] = []
        self._states: list[State | None] = []
        self._is_in_trial = False
        self.is_served = True  # whether a rank that fails now will still send its states
        self._wrap_metrics()
        self._registration = nn.modules.module.register_module_module_registration_hook(self._note_new_module)

    def _wrap_metrics(self) -> None:
        for name, metric in _list_metrics(self._module):
            self._replace_sync(name, metric)

    def _note_new_module(self, parent: nn.Module, name: str, child: nn.Module | None) -> None:
        """Protect a metric that the module gets during the run. torch calls this for any assignment of a submodule."""
        if child is None or self._is_in_trial or not _list_metrics(child):
            return
        if any(module is parent for module in self._module.modules()):
            children: Any = get_children(parent)
            children[name] = child  # torch does the same, but after this hook
            self._unwrap_metrics()
            self._wrap_metrics()

    @property
    def outliers(self) -> MetricOutliers | None:
        """The judge of ranks under the default rule of "auto"; None under any other rule."""
        if self._outliers is not None and self._outliers.is_active():
            return self._outliers
        return None

    @property
    def max_implausible(self) -> int:
        """The number of ranks whose finite values may be rejected as too large."""
        return self.agreement.f if self.outliers is None or self.outliers.is_fitting else 0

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

    def _compute_across_ranks(self, name: str, compute: Callable[[], Any]) -> Any:
        """Stand in for a metric's `compute`: return its result over the usable states of all ranks.

        With f > 0, it also computes an estimate from this rank's state alone, and stores it in `estimates`. That
        estimate is returned instead if `estimates_only` is set, or if the states of all ranks raise an error.
        """
        metric = self.metrics[name]
        if not internals.needs_sync(metric):
            return compute()
        was_called = internals.was_called(metric) or metric.dist_sync_on_step
        if self._is_in_trial or (was_called and not self._pools):
            return internals.compute_without_sync(metric, compute, internals.count_updates(metric))
        if not self.is_served:
            return compute()
        self.agreement.exchange({}, Topic.METRIC, name)  # all ranks run `_exchange_states`, which fills `_states`
        states = self._states
        self._states = []
        local = _get_state(metric)
        f = self.agreement.f
        has_samples = internals.has_samples(metric)
        states[self.agreement.group.rank()] = local if has_samples else None  # with its autograd graph
        trial = partial(self._run_trial, metric, compute)
        is_score = metric.higher_is_better is not None
        is_withheld = False
        if self.outliers is None:
            pooled = list(_select_usable_states(metric, states, f, f).values())
        else:
            is_score |= isinstance(metric, sys.modules["torchmetrics"].MeanMetric)
            pooled, num_missing = self._select_healthy_states(self.outliers, name, trial, states, is_score)
            if pooled and num_missing:
                pooled, is_withheld = self._replace_missing_states(name, trial, states, pooled, num_missing)
        pooled = pooled or [local]
        if not f:
            return _compute_merged(metric, compute, pooled)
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
            result = _compute_merged(metric, compute, pooled)
        except Exception as error:  # another rank's state must not end the run
            if not has_samples:
                raise
            result = _compute_merged(metric, compute, [local] if estimate is None else own_states)
            if name not in self._failed_names:
                self._failed_names.add(name)
                log.warning("the metric %s counts only this rank, because all states together raise %r", name, error)
        if is_withheld and isinstance(result, Tensor):
            result = result * math.nan
        internals.set_cached_result(metric, result if metric.compute_with_cache else None)
        estimates = chain(_iter_loggable_numbers(estimate), repeat(math.nan))
        self.estimates[id(metric)] = {
            _round_as_logged(number): Estimate(local_value, is_score, was_called)
            for number, local_value in zip(_iter_loggable_numbers(result), estimates, strict=False)
        }
        return result

    def _run_trial(self, metric: Any, compute: Callable[[], Any], states: list[State]) -> Any:
        """Return a result that the program does not get, or None after an error. A nested metric does not sync."""
        self._is_in_trial = True
        try:
            with discard_changes(metric), warnings.catch_warnings(action="ignore"):  # such as of an unseen class
                return _compute_merged(metric, compute, states)
        except Exception:
            return None
        finally:
            self._is_in_trial = False

    def _select_healthy_states(
        self, outliers: MetricOutliers, name: str, trial: Trial, states: list[State | None], is_score: bool
    ) -> tuple[list[State], int]:
        """Return the states that "auto" pools, and the number of ranks that it leaves out without a replacement."""
        metric = self.metrics[name]
        label = f"self.{name}"  # a logged value may have the same name
        f = self.agreement.f
        dropped = self._excluded
        if dropped and not outliers.is_fitting:
            magnitudes = {rank: _compute_magnitude(metric, state, f) for rank, state in enumerate(states) if state}
            dropped = find_implausible_ranks(magnitudes, self._excluded)
            outliers.note_left_out(label, dropped)
        included = [None if rank in dropped else state for rank, state in enumerate(states)]
        usable = _select_usable_states(metric, included, f, self.max_implausible)
        replaced = {rank for rank, state in usable.items() if state is not states[rank]}
        if not usable:
            return [], 0
        if is_score:
            pooled = self._select_scored_states(outliers, name, trial, usable, replaced)
        else:
            pooled = list(usable.values())
            outliers.note_left_out(label, replaced)
        return pooled, len(dropped) + len(usable) - len(pooled)

    def _replace_missing_states(
        self, name: str, trial: Trial, states: list[State | None], pooled: list[State], num_missing: int
    ) -> tuple[list[State], bool]:
        """Return the states to merge although ranks are left out, and whether the result must become NaN.

        A total keeps its scale. A score that is undefined without the excluded ranks counts them, if they may steer.
        """
        metric = self.metrics[name]
        outliers = self.outliers
        assert outliers is not None
        numbers = _flatten_result(trial(pooled))
        if self._excluded and outliers.is_fitting and _is_undefined(metric, pooled, numbers):
            if not outliers.may_count_excluded_ranks():
                return pooled, outliers.withhold_score(f"self.{name}")
            everyone = list(_select_usable_states(metric, states, self.agreement.f, self.max_implausible).values())
            if _flatten_result(trial(everyone)).nan_to_num().any():
                outliers.report_excluded(f"self.{name}", self._excluded)
                return everyone, False
        if _is_total(metric, numbers, _flatten_result(trial(2 * pooled))):
            pooled = pooled + num_missing * [_average_states(metric, pooled)]
        return pooled, False

    def _select_scored_states(
        self, outliers: MetricOutliers, name: str, trial: Trial, states: dict[int, State], implausible: set[int]
    ) -> list[State]:
        """Return the states of the ranks that are neither implausible nor, in a training, outliers."""
        metric = self.metrics[name]
        label = f"self.{name}"
        score = partial(_compute_score, trial, states)
        ranks = states.keys() - implausible
        if outliers.trainer.evaluating:
            scores = self._agree_on_scores(sorted(ranks), score)
            scores = {rank: value for rank, value in scores.items() if not math.isnan(value)}
            gaps = outliers.find_outliers(label, scores, metric.higher_is_better)
            if not outliers.is_fitting:
                outliers.report_kept(label, gaps)
                gaps = {}
            others = ranks - gaps.keys()
            for rank, gap in gaps.items():
                if metric.higher_is_better and not outliers.was_left_out(label, rank):
                    harm = score(others) - score(others | {rank})
                    if harm < MIN_HARM_SHARE * min(gap, 1.0) / (len(others) + 1):
                        continue
                ranks.remove(rank)
            outliers.note_left_out(label, states.keys() - ranks)
        return [states[rank] for rank in sorted(ranks or states)]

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
            state = _encode_state(_get_state(metric))
        message = self.is_rank_excluded(), state
        schema = tuple[bool, dict[str, list[EncodedTensor]] | None]
        messages = exchange_messages(message, schema, agreement.f, agreement.group, agreement.device)
        messages = [message or (False, None) for message in messages]
        self._excluded = {rank for rank, (is_excluded, _) in enumerate(messages) if is_excluded}
        if metric is None:
            self._states = [None] * len(messages)
        else:
            self._states = [_decode_state(encoded, metric) for _, encoded in messages]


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


def _is_concatenated(metric: Any, key: str) -> bool:
    return getattr(internals.get_reductions(metric)[key], "__name__", "") == "dim_zero_cat"


def _get_state(metric: Any) -> State:
    """Return the entries of a metric's state that hold tensors alone. torchmetrics does not send the others either."""
    state = {}
    for key in internals.get_reductions(metric):
        value = getattr(metric, key)
        parts = value if isinstance(value, list) else [value]
        if all(isinstance(part, Tensor) for part in parts):
            should_join = isinstance(value, list) and parts and _is_concatenated(metric, key)
            state[key] = [internals.get_reductions(metric)[key](parts)] if should_join else parts
    return state


def _encode_state(state: State) -> dict[str, list[EncodedTensor]]:
    return {key: list(map(_encode_tensor, parts)) for key, parts in state.items()}


def _encode_tensor(tensor: Tensor) -> EncodedTensor:
    data = view_as_bytes(tensor).cpu().numpy().tobytes() if tensor.numel() else b""
    return str(tensor.dtype), list(tensor.shape), data


def _decode_state(message: dict[str, list[EncodedTensor]] | None, metric: Any) -> State | None:
    """Return the state in a rank's message; None if the rank sent none, or one that does not fit the metric."""
    if message is None or not message.keys() <= internals.get_reductions(metric).keys():
        return None
    if any(len(parts) != 1 for key, parts in message.items() if key not in internals.list_growing_entries(metric)):
        return None
    on_cpu = internals.list_growing_entries(metric) if metric.compute_on_cpu else []
    state = {}
    try:
        for key, parts in message.items():
            device = "cpu" if key in on_cpu else metric.device
            state[key] = [_decode_tensor(*part).to(device) for part in parts]
    except (KeyError, ValueError, RuntimeError, TypeError):
        return None
    return state


def _decode_tensor(dtype: str, shape: list[int], data: bytes) -> Tensor:
    flat = torch.frombuffer(bytearray(data), dtype=DTYPES[dtype]) if data else torch.empty(0, dtype=DTYPES[dtype])
    return flat.view(shape)


def _select_usable_states(metric: Any, states: list[State | None], f: int, max_large: int) -> dict[int, State]:
    """Return the states of the ranks that have one. A typical state replaces each one that is not plausible.

    The typical one has the median magnitude of the plausible ones. If more than max(f, 1) states are not plausible, or
    none is plausible, no single rank is at fault and no state is replaced.
    """
    present = {rank: state for rank, state in enumerate(states) if state is not None}
    if not present:
        return {}
    ((keys, _),) = Counter(tuple(state) for state in present.values()).most_common(1)
    magnitudes = {}
    for rank, state in present.items():
        has_usual_keys = tuple(state) == keys
        magnitudes[rank] = _compute_magnitude(metric, state, f) if has_usual_keys else math.nan
    usable = list(compress(present, mark_plausible(list(magnitudes.values()), max_large)))
    if not usable or len(present) - len(usable) > max(f, 1):  # the model has diverged
        return present
    by_magnitude = sorted(usable, key=magnitudes.__getitem__)
    typical = present[by_magnitude[(len(usable) - 1) // 2]]
    return dict.fromkeys(present, typical) | {rank: present[rank] for rank in usable}


def _compute_magnitude(metric: Any, state: State, f: int) -> float:
    """Return the sum of the absolute values in a state.

    Inf counts as 0 in a running maximum or minimum, which starts there. With f = 0, NaN and Inf count as 0 in lists of
    samples.
    """
    magnitude = 0.0
    for key, parts in state.items():
        is_extreme = getattr(internals.get_reductions(metric)[key], "__name__", "") in ("dim_zero_max", "dim_zero_min")
        for part in parts:
            values = part.detach().cpu()
            if values.is_complex():
                values = values.abs()
            values = values.double().abs()
            if key in internals.list_growing_entries(metric) and not f:
                values = values.nan_to_num(0, 0)
            if is_extreme:
                values = values.nan_to_num(math.nan, 0)
            magnitude += float(values.sum())
    return magnitude


def _compute_merged(metric: Any, compute: Callable[[], Any], states: list[State]) -> Any:
    """Return the result of a metric for the states of several ranks, merged as torchmetrics does.

    The metric holds the merged state only during this call, and then gets its own back.
    """
    saved = {key: getattr(metric, key) for key in states[0]}
    try:
        for key, original in saved.items():
            reduce = internals.get_reductions(metric)[key]
            parts = [state[key] for state in states]
            merged: Any = [part for row in zip_longest(*parts) for part in row if part is not None]
            if not isinstance(original, list):
                merged = torch.stack(merged)
            elif not merged and _is_concatenated(metric, key):
                merged = [torch.empty(0, device=metric.device, dtype=metric.dtype)]
            if reduce is not None and len(merged) > 0:
                merged = reduce(merged)
            setattr(metric, key, merged)
        count = internals.count_updates(metric) or len(states) - 1  # no warning if only this rank has no samples
        return internals.compute_without_sync(metric, compute, count)
    finally:
        for key, original in saved.items():
            setattr(metric, key, original)


def _compute_score(trial: Trial, states: dict[int, State], ranks: set[int]) -> float:
    """Return the first number of a metric's result over some ranks, or NaN. For a vector, that is its mean."""
    result = trial([states[rank] for rank in sorted(ranks)])
    return next(_iter_loggable_numbers(result), math.nan)


def _flatten_result(result: Any) -> Tensor:
    """Return all real numbers of a result as one vector on the host."""
    if isinstance(result, Mapping):
        result = list(result.values())
    if isinstance(result, tuple | list) and result:
        return torch.cat([_flatten_result(part) for part in result])
    if isinstance(result, Tensor | int | float):
        return torch.as_tensor(result, device="cpu").detach().real.flatten().double()
    return torch.zeros(0, dtype=torch.float64, device="cpu")


def _is_total(metric: Any, once: Tensor, twice: Tensor) -> bool:
    """Return whether a result grows with the samples, from its numbers for some samples and for each of them twice."""
    if once.shape != twice.shape:  # it lists the samples
        return False
    if "indexes" in internals.list_growing_entries(metric):  # a retrieval metric would repeat documents within a query
        return False
    is_same = twice.isclose(once, MIN_TOTAL_GROWTH, 0, equal_nan=True)
    if is_same.all():
        return False
    if internals.list_growing_entries(metric):  # repeated samples also change a clustering's score, but less evenly
        return bool((is_same | twice.isclose(2 * once, SCORE_TOLERANCE, 0)).all())
    return True


def _average_states(metric: Any, states: list[State]) -> State:
    """Return the state of an average rank: the mean of each sum, and the first rank's other entries."""
    average = dict(states[0])
    for key, parts in states[0].items():
        is_sum = getattr(internals.get_reductions(metric)[key], "__name__", "") == "dim_zero_sum"
        if is_sum and key not in internals.list_growing_entries(metric):
            mean = torch.stack([state[key][0] for state in states]).sum(0) / len(states)
            is_count = mean.dtype != parts[0].dtype
            average[key] = [mean.round().to(parts[0].dtype) if is_count else mean]
    return average


def _is_undefined(metric: Any, states: list[State], numbers: Tensor) -> bool:
    """Return whether the result of these states is 0 / 0. For labels of one class, torchmetrics reports that as 0."""
    if not len(numbers) or numbers.nan_to_num().any():
        return False
    if numbers.isnan().all():  # NaN in a state means that the model has diverged
        return all(math.isfinite(_compute_magnitude(metric, state, 1)) for state in states)
    if metric.higher_is_better is False:  # an error of 0
        return False
    entries: dict[str, list[Any]] = {key: [part for state in states for part in state[key]] for key in states[0]}
    if "target" in entries:
        return len({label for part in entries["target"] for label in part.unique().tolist()}) < 2
    counts = []  # of positive labels, and of negative ones
    if entries.keys() >= {"tp", "fn", "tn", "fp"}:
        counts = [entries["tp"] + entries["fn"], entries["tn"] + entries["fp"]]
    elif "confmat" in entries:
        matrices = [part[None, None] if part.ndim < 2 else part for part in entries["confmat"]]
        counts = [[part[..., 1:, :] for part in matrices], [part[..., :1, :] for part in matrices]]
    return any(not any(map(Tensor.any, parts)) for parts in counts)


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
