"""The aggregator of a reducer: its choice for "auto", its trial before the training, and its calls."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from logging import getLogger
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from byzflow import Aggregation, Operator
from byzflow.aggregation.participation import aggregate_round
from byzflow_lightning.reducer.auto_choice import AutoChoice, log_choice
from byzflow_lightning.reducer.checks import check_aggregator, run_trial
from byzflow_lightning.reducer.collectives import Trust
from byzflow_lightning.reducer.faults.fault_log import FaultLog
from byzflow_lightning.reducer.faults.reduction_monitor import ReductionMonitor
from byzflow_lightning.reducer.rank_history import keeps_rank_history, list_other_state_keys
from byzflow_lightning.reducer.replica import Replica
from byzflow_lightning.reducer.step_audit import StepAudit, create_record
from byzflow_lightning.reducer.sync_batch_norm import SyncSettings, choose_min_local_batch_size

if TYPE_CHECKING:
    from byzflow_lightning.reducer.deferred import DeferredReduction

log = getLogger("byzflow_lightning")


class ReducerRule:
    """The part of `RobustReducer` that holds its aggregator."""

    if TYPE_CHECKING:
        f: int | None
        trust: Trust
        weigh: bool
        fault_log: FaultLog
        monitor: ReductionMonitor
        withstands: Callable[..., int]
        _should_audit: bool
        _deferred: DeferredReduction
        _replicas: list[Replica]

    _auto: AutoChoice | None = None
    _logged_choice = ""
    _sync_settings: SyncSettings | None = None

    def _set_aggregator(self, aggregator: Operator) -> None:
        check_aggregator(aggregator)
        self.aggregator = aggregator
        self._by_layer = aggregator.kind == "rows" or getattr(aggregator.parts[-1], "by_leaf", False)
        if self._by_layer and aggregator.vector_names:
            log.warning("%s remembers flat vectors, so it treats the whole gradient as one layer", aggregator)
            self._by_layer = False
        self.audit = StepAudit(str(aggregator))
        self._record = create_record(aggregator)

    def _take_choice(self, choice: AutoChoice) -> None:
        """Let "auto" take another rule or mode, also after `attach`: all its rules run in the same ways."""
        assert self._auto is not None
        has_other_rule = choice.rule != self._auto.rule
        aggregator = choice.create_aggregator()
        self._auto = choice
        if aggregator == self.aggregator:
            return
        if has_other_rule:
            self._deferred.clear_buffers()
            self._set_aggregator(aggregator)
            self.monitor.set_aggregator(aggregator)
        self.aggregator = self.monitor.aggregator = aggregator  # both modes share their state
        if self._logged_choice and self._is_attached():
            self._log_choice()

    def _log_choice(self) -> None:
        """Log the rule of "auto" and its mode, unless the log has them."""
        line = "" if self._auto is None else self._auto.describe_rule_and_mode(self.aggregator)
        if line != self._logged_choice and dist.get_rank() == 0:
            log_choice(line)
        self._logged_choice = line

    def _run_trial(self, group: dist.ProcessGroup, device: torch.device) -> None:
        """Fit the aggregator to a group and try it, so that an unfit one raises now. Note the keys of its state."""
        if self._auto is not None:
            sizes = [group.size(), *(replica.group.size() for replica in self._replicas)]
            self._take_choice(replace(self._auto, has_two_ranks=2 in sizes))
        self.f = self.withstands(group.size())
        result = run_trial(self.aggregator, self._aggregate_rows, self.trust, self._by_layer, group, device)
        self._state_keys = list_other_state_keys(self.aggregator, result.state)
        if self.fault_log.trainer is None:  # else the mode depends on loaders that come later
            self._log_choice()

    def _is_attached(self) -> bool:
        return self._sync_settings is not None and dist.is_initialized()

    def _update_sync_settings(self) -> SyncSettings:
        settings = self._sync_settings = self._sync_settings or SyncSettings()
        settings.f = 0 if self._auto is not None and self._auto.has_two_ranks else self.f or 0
        settings.min_local_batch_size = choose_min_local_batch_size(self.aggregator)
        was_excluded = self._deferred.checkpoint.is_rank_excluded(dist.get_rank(), dist.get_world_size())
        settings.is_excluded = was_excluded or self.monitor.is_left_out()
        return settings

    def _aggregate_rows(self, rows: Any, extras: Any = None, absent: Collection[int] = ()) -> Aggregation:
        """Aggregate one row per rank; with the audit where it is requested or costs nothing."""
        wants_weights = self.weigh or self.aggregator.kind == "span"
        audit = self._should_audit and wants_weights
        absent = self.monitor.excluded_rows.union(absent)
        sample = self.monitor.start_sample(rows)  # it reaches the host while the aggregation waits for the device
        result = aggregate_round(self.aggregator, rows, absent=absent, f=self.f, audit=audit, extras=extras)
        is_last_of_two = result.n == 1 and len(result.rejected) == 1
        if is_last_of_two and keeps_rank_history(self.aggregator):
            # One of two ranks has had its accident. A vote of zero would clip the other one to nothing.
            result = aggregate_round(
                self.aggregator.shrunk(1), rows, absent=result.rejected, audit=audit, extras=extras
            )
            result = replace(result, operator=str(self.aggregator))
        self.monitor.note_aggregation(sample, result)
        return result


def uses_auto(reducer: ReducerRule) -> bool:
    return reducer._auto is not None


def note_shared_sampler(reducer: ReducerRule, is_shared: bool) -> None:
    """Tell "auto" whether a sampler shuffles one dataset over all ranks. Every rank must give the same answer."""
    if reducer._auto is not None:
        reducer._take_choice(replace(reducer._auto, has_shared_sampler=is_shared))


def log_auto_choice(reducer: ReducerRule) -> None:
    reducer._log_choice()


def count_outvoted_ranks(reducer: ReducerRule, n: int) -> int:
    """Return the f for buffers, metrics and other values that need a majority. Two ranks have none."""
    if n == 2 and keeps_rank_history(reducer.aggregator):
        return 0
    return reducer.withstands(n)
