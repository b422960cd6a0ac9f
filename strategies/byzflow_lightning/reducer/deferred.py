"""Aggregation of DDP's gradients at the end of the backward pass, where it cannot overlap with that pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.optim import Optimizer

from byzflow_lightning.reducer.checkpoint import CheckpointStates
from byzflow_lightning.reducer.faults.reduction_monitor import OVERFLOW
from byzflow_lightning.reducer.gradient_buffer import GradientBuffer, list_trainable_parameters
from byzflow_lightning.reducer.loss_scale import MIN_PLAUSIBLE_SCALE, Scale
from byzflow_lightning.reducer.rank_history import list_excluded_rows
from byzflow_lightning.reducer.replica import Replica
from byzflow_lightning.reducer.step_audit import StepAudit, rejects_all_ranks
from byzflow_lightning.reducer.step_guard import StepGuard

if TYPE_CHECKING:
    from byzflow_lightning.reducer.robust_reducer import RobustReducer


class DeferredReduction:
    """One gradient buffer for each optimizer that the reducer has seen, and one for the rest of each model."""

    scaler: Any = None  # of the last scaled backward pass

    def __init__(self, reducer: RobustReducer, make_buffer: Callable[[Any], GradientBuffer], guard: StepGuard) -> None:
        self._reducer, self._make_buffer, self._guard = reducer, make_buffer, guard
        self.checkpoint = CheckpointStates()
        self.by_optimizer: dict[Optimizer, GradientBuffer] = {}
        self.by_model: dict[Replica, GradientBuffer] = {}
        self.loss_scale: Scale | None = None  # of a GradScaler in the last backward pass
        self._manual_scale = 1.0  # that `reduce` got last, where there is no GradScaler
        self._last_buffer: GradientBuffer | None = None  # that `reduce` was called for

    @property
    def buffers(self) -> list[GradientBuffer]:
        return [*self.by_optimizer.values(), *self.by_model.values()]

    def clear_buffers(self) -> None:
        for buffer in self.buffers:
            buffer.end_step()
        self.checkpoint.clear_backward_states()
        self.by_optimizer, self.by_model, self._last_buffer, self.loss_scale = {}, {}, None, None

    def add_optimizer(self, optimizer: Optimizer, replicas: list[Replica]) -> None:
        """Create its buffer. It takes over the aggregator's state of a model with the same parameters."""
        parameters = list_trainable_parameters(optimizer)
        ids = list(map(id, parameters))
        groups = [replica.group for replica in replicas if not replica.ids.isdisjoint(ids)]
        group = groups[0] if groups else self._reducer.model.process_group
        buffer = self.by_optimizer[optimizer] = self._create_buffer(group, parameters, self.checkpoint.by_optimizer)
        for other in self.by_model.values():
            if not buffer.state and list(map(id, other.parameters)) == ids:
                buffer.state = other.state

    def _create_buffer(self, group: Any, parameters: list[Tensor], saved_states: list[Any]) -> GradientBuffer:
        buffer = self._make_buffer(group)
        buffer.set_parameters(parameters)
        if saved_states:
            buffer.load_state_dict(saved_states.pop(0))
        return buffer

    def aggregate_new_gradients(self, replicas: list[Replica], excluded: Collection[Tensor] = ()) -> None:
        if not replicas:
            return
        remaining = set().union(*(replica.ids for replica in replicas)) - set(map(id, excluded))
        candidates = [(buffer, list_trainable_parameters(optimizer)) for optimizer, buffer in self.by_optimizer.items()]
        candidates.sort(key=lambda pair: (-len(pair[1]), pair[0] is not self._last_buffer))  # they may share parameters
        covered = {id(p) for optimizer in self.by_optimizer for g in optimizer.param_groups for p in g["params"]}
        for replica in replicas:
            if rest := [p for p in replica.list_trained_parameters() if id(p) not in covered]:
                if replica not in self.by_model:
                    self.by_model[replica] = self._create_buffer(replica.group, rest, self.checkpoint.by_model)
                candidates.append((self.by_model[replica], rest))
            else:
                self.by_model.pop(replica, None)
        for buffer, parameters in candidates:
            if not remaining.isdisjoint(map(id, parameters)):
                buffer.set_parameters(parameters)
                if self._aggregate_buffer(buffer, self.loss_scale or self._manual_scale, always=bool(excluded)):
                    remaining.difference_update(map(id, parameters))

    def _aggregate_buffer(self, buffer: GradientBuffer, scale: Scale, always: bool) -> bool:
        """Return whether there was a new gradient to aggregate."""
        audit = buffer.aggregate(self._reducer.has_usable_gradient, scale, always)
        if audit is None:
            return False
        reducer = self._reducer
        has_scaler = self.loss_scale is not None
        reducer.monitor.may_overflow = has_scaler and buffer.scale > MIN_PLAUSIBLE_SCALE
        if has_scaler and audit.rejected and not rejects_all_ranks(audit):
            audit = self._pass_overflow_to_scaler(buffer, audit)
        reducer.monitor.source = buffer
        reducer.note_audit(audit, buffer.group, buffer.scale)
        does_scaler_skip = has_scaler and rejects_all_ranks(audit)
        self._guard.set_blocked(buffer.parameters, audit.skipped and not does_scaler_skip)
        return True

    def _pass_overflow_to_scaler(self, buffer: GradientBuffer, audit: StepAudit) -> StepAudit:
        """Write Inf into the gradients if every rank's scaler must skip the step. Return the audit of the step."""
        reducer = self._reducer
        f = reducer.withstands(buffer.group.size())
        ranks = set(audit.rejected) - buffer.absent - reducer.monitor.excluded_rows
        is_majority = 2 * len(ranks) > buffer.group.size()
        # A minority lowers the scale only while it or the scaled aggregate exceeds 1, far above any underflow.
        may_lower = is_majority or buffer.scale > 1 or bool(buffer.recv_buffer[: buffer.d].norm(math.inf) > 1)
        reducer.monitor.may_overflow &= may_lower
        if reducer._rule.auto is None or not f:
            if may_lower and ranks and len(audit.rejected) > f:
                buffer.fill_grads_with_inf()
            return audit
        ranks -= list_excluded_rows(reducer.aggregator, buffer.state).keys()
        if not may_lower:
            if buffer.overflows.restore_scale(ranks, buffer.scale, f, self.scaler):
                buffer.fill_grads_with_inf()
        elif buffer.overflows.add_overflow(ranks, buffer.scale, f):
            reducer.monitor.skip_reason = OVERFLOW
            return buffer.skip_step()
        return audit

    def end_optimizer_step(self, optimizer: Optimizer, replicas: list[Replica], scale: float) -> None:
        """Make sure that the optimizer's gradients are an aggregate, and count it."""
        reducer, buffer = self._reducer, self.by_optimizer[optimizer]
        if self.loss_scale is None:
            self._manual_scale = scale
        elif scale == 1.0:
            scale = float(self.loss_scale)
        buffer.set_parameters(list_trainable_parameters(optimizer))
        is_usable = reducer.has_usable_gradient
        if buffer.pending is None or buffer.scale != scale or not buffer.is_equal_on_all_ranks(is_usable):
            ids = set(map(id, buffer.parameters))
            stale = [other for other in self.buffers if other.pending and not ids.isdisjoint(map(id, other.parameters))]
            for other in stale:
                other.discard_pending_aggregate()
            self._aggregate_buffer(buffer, scale, always=True)
            if any(other is not buffer for other in stale):
                aggregated = [p for other in self.buffers if other.pending for p in other.parameters]
                self.aggregate_new_gradients(replicas, aggregated)
            for replica in replicas:
                replica.buffers.agree_on_values(is_usable, reducer.audit.skipped, ends_step=True)
        for other in self.buffers:
            other.is_unwanted = other is not buffer  # as the gradient that a generator's loss leaves in a discriminator
        reducer.audit, self._last_buffer = buffer.pending or reducer.audit, buffer
        buffer.end_step()
