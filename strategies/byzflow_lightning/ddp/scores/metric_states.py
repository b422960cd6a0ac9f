"""The metrics of torchmetrics, computed over the states of all ranks.

`compute` has the same result as in DDP. But it waits for no rank whose step has failed, and leaves out excluded ranks
and, in `fit`, states with NaN or Inf. Each rank also estimates the result from its own state alone, for "robust/NAME".
"""

import math
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, repeat
from typing import Any

import numpy as np
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.common.private_names import check_private_names
from byzflow.common.torch_internals import get_children
from byzflow_lightning import internals
from byzflow_lightning.batches import iter_leaves
from byzflow_lightning.ddp import hooks
from byzflow_lightning.ddp.scores.metric_log import MetricLog
from byzflow_lightning.ddp.scores.metric_tensors import (
    EncodedTensor,
    State,
    average_states,
    compute_merged,
    decode_state,
    encode_state,
    flatten_result,
    get_state,
    is_finite,
    is_total,
)
from byzflow_lightning.ddp.scores.monitors import ROBUST, list_monitors
from byzflow_lightning.ddp.scores.pooled_values import PooledValues
from byzflow_lightning.reducer.agreement import Agreement, Topic
from byzflow_lightning.reducer.messages import exchange_messages
from byzflow_lightning.reducer.program_collectives import listen_to_collectives
from byzflow_lightning.reducer.reducer_rule import ReducerRule
from byzflow_lightning.reducer.replay.side_effects import discard_changes, refuse_collective

MAX_ESTIMATED_ELEMENTS = 1024


class MetricStates:
    """The metrics within a Trainer's module, which communicate through `agreement` until `release`."""

    def __init__(self, trainer: Any, f: int, group: dist.ProcessGroup, rule: ReducerRule) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self.is_rank_excluded = rule.is_rank_excluded
        self.agreement = Agreement(f, group, trainer.strategy.root_device, self._exchange_states)
        self.log = MetricLog(trainer, rule.monitor.fault_log)
        self.pooled = PooledValues(trainer, group.size(), f)
        self.estimates: dict[int, dict[float, float]] = {}  # by the id of a metric, and by its results
        self.metrics: dict[str, Any] = {}
        self._computing: str | None = None  # the metric whose states this rank waits for
        self._states: dict[int, State] = {}  # of the last exchange, by rank
        self._left_out: set[int] = set()  # the ranks among them that do not count
        self._is_computed_by_all = False
        self._is_in_trial = False
        self.is_served = True  # whether a rank that fails now will still send its states
        self._wrap_metrics()
        self._registration = nn.modules.module.register_module_module_registration_hook(self._note_new_module)

    def _wrap_metrics(self) -> None:
        for name, metric in _list_metrics(self._module):
            self.metrics[name] = metric
            hooks.wrap_method(metric, "compute", partial(self._compute_across_ranks, name))

    def _note_new_module(self, parent: nn.Module, name: str, child: nn.Module | None) -> None:
        """Protect a metric that the module gets during the run. torch calls this for any assignment of a submodule."""
        if child is None or self._is_in_trial or not _list_metrics(child):
            return
        if any(module is parent for module in self._module.modules()):
            children: Any = get_children(parent)
            children[name] = child  # torch does the same, but after this hook
            self._unwrap_metrics()
            self._wrap_metrics()

    def release(self) -> None:
        self._registration.remove()
        self._unwrap_metrics()

    def _unwrap_metrics(self) -> None:
        for metric in self.metrics.values():
            hooks.unwrap_methods(metric)
        self.metrics = {}

    def clear_cached_results(self) -> None:
        """Drop cached results, as the update would have done that a failed step has missed."""
        for metric in self.metrics.values():
            internals.set_cached_result(metric, None)

    def find_estimate(self, result: float) -> float | None:
        """Return this rank's estimate of a number, if a metric has just computed exactly that number."""
        tables = (table.get(_round_as_logged(result)) for table in reversed(self.estimates.values()))
        return next((estimate for estimate in tables if estimate is not None), None)

    def estimate_metric(self, metric: Any, result: float) -> float | None:
        """Return this rank's estimate of a logged metric, which may be a wrapper or composed of others."""
        if not self._needs_estimates():
            return None
        known = self.estimates.get(id(metric), {}).get(_round_as_logged(result))
        if known is not None:
            return known
        return next(_iter_loggable_numbers(self._run_trial(metric, metric.compute)), math.nan)

    def _needs_estimates(self) -> bool:
        """Return whether anything reads them. Each costs a call of `compute`."""
        if not self.agreement.f:
            return False
        return self._trainer.evaluating or any(name.startswith(ROBUST) for name in list_monitors(self._trainer))

    def _compute_across_ranks(self, name: str, compute: Callable[[], Any]) -> Any:
        """Stand in for a metric's `compute`, and store this rank's estimate of each number in `estimates`."""
        metric = self.metrics[name]
        if self._is_in_trial:
            return self._compute_alone(metric, compute)
        if not internals.needs_sync(metric) or not self.is_served:
            return compute()
        estimate = None
        needs_estimate = self._needs_estimates()
        if needs_estimate and internals.has_samples(metric):
            estimate = self._run_trial(metric, partial(self._compute_alone, metric, compute))
        if metric.process_group in (None, self.agreement.group):
            result = self._compute_pooled(name, compute)
        else:  # as `sync_dist_group`, a group of the program's own is left to it
            result = compute()
        if needs_estimate:
            own_numbers = chain(_iter_loggable_numbers(estimate), repeat(math.nan))
            pairs = list(zip(_iter_loggable_numbers(result), own_numbers, strict=False))
            self.estimates[id(metric)] = {_round_as_logged(number): own for number, own in pairs}
            if internals.get_running_hook(self._module) and any(number != own for number, own in pairs):
                self.pooled.note_collective()
        return result

    def _compute_pooled(self, name: str, compute: Callable[[], Any]) -> Any:
        """Return the result over the ranks that count. If their states cannot be merged, it is this rank's estimate."""
        metric = self.metrics[name]
        self._computing = name
        self.agreement.exchange({}, Topic.METRIC, name)  # all ranks run `_exchange_states`
        self._computing = None
        states = self._states
        self._states = {}
        if not internals.has_default_sync(metric):
            if self._is_computed_by_all and not self._left_out:
                return compute()
            reason = "its own synchronization cannot leave out a rank"
        else:
            try:
                return self._merge_states(metric, compute, states)
            except Exception as error:  # another rank's state must not end the run
                if not self.agreement.f or not internals.has_samples(metric):
                    raise
                reason = f"all states together raise {type(error).__name__}"
        self.log.warn_once(f"unlike in plain DDP, each rank computes the metric self.{name} alone, because {reason}")
        return self._compute_alone(metric, compute)

    def _merge_states(self, metric: Any, compute: Callable[[], Any], states: dict[int, State]) -> Any:
        """Return the result over the ranks that count. A total keeps its scale if others are left out."""
        pooled = [state for rank, state in states.items() if rank not in self._left_out]
        if pooled and len(pooled) < len(states):
            once = self._run_trial(metric, partial(compute_merged, metric, compute, pooled))
            twice = self._run_trial(metric, partial(compute_merged, metric, compute, 2 * pooled))
            if is_total(metric, flatten_result(once), flatten_result(twice)):
                pooled += (len(states) - len(pooled)) * [average_states(metric, pooled)]
        return compute_merged(metric, compute, pooled or [get_state(metric)])

    def _compute_alone(self, metric: Any, compute: Callable[[], Any]) -> Any:
        """Return the result as if each rank had this one's samples."""
        has_score = metric.higher_is_better is not None or isinstance(metric, sys.modules["torchmetrics"].MeanMetric)
        is_ranking = has_score and internals.list_growing_entries(metric)  # copies would only cost time
        if is_ranking or not internals.is_synced_on_compute(metric):
            return internals.compute_without_sync(metric, compute, internals.count_updates(metric))
        return compute_merged(metric, compute, self.agreement.group.size() * [get_state(metric)])

    def _run_trial(self, metric: Any, compute: Callable[[], Any]) -> Any:
        """Return a result that the program does not get, or None after an error. It leaves no trace, and is local."""
        with (
            suppress(Exception),
            internals.override_attributes(self, _is_in_trial=True),
            discard_changes(metric),
            listen_to_collectives(refuse_collective),
            warnings.catch_warnings(action="ignore"),  # such as of an unseen class
        ):
            return compute()
        return None

    def _exchange_states(self, name: str) -> None:
        """Set `_states` to the ranks' valid states of a metric, and `_left_out` to those ranks that do not count.

        All ranks call this when one of them computes the metric.
        """
        metric = self.metrics.get(name)
        agreement = self.agreement
        own = get_state(metric) if metric is not None and internals.has_samples(metric) else None
        message = self.is_rank_excluded(), self._computing == name, None if own is None else encode_state(own)
        schema = tuple[bool, bool, dict[str, list[EncodedTensor]] | None]
        messages = exchange_messages(message, schema, agreement.f, agreement.group, agreement.device)
        if metric is None:
            return
        unreadable = {rank for rank, message in enumerate(messages) if message is None}
        messages = [message or (False, False, None) for message in messages]
        self._is_computed_by_all = all(is_computing for _, is_computing, _ in messages)
        states = [decode_state(encoded, metric) for *_, encoded in messages]
        states[agreement.group.rank()] = own  # with its autograd graph
        self._states = {rank: state for rank, state in enumerate(states) if state is not None}
        excluded = {rank for rank in self._states if messages[rank][0]}
        counted = self._states.keys() - excluded
        invalid = set()
        if self._trainer.state.fn == "fit":  # otherwise NaN counts too, or the score would lack samples
            invalid = {rank for rank in counted if not is_finite(metric, self._states[rank], agreement.f)}
        if invalid == counted or len(invalid) > max(agreement.f, 1):  # the model has diverged
            invalid = set()
        self._left_out = excluded | invalid
        self.log.report_left_out(f"self.{name}", excluded, invalid | unreadable)


def _list_metrics(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the metrics within a module that have states to sync, with their names."""
    metric_class = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    # A wrapper never syncs by itself, although it may show the states of the metrics within it.
    wrapper_class = getattr(sys.modules.get("torchmetrics.wrappers.abstract"), "WrapperMetric", ())
    metrics = []
    for name, metric in module.named_modules():
        if isinstance(metric, metric_class) and not isinstance(metric, wrapper_class):
            check_private_names(internals.TORCHMETRICS_NAMES)
            if internals.get_reductions(metric):
                metrics.append((name, metric))
    return metrics


def _iter_loggable_numbers(result: Any) -> Iterator[float]:
    """Yield the numbers of a result that a program may log: its elements, and their mean and sum."""
    tensors = [part for part in iter_leaves(result) if isinstance(part, Tensor) and not part.is_complex()]
    for tensor in tensors:
        values = tensor.detach().flatten()
        if len(values) > 1:
            yield float(values.float().mean())
            yield float(values.sum())
        if len(values) <= MAX_ESTIMATED_ELEMENTS:
            yield from map(float, values.tolist())


def _round_as_logged(number: float) -> float:
    """Return a key for a result. One rank's state can make that NaN, which a dict finds only as the same object."""
    if math.isnan(number):
        return math.nan
    with np.errstate(over="ignore"):
        return float(np.float32(number))
