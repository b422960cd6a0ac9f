"""Aggregation of DDP's gradients at the end of the backward pass, where it cannot overlap with that pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from logging import getLogger
from typing import Any, TypeGuard

from torch import Tensor
from torch.optim import Optimizer

from byzflow_lightning.reducer.exchange.gradient_buffer import GradientBuffer, list_trainable_parameters
from byzflow_lightning.reducer.exchange.gradient_changes import CHANGED_GRADIENTS, ChangeWatch
from byzflow_lightning.reducer.exchange.loss_scale import MIN_PLAUSIBLE_SCALE, Scale, ScalerWatch
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows
from byzflow_lightning.reducer.exchange.reduction import RankStatus, Reduction
from byzflow_lightning.reducer.exchange.replica import Replica
from byzflow_lightning.reducer.faults.reduction_monitor import OVERFLOW
from byzflow_lightning.reducer.reducer_rule import ReducerRule
from byzflow_lightning.reducer.step_audit import StepAudit, rejects_all_ranks

log = getLogger("byzflow_lightning")


class DeferredReduction:
    """One gradient buffer for each optimizer that the reducer has seen, and one for the rest of each model.

    Reductions are yielded, because each must be reported before the next one begins.
    """

    scaler: Any = None  # of the last scaled backward pass
    aggregate_in: str | None = None

    def __init__(self, rule: ReducerRule, own: RankStatus, make_buffer: Callable[[Any], GradientBuffer]) -> None:
        self._rule = rule
        self.own = own
        self._make_buffer = make_buffer
        self.names: dict[int, str] = {}  # of the parameters, by their ids
        self.by_optimizer: dict[Optimizer, GradientBuffer] = {}
        self.by_model: dict[Replica, GradientBuffer] = {}
        self.loss_scale: Scale | None = None  # of a GradScaler in the last backward pass
        self._manual_scale = 1.0  # that `reduce` got last, where there is no GradScaler
        self._last_buffer: GradientBuffer | None = None  # that `reduce` was called for

    @property
    def buffers(self) -> list[GradientBuffer]:
        return [*self.by_optimizer.values(), *self.by_model.values()]

    def list_replicated_states(self) -> dict[str, Any]:
        """Return the aggregator's states for a comparison of replicas; none with trust="shard", where they differ."""
        return {"aggregator": [buffer.list_states() for buffer in self.buffers if not buffer.is_sharded]}

    def begin_training(self) -> None:
        self.clear_buffers()
        self.scaler = None
        self.scalers = ScalerWatch(ChangeWatch() if self.aggregate_in is None else None)

    def clear_buffers(self) -> None:
        for buffer in self.buffers:
            buffer.end_step()
        self._rule.checkpoint.clear_backward_states()
        self.by_optimizer, self.by_model, self._last_buffer, self.loss_scale = {}, {}, None, None

    def add_optimizer(self, optimizer: Optimizer, group: Any) -> None:
        """Create its buffer. It takes over the aggregator's state of a model with the same parameters."""
        parameters = list_trainable_parameters(optimizer)
        ids = list(map(id, parameters))
        buffer = self._create_buffer(group, parameters, self._rule.checkpoint.by_optimizer)
        self.by_optimizer[optimizer] = buffer
        for other in self.by_model.values():
            if not buffer.state and list(map(id, other.parameters)) == ids:
                buffer.state = other.state

    def _create_buffer(self, group: Any, parameters: list[Tensor], saved_states: list[Any]) -> GradientBuffer:
        buffer = self._make_buffer(group)
        buffer.set_parameters(parameters)
        if saved_states:
            buffer.load_state_dict(saved_states.pop(0))
        return buffer

    def read_scaler(self) -> None:
        self.scaler = self.scalers.scaler or self.scaler
        self.loss_scale = self.scalers.pop_scale()

    def end_backward(self, replicas: list[Replica]) -> Iterator[Reduction]:
        yield from self._aggregate_new_gradients(replicas, ())
        if self.scalers.changes is not None:
            aggregated = (buffer for buffer in self.buffers if buffer.holds_aggregate)
            self.scalers.changes.mark_gradients(p for buffer in aggregated for p in buffer.parameters)

    def _aggregate_new_gradients(self, replicas: list[Replica], excluded: Collection[Tensor]) -> Iterator[Reduction]:
        if not replicas:
            return
        remaining = set().union(*(replica.ids for replica in replicas)) - set(map(id, excluded))
        candidates = [(buffer, list_trainable_parameters(optimizer)) for optimizer, buffer in self.by_optimizer.items()]
        candidates.sort(key=lambda pair: (-len(pair[1]), pair[0] is not self._last_buffer))  # they may share parameters
        covered = {id(p) for optimizer in self.by_optimizer for g in optimizer.param_groups for p in g["params"]}
        for replica in replicas:
            if rest := [p for p in replica.list_trained_parameters() if id(p) not in covered]:
                if replica not in self.by_model:
                    self.by_model[replica] = self._create_buffer(replica.group, rest, self._rule.checkpoint.by_model)
                candidates.append((self.by_model[replica], rest))
            else:
                self.by_model.pop(replica, None)
        for buffer, parameters in candidates:
            if not remaining.isdisjoint(map(id, parameters)):
                buffer.set_parameters(parameters)
                for reduction in self._aggregate_buffer(buffer, self.loss_scale or self._manual_scale, bool(excluded)):
                    remaining.difference_update(map(id, parameters))
                    yield reduction

    def _aggregate_buffer(self, buffer: GradientBuffer, scale: Scale, always: bool) -> Iterator[Reduction]:
        """Yield one reduction, or none if there is no new gradient."""
        audit = buffer.aggregate(self.own.is_usable, scale, always)
        if audit is None:
            return
        has_scaler = self.loss_scale is not None
        may_overflow = has_scaler and buffer.scale > MIN_PLAUSIBLE_SCALE
        skip_reason = ""
        if has_scaler and audit.rejected and not rejects_all_ranks(audit):
            audit, may_lower = self._pass_overflow_to_scaler(buffer, audit)
            may_overflow &= may_lower
            skip_reason = OVERFLOW if rejects_all_ranks(audit) else ""
        does_scaler_skip = has_scaler and rejects_all_ranks(audit)
        blocks = audit.skipped and not does_scaler_skip
        yield Reduction(audit, buffer.group, buffer, buffer.parameters, blocks, buffer.scale, may_overflow, skip_reason)

    def _pass_overflow_to_scaler(self, buffer: GradientBuffer, audit: StepAudit) -> tuple[StepAudit, bool]:
        """Write Inf if every rank's scaler must skip the step. Return its audit, and whether the scale may fall."""
        f = self._rule.withstands(buffer.group.size())
        ranks = set(audit.rejected) - buffer.absent - self._rule.monitor.excluded_rows
        is_majority = 2 * len(ranks) > buffer.group.size()
        # A minority lowers the scale only while it or the scaled aggregate exceeds 1, far above any underflow.
        may_lower = is_majority or buffer.scale > 1 or bool(buffer.recv_buffer[: buffer.d].norm(math.inf) > 1)
        if self._rule.auto is None or not f:
            if may_lower and ranks and len(audit.rejected) > f:
                buffer.fill_grads_with_inf()
            return audit, may_lower
        ranks -= list_excluded_rows(self._rule.aggregator, buffer.state).keys()
        if not may_lower:
            if buffer.overflows.restore_scale(ranks, buffer.scale, f, self.scaler):
                buffer.fill_grads_with_inf()
        elif buffer.overflows.add_overflow(ranks, buffer.scale, f):
            audit = buffer.skip_step()
        return audit, may_lower

    def resolve_scale(self, scale: float) -> float:
        """Return the loss scale of an optimizer's step, from the one that `reduce` got."""
        self.loss_scale = self.scalers.pop_scale() or self.loss_scale  # of no_sync passes too
        if self.aggregate_in == "reduce" and scale == 1.0:  # the loop may have unscaled its gradients
            self.loss_scale = None
        if self.loss_scale is None:
            self._manual_scale = scale
        elif scale == 1.0:
            return float(self.loss_scale)
        return scale

    @contextmanager
    def watch_changes(self, optimizer: Optimizer) -> Iterator[None]:
        """With aggregate_in=None, warn once if the loop of any rank has changed the gradients after `backward`."""
        changes = self.scalers.changes
        if changes is None:
            yield
            return
        for other in self.buffers:
            if other.pending and not other.holds_aggregate:
                changes.forget_gradients(other.parameters)
        changes.compare_gradients(list_trainable_parameters(optimizer))
        buffer = self.by_optimizer[optimizer]
        buffer.read_flag = changes.has_changed
        with changes.ignore_changes():
            yield
        if buffer.is_flag_set:
            self.aggregate_in = "backward"
            self.scalers.changes = None
            if buffer.group.rank() == 0:
                log.warning(CHANGED_GRADIENTS)

    def needs_aggregation(self, optimizer: Optimizer, scale: float) -> bool:
        buffer = self.by_optimizer[optimizer]
        buffer.set_parameters(list_trainable_parameters(optimizer))
        return buffer.pending is None or buffer.scale != scale or not buffer.is_equal_on_all_ranks(self.own.is_usable)

    def aggregate_again(self, buffer: GradientBuffer, replicas: list[Replica], scale: float) -> Iterator[Reduction]:
        ids = set(map(id, buffer.parameters))
        stale = [other for other in self.buffers if other.pending and not ids.isdisjoint(map(id, other.parameters))]
        for other in stale:
            other.discard_pending_aggregate()
        yield from self._aggregate_buffer(buffer, scale, always=True)
        if any(other is not buffer for other in stale):
            aggregated = [p for other in self.buffers if other.pending for p in other.parameters]
            yield from self._aggregate_new_gradients(replicas, aggregated)

    def end_step(self, buffer: GradientBuffer) -> None:
        for other in self.buffers:
            other.is_unwanted = other is not buffer  # as the gradient that a generator's loss leaves in a discriminator
        self._last_buffer = buffer
        buffer.end_step()


def is_deferred(model: object) -> TypeGuard[Replica]:
    """Return whether a model's gradients are aggregated after the backward pass, and not during it."""
    return isinstance(model, Replica) and model.overlap is None
