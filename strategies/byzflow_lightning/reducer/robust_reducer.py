"""Robust reduction of gradients for any training loop over DistributedDataParallel or FSDP, such as Fabric's."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from logging import getLogger
from os import PathLike
from typing import Any, Literal, TypeGuard

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from byzflow import Operator
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.common import torch_internals
from byzflow.common.deprecation import accept_old_arguments
from byzflow.errors import ByzflowError, SpecError
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning import deprecated
from byzflow_lightning.internals import unwrap_fabric_module
from byzflow_lightning.reducer import plain_state
from byzflow_lightning.reducer.auto_choice import AutoChoice, fill_defaults, warn_of_default
from byzflow_lightning.reducer.buffers import BufferAgreement, BufferRule
from byzflow_lightning.reducer.checks import (
    check_all_parameters_reduced,
    check_fsdp_options,
    check_layers,
    check_model,
    check_optimizers,
    check_reducer_options,
)
from byzflow_lightning.reducer.collectives import Trust
from byzflow_lightning.reducer.deferred import DeferredReduction
from byzflow_lightning.reducer.faults.fault_log import FaultLog, begin_training, judge_ranks
from byzflow_lightning.reducer.faults.reduction_monitor import ReductionMonitor, list_waiting_jumps
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.gradient_buffer import GradientBuffer, list_trainable_parameters
from byzflow_lightning.reducer.gradient_changes import CHANGED_GRADIENTS, ChangeWatch
from byzflow_lightning.reducer.host.copies import HostCopy
from byzflow_lightning.reducer.loss_scale import ScalerWatch
from byzflow_lightning.reducer.overlap import Overlap
from byzflow_lightning.reducer.program_collectives import hide_collectives
from byzflow_lightning.reducer.reducer_rule import ReducerRule
from byzflow_lightning.reducer.replay.replay_check import ReplayCheck, ReplayLog, check_replayable
from byzflow_lightning.reducer.replica import Replica, find_ddp_modules
from byzflow_lightning.reducer.replicas.replica_check import COMPARE_EVERY, ReplicaCheck, create_replica_checks
from byzflow_lightning.reducer.shard_reducer import ShardReducer
from byzflow_lightning.reducer.step_audit import NONFINITE, Record, StepAudit, create_record, rejects_all_ranks
from byzflow_lightning.reducer.step_guard import StepGuard
from byzflow_lightning.reducer.sync_batch_norm import protect_sync_batch_norm

log = getLogger("byzflow_lightning")
NO_SCALE_WITH_FSDP = "with FSDP, robust reduction supports no loss scale: train in bfloat16"
# The attributes that a pickle or a copy builds anew. All others are settings, or belong to a subclass.
LIVE_PARTS = frozenset({
    "_rule", "audit", "_record", "is_loss_nan", "fault_log", "monitor", "_replay_log", "_guard", "_scalers", "_changes",
    "_deferred", "_model", "_replicas", "_shards", "_active_models", "buffer_agreements", "_current_checks",
    "has_usable_gradient",
})  # fmt: skip


class RobustReducer(deprecated.RobustReducer):
    """Aggregate the gradients of all ranks robustly, where DDP or FSDP takes their mean.

        reducer = RobustReducer("auto", f=1)
        fabric = Fabric(strategy="ddp", devices=4, callbacks=[reducer])      # or reducer.attach(ddp_model)
        ...
        fabric.backward(loss)                    # the gradients are now the aggregate, on every rank
        optimizer.step()

    The loop stays as it is for DDP, with its accumulation, clipping and GradScaler. If no rank has a usable gradient,
    the next step of the optimizer changes nothing. One reducer serves several models.

    A rank without a usable gradient is rejected. This never lowers f. If too few ranks are left for the aggregator, the
    rejected ones count as gradients of zero. So the step gets smaller, and no attack gets stronger. If these zeros
    outnumber the usable gradients, the step is skipped.

    Parameters
    ----------
    aggregator : "auto", a chain such as "nnm | trimmed_mean", or an operator. The default is "auto", which without f
        tolerates one rank. If you give only f, it is "arc | caf", for backward compatibility.
    f : the number of malicious or faulty ranks to tolerate.
    trust : with "shard", each rank is trusted to aggregate one shard of the gradients. With "gather", each rank
        aggregates all gradients itself, at n times the memory and traffic.
    audit : whether to compute each rank's aggregation weight. False is faster, but `record` then lists only rejected
        ranks.
    audit_file : the JSON Lines file in which faults are recorded, for `byzflow audit`. Default: none.
    exclude_ranks : global ranks whose gradients are ignored, such as one with corrupt data. They are rejected in each
        step, aggregate no shard except with FSDP, and f stays the same.
    compare_every : steps (>= 1) between comparisons of the model replicas; None disables them. A rank whose parameters
        or optimizer state differ from the majority's is reported and repaired. Each reduction counts as a step.
    replay_every : steps (>= 1) between replays, in which all ranks compute the same forward and backward pass. A device
        with other results is reported, and "auto" excludes it the second time.
        With FSDP, they multiply seeded matrices, and so test only matrix products. Default: no replays.
    aggregate_in : "backward" aggregates before `backward` returns. "reduce" leaves each rank its own gradient until
        `reduce`, which every step must then call; it needs DDP without `overlap`. None is
        "backward", and warns once if the loop changes gradients between the two calls.
    buffers : "select" uses the median of running statistics, and one rank's value of other buffers. "median" takes the
        median of all floating-point buffers and leaves the others alone. None is "select", and
        warns once if f > 0 and such a buffer differs between the ranks. With "auto", neither default warns, and None
        gives running statistics a bounded mean.
    exchangeable : for "auto": whether all ranks read the same shuffled data. Only then does it exclude ranks. Pass
        False for streamed files or a fixed shard per rank: it then clips and reports. None is True, except on two
        ranks.

    Attributes
    ----------
    f : as declared; else, once attached, as many as the aggregator withstands.
    audit : the `StepAudit` of the last reduction.
    record : the `Record` of all reductions, by rank.
    fault_log : reports faulty ranks. After a resume, set `fault_log.step` to the number of steps so far.
    has_usable_gradient : False if this rank's gradient must not count, whatever it is; set it before `backward`. It
        is True again after each reduction. `sound` is an alias.
    weigh : whether to compute each rank's weight, also if that takes another pass over the gradients.

    Raises
    ------
    SpecError : the aggregator is invalid, withstands no malicious rank, or cannot run in this way.
    NotEnoughSenders : in `attach`: too few ranks for the aggregator.

    >>> import torch
    >>> from byzflow_lightning import RobustReducer
    >>> from lightning import Fabric
    >>> def train(fabric):
    ...     model = fabric.setup(torch.nn.Linear(1, 1, bias=False))
    ...     x = torch.tensor([1000.0 if fabric.global_rank == 2 else 1.0])  # one rank is broken
    ...     fabric.backward(model(x).sum())
    ...     return model.weight.grad.item()
    >>> reducer = RobustReducer("median", f=1)
    >>> Fabric(accelerator="cpu", devices=3, strategy="ddp_fork", callbacks=[reducer]).launch(train)
    1.0
    """

    _aggregate_in: str | None = None
    _buffer_rule: BufferRule = None
    _changes: ChangeWatch | None = None
    _uses_default = False
    _replay_log: ReplayLog | None = None

    @accept_old_arguments(operator="aggregator", overlap="")
    def __init__(
        self,
        aggregator: str | Operator | None = None,
        f: int | None = None,
        *,
        trust: Trust = "shard",
        audit: bool = True,
        audit_file: str | PathLike[str] | None = None,
        exclude_ranks: Iterable[int] = (),
        compare_every: int | None = COMPARE_EVERY,
        aggregate_in: Literal["backward", "reduce"] | None = None,
        buffers: BufferRule = None,
        exchangeable: bool | None = None,
        replay_every: int | None = None,
    ) -> None:
        aggregator, f = fill_defaults(aggregator, f)
        auto = AutoChoice.of(aggregator, f, exchangeable)
        self._uses_default = aggregator is None and bool(f)
        operator = resolve_aggregator(aggregator, f) if auto is None else auto.create_aggregator()
        self._rule = ReducerRule(self, operator, auto)
        self.audit = StepAudit(str(operator))
        self._record = create_record(operator)
        check_reducer_options(aggregate_in, buffers, trust, compare_every)
        if auto is not None:  # the default only warns programs that are older than this name
            aggregate_in = aggregate_in or "backward"
        self._aggregate_in = aggregate_in
        self._buffer_rule = buffers
        self.f = self.aggregator.made_for if f is None else f
        self.trust = trust
        self.compare_every = compare_every
        self.weigh = True
        self._should_audit = audit
        self._create_live_parts(FaultLog(audit_file), exclude_ranks, replay_every)

    def _create_live_parts(self, fault_log: FaultLog, exclude_ranks: Iterable[int], replay_every: int | None) -> None:
        self.has_usable_gradient = True
        self.is_loss_nan: HostCopy | None = None  # see `note_loss`
        self.fault_log = fault_log
        self.monitor = ReductionMonitor(self.fault_log, exclude_ranks, self._should_audit)
        if replay_every is not None:
            self._replay_log = ReplayLog(replay_every, self.fault_log, self.monitor.exclude_device)
        self._guard = StepGuard()
        self._scalers: ScalerWatch | None = None
        self._deferred = DeferredReduction(self, self._make_gradient_buffer, self._guard)
        self._model: DistributedDataParallel | None = None
        self._replicas: list[Replica] = []
        self._shards: ShardReducer | None = None  # of the last model that FSDP shards
        self._active_models: list[Replica | ShardReducer] = []  # that communicate in this backward pass
        self.buffer_agreements: list[BufferAgreement] = []  # of the model that was attached last
        # Of the models that were attached last, or have trained since. Others may be gone on some ranks only.
        self._current_checks: list[ReplicaCheck] = []

    def __getstate__(self) -> dict[str, Any]:
        """Return the settings, a loaded state and the results so far. A copy is attached to no model."""
        auto = self._rule.auto
        follows_auto = auto is not None and auto.create_aggregator() == self.aggregator
        state = plain_state.select_settings(self, LIVE_PARTS)
        state["byzflow.parts"] = {
            "auto": None if auto is None else auto.__getstate__(),
            "aggregator": None if follows_auto else self.aggregator,
            "exclude_ranks": self.monitor.list_excluded_ranks(),
            "replay_every": None if self._replay_log is None else self._replay_log.every,
            "loaded": self._deferred.checkpoint.get_loaded_state(),
            "statistics": self._rule.loaded_statistics,
            "fault_log": plain_state.pack_fault_log(self.fault_log, self.__verdict__()),
            "record": plain_state.pack_record(self.record),
            "audit": vars(self.audit),
        }
        return state

    def _unpack_parts(self, parts: dict[str, Any]) -> None:
        auto = None
        aggregator = parts["aggregator"]
        if parts["auto"] is not None:
            auto = object.__new__(AutoChoice)
            auto.__setstate__(parts["auto"])
            aggregator = aggregator or auto.create_aggregator()
        self._rule = ReducerRule(self, aggregator, auto)
        self._rule.loaded_statistics.update(parts.get("statistics", {}))
        self.audit = plain_state.unpack_audit(parts["audit"])
        self._record = plain_state.unpack_record(parts["record"])
        fault_log = plain_state.unpack_fault_log(parts["fault_log"])
        begin_training(fault_log, self._record)
        self._create_live_parts(fault_log, parts["exclude_ranks"], parts["replay_every"])
        self._deferred.checkpoint.load_state_dict(parts["loaded"], aggregator)

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "byzflow.parts" in state:  # since version 0.8
            vars(self).update(state)
            self._unpack_parts(vars(self).pop("byzflow.parts"))
            return
        super().__setstate__(state)
        if "aggregator" in vars(self):  # up to version 0.6
            self._rule = ReducerRule(self, vars(self).pop("aggregator"), vars(self).pop("_auto", None))
            self._deferred.checkpoint.unpack_states(self.aggregator)

    @property
    def aggregator(self) -> Operator:
        """The operator that aggregates the gradients."""
        return self._rule.aggregator

    @aggregator.setter
    def aggregator(self, aggregator: Operator) -> None:
        self._rule.set_aggregator(aggregator)

    @property
    def model(self) -> DistributedDataParallel:
        """The DistributedDataParallel that was attached last."""
        if self._model is None:
            raise ByzflowError("the reducer has no model yet: call attach(ddp_model), or give it to Fabric's callbacks")
        return self._model

    @property
    def record(self) -> Record:
        """The counts of all reductions, by rank."""
        pending = []
        for buffer in self._deferred.buffers:
            if buffer.pending is not None and not buffer.is_unwanted:
                pending.append(buffer.pending)
        record = deepcopy(self._record) if pending else self._record  # another backward pass may replace them
        for audit in pending:
            record.add(audit)
        return record

    @record.setter
    def record(self, record: Record) -> None:
        for buffer in self._deferred.buffers:
            buffer.end_step()
        self._record = record

    def __verdict__(self) -> Verdict | None:
        excluded = self.monitor.list_excluded_ranks()
        jumps = list_waiting_jumps(self.monitor)
        min_ranks = 2 if self._rule.protects_two_ranks or has_replays(self) else 3
        return judge_ranks(self.fault_log, self.record, self._should_audit, excluded, jumps, min_ranks)

    # Before training

    def attach(self, model: nn.Module, overlap: bool = False) -> None:
        """Replace the reduction of DDP or FSDP, after a trial of the aggregator. Every rank must call this.

        The model may be compiled, or wrapped by Fabric or Accelerate. Raises SpecError unless DDP or FSDP reduces all
        of its gradients in a supported way.

        With `overlap`, gradients are exchanged during the backward pass and not at its end, which takes less memory and
        time. A rank then has one weight for the whole model, whatever its optimizers are. It has no effect with a
        GradScaler or trust="gather", or if the aggregator is `layerwise` or keeps a state through `remember`.
        FSDP always does so.
        """
        torch_internals.check_torch(distributed=True)
        model = unwrap_fabric_module(model)
        replicated = find_ddp_modules(model)
        if not replicated and not is_sharded(model):
            kind = type(torch_internals.unwrap_compiled_module(model)).__name__
            raise SpecError(f"{kind} is not distributed: wrap it in DistributedDataParallel, or shard it by FSDP")
        if self._replay_log is not None:
            check_replayable(model)
        modules = [module for _, module in replicated]
        for module in modules or [model]:
            check_layers(module)
        if self._uses_default and not self._rule.is_attached():
            warn_of_default(self.aggregator)
        self._rule.logged_choice = ""
        self._forget_models(set(map(id, model.parameters())))
        self._changes = ChangeWatch() if self._aggregate_in is None else None
        self._scalers = ScalerWatch(self._changes)
        if is_sharded(model):
            self._attach_fsdp(model)
            return
        for ddp, _ in replicated:
            check_model(ddp)
        check_all_parameters_reduced(model, [p for ddp, _ in replicated for p in ddp.parameters()])
        for ddp, module in replicated:
            group = ddp.process_group
            self._rule.run_trial(group, next(ddp.parameters()).device)
            f = self._rule.count_outvoted_ranks(group.size())
            self.monitor.attach(module, group, self.aggregator)
            overlaps = overlap and not self._rule.state_keys and not self._rule.by_layer and self.trust == "shard"
            if overlaps and self._aggregate_in == "reduce":
                raise SpecError("overlap=True aggregates in the backward pass: remove it, or aggregate_in='reduce'")
            aggregate = self._deferred.checkpoint.create_aggregation(self._rule.aggregate_rows, group)
            hook = Overlap(aggregate, group, self.monitor.create_shards) if overlaps else None
            protect_sync_batch_norm(module, self._rule.prepare_ranks())
            replica = Replica(ddp, module, f, hook, self._mark_unusable, self._note_backward, self._buffer_rule)
            if self._replay_log is not None:
                replica.replay = ReplayCheck(ddp, module, group, self._replay_log)
            self._replicas.append(replica)
            self._add_checks(replica, ddp if ddp.module is module else module)
            self._add_buffers(replica.buffers)
            self._model = ddp
        self._deferred.checkpoint.check_state_keys(self.aggregator, self._rule.state_keys)

    def _attach_fsdp(self, model: nn.Module) -> None:
        shards = ShardReducer(model)
        check_fsdp_options(self.aggregator, self._aggregate_in, self.trust, self._rule.by_layer)
        self._rule.run_trial(shards.group, shards.device)
        if self._rule.state_keys:
            state = f"{self.aggregator} remembers earlier steps in {', '.join(sorted(self._rule.state_keys))}"
            raise SpecError(f"{state}, and FSDP supports only sender_state and shared_state: use another aggregator")
        self.monitor.attach(model, shards.group, self.aggregator, shards.hybrid_mesh)
        protect_sync_batch_norm(model, self._rule.prepare_ranks())
        aggregate = self._deferred.checkpoint.create_aggregation(self._rule.aggregate_rows, shards.group)
        create_shards = partial(self.monitor.create_fsdp_shards, is_hybrid=shards.hybrid_mesh is not None)
        f = self._rule.count_outvoted_ranks(shards.group.size())
        shards.replace_reduction(
            aggregate, create_shards, f, self._mark_unusable, self._note_backward, self._buffer_rule
        )
        if self._replay_log is not None:
            shards.replay = ReplayCheck(model, model, shards.get_replay_group(), self._replay_log)
        self._shards = shards
        self._add_buffers(shards.buffers)
        self._add_checks(shards, model)
        if dist.get_rank() == 0:
            log.warning(
                "FSDP: the training is protected from wrong gradients, but not from ranks that send wrong parameters"
            )

    def _add_buffers(self, buffers: BufferAgreement) -> None:
        self._rule.configure_buffers(buffers, self._buffer_rule)
        self.buffer_agreements.append(buffers)

    def _add_checks(self, model: Replica | ShardReducer, module: nn.Module) -> None:
        model.checks = create_replica_checks(module, self.fault_log, self.compare_every)
        self._current_checks += model.checks

    def _forget_models(self, parameter_ids: set[int]) -> None:
        """Forget the aggregator's state, the models that are gone, and those with any of these parameters."""
        self._deferred.clear_buffers()
        self._model = None
        self._active_models = []
        self.buffer_agreements = []
        self._current_checks = []
        self._deferred.scaler = None
        living = [replica for replica in self._replicas if replica.ddp() is not None]
        self._replicas = [replica for replica in living if parameter_ids.isdisjoint(replica.ids)]

    def withstands(self, n: int) -> int:
        """Return the declared f, or else the number of ranks out of n that the aggregator withstands."""
        if self.f is not None:
            return self.f
        return max(0, math.ceil((self.aggregator.bounds(n, 0, None).breakdown or 0) * n) - 1)

    def on_after_setup(self, fabric: Any, module: Any) -> None:
        """Attach to a model that Fabric has set up."""
        model = unwrap_fabric_module(module)
        if not find_ddp_modules(model) and not is_sharded(model):
            raise SpecError(f"robust reduction needs Fabric(strategy='ddp'), got {type(model).__name__} as the model")
        self.attach(model)

    def get_gradient_buffer(self, optimizer: Optimizer) -> GradientBuffer:
        """Return the buffer for an optimizer's gradient, with the aggregator's state.

        From then on its parameters are aggregated apart from the others, in the optimizer's order.
        """
        optimizer = _unwrap_optimizer(optimizer)
        if optimizer not in self._deferred.by_optimizer:
            self._deferred.add_optimizer(optimizer, self._replicas)
        return self._deferred.by_optimizer[optimizer]

    def load_gradient_buffers(self, optimizers: Iterable[Optimizer]) -> None:
        """Load the aggregator's state from a checkpoint now, so that an error is raised before the first step."""
        if any(replica.overlap is None for replica in self._replicas):
            for optimizer in optimizers:
                self.get_gradient_buffer(optimizer)

    slot = get_gradient_buffer
    load_slots = load_gradient_buffers

    def _make_gradient_buffer(self, group: dist.ProcessGroup) -> GradientBuffer:
        callbacks = self._rule.aggregate_rows, self._record_audit, self._mark_unusable
        return GradientBuffer(
            self.aggregator, *callbacks, self.trust, self._rule.by_layer, group, self.monitor.create_shards
        )

    def _record_audit(self, audit: StepAudit) -> None:
        self._record.add(audit)

    def note_audit(self, audit: StepAudit, group: Any, loss_scale: float = 1.0) -> None:
        """Keep the audit of a reduction over a group or a mesh, and report its faults. Every rank must call this."""
        self.audit = audit
        self.monitor.end_reduction(audit, group, self.has_usable_gradient, loss_scale)
        if self._rule.sync_settings is not None:
            self._rule.sync_settings.is_excluded = self.monitor.is_left_out()

    # Each backward pass that communicates

    def _note_pass(self, source: object, audit: StepAudit, group: Any) -> None:
        self.monitor.source = source
        self.note_audit(audit, group)
        self._record_audit(self.audit)

    def note_loss(self, loss: Tensor) -> None:
        """Let this rank's next gradient not count if its loss is NaN. For a loss on a GPU, the GPU decides that."""
        is_nan = loss.detach().isnan().any()
        if not is_nan.is_cpu:
            self.is_loss_nan = HostCopy(is_nan if self.is_loss_nan is None else is_nan | self.is_loss_nan.source)
        elif is_nan:
            self.has_usable_gradient = False
            self.monitor.cause = self.monitor.cause or NONFINITE

    def _mark_unusable(self, gradient: Tensor) -> None:
        """Write NaN into a flat gradient that must not count. One NaN is enough for all ranks to reject it."""
        if not self.has_usable_gradient:
            gradient.fill_(torch.nan)
        elif self.is_loss_nan is not None:
            gradient[:1].masked_fill_(self.is_loss_nan.source.to(gradient.device), torch.nan)

    def _note_backward(self, model: Replica | ShardReducer, is_last: bool) -> None:
        """Note that a model sends gradients in this backward pass. After its last ones, queue `_end_backward`.

        A GradScaler switches the model's `overlap` off for good, and raises SpecError with FSDP.
        """
        assert self._scalers is not None
        if self._scalers.scaler is not None:
            if isinstance(model, ShardReducer):
                raise SpecError(NO_SCALE_WITH_FSDP)
            model.overlap = None
        if not is_last:
            return
        if model not in self._active_models:
            self._active_models.append(model)
        if not torch_internals.is_in_backward():  # the strategy calls `end_late_backward` then
            return
        # Queued from a callback, it runs after those by which DDP and FSDP write the gradients.
        torch_internals.call_after_backward(partial(torch_internals.call_after_backward, self._end_backward))

    @hide_collectives
    def _end_backward(self) -> None:
        """Aggregate the gradients that are still this rank's own, count the step, and agree on the buffers.

        With aggregate_in="reduce", it only notes the loss scale, and `reduce` does the rest.
        """
        models = self._active_models
        self._active_models = []
        if not models:  # each model queues this call, and the first call has served them all
            return
        for model in models:
            if model.replay is not None:
                model.replay.end_backward(self.fault_log.step)
        assert self._scalers is not None
        self._deferred.scaler = self._scalers.scaler or self._deferred.scaler
        self._deferred.loss_scale = self._scalers.pop_scale()
        if self._aggregate_in == "reduce":
            return
        self._deferred.aggregate_new_gradients([model for model in models if _is_deferred(model)])
        if self._changes is not None:
            aggregated = (buffer for buffer in self._deferred.buffers if buffer.holds_aggregate)
            self._changes.mark_gradients(p for buffer in aggregated for p in buffer.parameters)
        for model in models:
            if isinstance(model, ShardReducer):
                group = model.group if model.hybrid_mesh is None else model.hybrid_mesh
                self._note_pass(model, model.collect_audit(str(self.aggregator)), group)
                if self.audit.skipped:  # until the step: a later pass would add to an incomplete gradient
                    self._guard.set_blocked(model.model.parameters(), True)
            elif model.overlap is not None:
                self._note_pass(model.overlap, model.overlap.audit, model.group)
                self._guard.set_blocked(model.parameters, self.audit.skipped)
            has_nan = self.is_loss_nan is not None and bool(self.is_loss_nan.read())
            model.buffers.agree_on_values(self.has_usable_gradient and not has_nan, self.audit.skipped, ends_step=True)
            self.monitor.judge_statistics(model.buffers, self.audit)
            self._compare_if_due(model)
        self.has_usable_gradient = True
        self.is_loss_nan = None

    def _compare_if_due(self, model: Replica | ShardReducer) -> None:
        """Count this reduction in the model's replica checks, which compare the ranks every `compare_every` steps.

        The checks also get the ranks that the reduction has rejected.
        """
        audits = [self.audit]
        is_pending = _is_deferred(model) and self._aggregate_in != "reduce"
        if is_pending:  # the last audit may be of another group of ranks
            audits = []
            for buffer in self._deferred.buffers:
                if buffer.pending and buffer.group is model.group:
                    audits.append(buffer.pending)
        rejected = {rank for audit in audits if not rejects_all_ranks(audit) for rank in audit.rejected}
        for check in model.checks:
            if check not in self._current_checks:
                self._current_checks.append(check)
            check.end_backward(rejected, self._list_aggregator_states)

    def _list_aggregator_states(self) -> dict[str, Any]:
        """Return the aggregator's states for a comparison of replicas; none with trust="shard", where they differ."""
        buffers = [] if self.trust == "shard" else self._deferred.buffers
        return {"aggregator": [buffer.list_states() for buffer in buffers]}

    # Each step, optionally

    def reduce(self, optimizer: Optimizer, scale: float = 1.0) -> StepAudit:
        """End the step of an optimizer, and return its audit. A loop need not call this; if one rank does, all must.

        `backward` has aggregated the gradients already. With DDP and without `overlap`, this aggregates them again if
        they differ between the ranks by now, or if a rank has cleared `has_usable_gradient`. `scale` is the loss scale
        by which they are still multiplied; that of a GradScaler is detected anyway.

        With aggregate_in="reduce", this call aggregates them, and `scale` is not detected.

        In a skipped step, all gradients become None; with a loss scale they stay Inf or zero.
        """
        optimizer = _unwrap_optimizer(optimizer)
        check_optimizers([optimizer])
        for check in self._current_checks:
            check.state.add_optimizer(optimizer)  # a compiled step runs no hook that shows it
        parameter_ids = set(map(id, list_trainable_parameters(optimizer)))
        replicas = [replica for replica in self._replicas if not parameter_ids.isdisjoint(replica.ids)]
        if self._shards is not None and not replicas:
            if scale != 1.0:
                raise SpecError(NO_SCALE_WITH_FSDP)
        elif not _is_covered_by_overlap(replicas, parameter_ids):  # from now on, aggregate after the backward pass
            for replica in replicas:
                replica.overlap = None
            self._end_deferred_step(optimizer, replicas, scale)
        self.has_usable_gradient = True
        self.is_loss_nan = None
        if scale == 1.0 and self._deferred.loss_scale is None:  # a GradScaler needs gradients to look at
            was_blocked = self._guard.clear_gradients(optimizer)  # it sets the gradients of a skipped step to None
            if was_blocked and not self.audit.skipped:  # an earlier backward pass of this step was skipped
                self.audit = StepAudit.of_none(dist.get_world_size())
        return self.audit

    def _end_deferred_step(self, optimizer: Optimizer, replicas: list[Replica], scale: float) -> None:
        """End an optimizer's step for models without overlap: aggregate its gradients if needed, and count the step.

        With aggregate_in=None, it also looks for changes that the loop made to them after `backward`. If any rank finds
        one, the first rank warns, and all ranks go on with aggregate_in="backward", without further looks.
        """
        deferred = self._deferred
        buffer = self.get_gradient_buffer(optimizer)
        assert self._scalers is not None
        deferred.loss_scale = self._scalers.pop_scale() or deferred.loss_scale  # of no_sync passes too
        if self._aggregate_in == "reduce" and scale == 1.0:  # the loop may have unscaled its gradients
            deferred.loss_scale = None
        changes = self._changes
        if changes is not None:
            for other in deferred.buffers:
                if other.pending and not other.holds_aggregate:
                    changes.forget_gradients(other.parameters)
            changes.compare_gradients(list_trainable_parameters(optimizer))
            buffer.read_flag = changes.has_changed
        with nullcontext() if changes is None else changes.ignore_changes():
            deferred.end_optimizer_step(optimizer, replicas, scale)
        if changes is not None and buffer.is_flag_set:
            self._aggregate_in = "backward"
            self._changes = self._scalers.changes = None
            if buffer.group.rank() == 0:
                log.warning(CHANGED_GRADIENTS)
        if self._aggregate_in == "reduce":
            for replica in replicas:
                self._compare_if_due(replica)

    # Checkpoints

    def compare_replicas(self, *, ends_training: bool = False) -> None:
        """Compare the replicas now, and heal those that differ from the majority. Call it before you save.

        Every rank must call this, between two steps. If one does not come within 15 s, nothing is compared, and a line
        says so. Within a signal's handler, and with `compare_every=None`, it does nothing.

        After a call with `ends_training`, and until the next backward pass, only flipped bits are healed. So the
        program may load other weights on rank 0 alone.
        """
        state = self._list_aggregator_states()
        if self._deferred.scaler is not None:  # not within a step, whose gradients have this rank's scale
            state["loss scale"] = torch_internals.get_scaler_state(self._deferred.scaler)
        for check in self._current_checks:
            if not check.compare(state, ends_training=ends_training):
                break

    def state_dict(self) -> dict[str, Any]:
        """Return the aggregator's state as tensors, lists and numbers, complete on rank 0. All ranks must call this."""
        buffers = self._deferred.by_optimizer.values(), self._deferred.by_model.values()
        state = self._deferred.checkpoint.make_state_dict(self.aggregator, *buffers)
        return state | self._rule.make_auto_state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state that `state_dict` returned, before the first step.

        The aggregator may be another one if both keep the same kind of state, or none. Otherwise SpecError is raised
        when training starts. "auto" takes the rule with which the run began. Its own state fits any number of ranks,
        and another aggregator ignores it. A rank on another host or device starts with a fresh `sender_state`.
        """
        self._rule.load_auto_state(state)
        self._deferred.checkpoint.load_state_dict(state, self.aggregator)
        if self._rule.is_attached():
            self._rule.prepare_ranks()


def has_replays(reducer: RobustReducer) -> bool:
    return reducer._replay_log is not None


def end_late_backward(reducer: RobustReducer) -> None:
    """End a reduction that DDP has started after the backward pass, if there is one. Every rank must call this."""
    reducer._end_backward()


def _is_deferred(model: Replica | ShardReducer) -> TypeGuard[Replica]:
    """Return whether a model's gradients are aggregated after the backward pass, and not during it."""
    return isinstance(model, Replica) and model.overlap is None


def _unwrap_optimizer(optimizer: Any) -> Optimizer:
    plain: Optimizer = getattr(optimizer, "optimizer", optimizer)  # wrapped by Lightning, Fabric or Accelerate
    return plain


def _is_covered_by_overlap(replicas: list[Replica], parameter_ids: set[int]) -> bool:
    overlapped = [replica.ids for replica in replicas if replica.overlap is not None]
    return bool(overlapped) and parameter_ids <= set().union(*overlapped)
