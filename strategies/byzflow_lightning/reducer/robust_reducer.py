"""Robust reduction of gradients for any training loop over DistributedDataParallel or FSDP, such as Fabric's."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from copy import deepcopy
from functools import partial
from logging import getLogger
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from byzflow import Aggregation, Operator
from byzflow.aggregation.participation import aggregate_round, aggregator_for
from byzflow.common import formats
from byzflow.common.deprecation import accept_old_arguments
from byzflow.errors import ByzflowError, NotEnoughSenders, RowsError, SpecError
from byzflow_lightning.deprecated import DeprecatedRobustReducer
from byzflow_lightning.reducer.buffers import BufferAgreement
from byzflow_lightning.reducer.checks import check_all_parameters_reduced, check_layers, check_model, check_optimizers
from byzflow_lightning.reducer.collectives import Trust, aggregate_gathered, aggregate_sharded
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.gradient_buffer import GradientBuffer, list_trainable_parameters
from byzflow_lightning.reducer.loss_scale import ScalerWatch
from byzflow_lightning.reducer.overlap import Overlap
from byzflow_lightning.reducer.replica import Replica, find_ddp_modules, unwrap_fabric_module
from byzflow_lightning.reducer.shard_reducer import ShardReducer
from byzflow_lightning.reducer.step_audit import Record, StepAudit
from byzflow_lightning.reducer.step_guard import StepGuard

log = getLogger("byzflow_lightning")
NO_SCALE_WITH_FSDP = "with FSDP, robust reduction knows no loss scale: train in bfloat16"


class RobustReducer(DeprecatedRobustReducer):
    """Aggregate the gradients of all ranks robustly, where DDP or FSDP takes their mean.

        reducer = RobustReducer(f=1)
        fabric = Fabric(strategy="ddp", devices=4, callbacks=[reducer])      # or reducer.attach(ddp_model)
        ...
        fabric.backward(loss)                    # the gradients are now the aggregate, on every rank
        optimizer.step()

    The loop stays as it is for DDP, with its accumulation, clipping and GradScaler. If no rank has a usable gradient,
    the next step of the optimizer changes nothing. One reducer serves several models.

    A rank without a usable gradient is rejected. This never lowers f. If too few ranks are left for the aggregator, the
    rejected ones count as gradients of zero. So the step gets smaller, and no attack gets stronger.

    Parameters
    ----------
    aggregator : a spec such as "nnm | trimmed_mean", or an operator; by default "arc | caf".
    f : ranks that may be malicious or broken.
    trust : "shard" (each rank aggregates its share of the coordinates and is believed) or "gather" (each rank
        gets all gradients and believes nobody; n times the memory and the bytes).
    audit : whether to find each rank's weight. False saves the time; then the record knows rejected ranks alone.

    Attributes
    ----------
    f : as declared; else, once attached, as many as the aggregator withstands.
    audit : the `StepAudit` of the last reduction.
    record : the `Record` of all reductions, by rank.
    sound : False if this rank's gradient must not count, whatever it is; set it before `backward`. It is True
        again after each reduction.
    weigh : whether to find each rank's weight, also if that takes another pass over the gradients.

    Raises
    ------
    SpecError : the aggregator does not read, protects nobody, or cannot run in this way.
    NotEnoughSenders : in `attach`: too few ranks for the aggregator.
    """

    @accept_old_arguments(operator="aggregator", overlap="")
    def __init__(
        self,
        aggregator: str | Operator | None = None,
        f: int | None = None,
        *,
        trust: Trust = "shard",
        audit: bool = True,
    ) -> None:
        self.aggregator = aggregator_for(aggregator, f)
        if trust not in ("shard", "gather"):
            raise SpecError(f"trust must be 'shard' or 'gather', got {trust!r}")
        if self.aggregator.vector_names and self.aggregator.kind == "rows":
            raise SpecError(f"{self.aggregator} looks at parameters one by one, and so cannot remember vectors here")
        # whether the aggregator sees the parameters one by one
        self._layers = self.aggregator.kind == "rows" or getattr(self.aggregator.parts[-1], "by_leaf", False)
        if self._layers and self.aggregator.vector_names:
            log.warning("%s remembers flat vectors, so it takes the whole gradient as one layer", self.aggregator)
            self._layers = False
        self.f = self.aggregator.made_for if f is None else f
        self.trust = trust
        self.audit = StepAudit(str(self.aggregator))
        self.sound = self.weigh = True
        self._audits = audit
        self._remembers: frozenset[str] = frozenset()
        self._record = Record()
        self._guard = StepGuard()
        self._scalers: ScalerWatch | None = None
        self._loss_scale: float | None = None  # of a GradScaler in the last backward pass
        self._own_scale = 1.0  # that `reduce` got last, where there is no GradScaler
        self._waiting: list[Any] = []  # memories of a checkpoint, for the optimizers to come
        self._waiting_models: list[Any] = []  # the same for models whose optimizers the reducer never saw
        self._saved_by = ""
        self._model: DistributedDataParallel | None = None
        self._replicas: list[Replica] = []
        self._buffers: list[BufferAgreement] = []
        self._shards: ShardReducer | None = None  # of the last model that FSDP shards
        self._slots: dict[Optimizer, GradientBuffer] = {}
        self._model_slots: dict[Replica, GradientBuffer] = {}  # for the parameters of no known optimizer
        self._last_slot: GradientBuffer | None = None  # that `reduce` was called for
        self._active: list[Replica | ShardReducer] = []  # models that communicate in this backward pass

    @property
    def model(self) -> DistributedDataParallel:
        """The DistributedDataParallel that was attached last."""
        if self._model is None:
            raise ByzflowError("the reducer has no model yet: call attach(ddp_model), or give it to Fabric's callbacks")
        return self._model

    @property
    def record(self) -> Record:
        """The counts of all reductions, by rank."""
        pending = [slot.pending for slot in self._all_slots() if slot.pending is not None and not slot.is_unwanted]
        record = deepcopy(self._record) if pending else self._record  # another backward pass may replace them
        for audit in pending:
            record.add(audit)
        return record

    @record.setter
    def record(self, record: Record) -> None:
        for slot in self._all_slots():
            slot.end_step()
        self._record = record

    # Before training

    def attach(self, model: nn.Module, overlap: bool = False) -> None:
        """Replace the reduction of DDP or FSDP, after a trial of the aggregator. Every rank must call this.

        The model may be compiled, or wrapped by Fabric or Accelerate. Raises SpecError unless DDP or FSDP reduces all
        of its gradients in a way that is known to work.

        With `overlap`, gradients are exchanged during the backward pass and not at its end, which takes less memory and
        time. A rank then has one weight for the whole model, whatever its optimizers are. It has no effect with a
        GradScaler or trust="gather", or if the aggregator keeps a state or is `layerwise`. FSDP always does so.
        """
        model = unwrap_fabric_module(model)
        replicated = find_ddp_modules(model)
        if not replicated and not is_sharded(model):
            kind = type(getattr(model, "_orig_mod", model)).__name__
            raise SpecError(f"{kind} is not distributed: wrap it in DistributedDataParallel, or shard it by FSDP")
        for module in [module for _, module in replicated] or [model]:
            check_layers(module)
        self._forget_models(set(map(id, model.parameters())))
        self._scalers, self._loss_scale = ScalerWatch(), None
        if is_sharded(model):
            self._attach_shards(model)
            return
        for ddp, _ in replicated:
            check_model(ddp)
        check_all_parameters_reduced(model, [p for ddp, _ in replicated for p in ddp.parameters()])
        for ddp, module in replicated:
            group = ddp.process_group
            self.f = self.withstands(group.size())
            self._try(group, next(ddp.parameters()).device)
            overlaps = overlap and not self._remembers and not self._layers and self.trust == "shard"
            hook = Overlap(partial(self._aggregate, extras={}), group) if overlaps else None
            self._replicas.append(Replica(ddp, module, self.f, hook, lambda: self.sound, self._on_backward))
            self._buffers.append(self._replicas[-1].buffers)
            self._model = ddp
        for memory in (*self._waiting, *self._waiting_models):
            self._check_memory(memory)

    def _attach_shards(self, model: nn.Module) -> None:
        """Replace the reduction of FSDP."""
        shards = ShardReducer(model)
        if self.trust == "gather":
            raise SpecError("trust='gather' needs whole gradients on each rank, and FSDP keeps shards: leave it out")
        if self._layers:
            raise SpecError(f"{self.aggregator} needs single parameters, and FSDP reduces modules: take the default")
        self.f = self.withstands(shards.group.size())
        self._try(shards.group, next(model.parameters()).device)
        if self._remembers:
            raise SpecError(f"{self.aggregator} remembers earlier steps, which is not possible with FSDP: take another")
        aggregate = partial(self._aggregate, extras={})
        shards.replace_reduction(aggregate, str(self.aggregator), self.f, lambda: self.sound, self._on_backward)
        self._shards, self._buffers = shards, [shards.buffers]
        if dist.get_rank() == 0:
            log.warning("FSDP: ranks that compute wrong are harmless, but not ranks that hand out wrong parameters")

    def _forget_models(self, ids: set[int]) -> None:
        """Forget the aggregator's state, the models that are gone, and those with any of these parameters."""
        for slot in self._all_slots():
            slot.end_step()
        self._slots, self._model_slots, self._last_slot = {}, {}, None
        self._model, self._active, self._buffers = None, [], []
        self._replicas = [each for each in self._replicas if each.ddp() is not None and ids.isdisjoint(each.ids)]

    def withstands(self, n: int) -> int:
        """Return f as given, or else the number of ranks out of n that the aggregator withstands."""
        if self.f is not None:
            return self.f
        return max(0, math.ceil((self.aggregator.bounds(n, 0, None).breakdown or 0) * n) - 1)

    def on_after_setup(self, fabric: Any, module: Any) -> None:
        """Attach to a model that Fabric has set up."""
        model = unwrap_fabric_module(module)
        if not find_ddp_modules(model) and not is_sharded(model):
            raise SpecError(f"robust reduction needs Fabric(strategy='ddp'), got {type(model).__name__} as the model")
        self.attach(model)

    def slot(self, optimizer: Optimizer) -> GradientBuffer:
        """Return the buffers for an optimizer's gradient, with the aggregator's state.

        From then on its parameters are aggregated apart from the others, in the optimizer's order.
        """
        optimizer = _plain(optimizer)
        if optimizer not in self._slots:
            parameters = list_trainable_parameters(optimizer)
            ids = list(map(id, parameters))
            groups = [replica.group for replica in self._replicas if not replica.ids.isdisjoint(ids)]
            slot = self._new_slot(groups[0] if groups else self.model.process_group, parameters, self._waiting)
            for other in self._model_slots.values():
                if not slot.state and list(map(id, other.parameters)) == ids:
                    slot.state = other.state
            self._slots[optimizer] = slot
        return self._slots[optimizer]

    def load_slots(self, optimizers: Iterable[Optimizer]) -> None:
        """Load the aggregator's state from a checkpoint now, so that an error is raised before the first step."""
        if any(replica.overlap is None for replica in self._replicas):
            for optimizer in optimizers:
                self.slot(optimizer)

    def _new_slot(self, group: dist.ProcessGroup, parameters: list[Tensor], memories: list[Any]) -> GradientBuffer:
        slot = GradientBuffer(self.aggregator, self._aggregate, self._count, self.trust, self._layers, group)
        slot.set_parameters(parameters)
        if memories:
            slot.load_state_dict(memories.pop(0))
        return slot

    def _all_slots(self) -> list[GradientBuffer]:
        return [*self._slots.values(), *self._model_slots.values()]

    def _count(self, audit: StepAudit) -> None:
        self._record.add(audit)

    # Each backward pass that communicates

    def _on_backward(self, model: Replica | ShardReducer, is_last: bool) -> None:
        """Note that a model communicates in the running backward pass, and have `_end_backward` called at its end."""
        assert self._scalers is not None
        if self._scalers.scaler is not None:
            if isinstance(model, ShardReducer):
                raise SpecError(NO_SCALE_WITH_FSDP)
            model.overlap = None
        if not is_last:
            return
        if model not in self._active:
            self._active.append(model)
        # Queued from a callback, it runs after those by which DDP and FSDP write the gradients.
        engine = torch.autograd.Variable._execution_engine
        engine.queue_callback(partial(engine.queue_callback, self._end_backward))

    def _end_backward(self) -> None:
        """Aggregate the gradients that are still this rank's own, count the step, and agree on the buffers."""
        models, self._active = self._active, []
        if not models:
            return
        assert self._scalers is not None
        self._loss_scale = self._scalers.pop_scale()
        late = [model for model in models if isinstance(model, Replica) and model.overlap is None]
        self._aggregate_slots(late)
        for model in models:
            if isinstance(model, ShardReducer):
                self.audit = model.collect_audit()
                self._count(self.audit)
                if self.audit.skipped:  # until the step: a later pass would add to an incomplete gradient
                    self._guard.block_updates(model.model.parameters())
            elif model.overlap is not None:
                self.audit = model.overlap.audit
                self._count(self.audit)
                (self._guard.block_updates if self.audit.skipped else self._guard.unblock_updates)(model.parameters)
            model.buffers.agree_on_values(self.sound, self.audit.skipped)
        self.sound = True

    def _aggregate_slots(self, replicas: list[Replica], done: Collection[Tensor] = ()) -> None:
        """Aggregate the new gradients of models, except those that are `done`: each known optimizer's, and the rest."""
        if not replicas:
            return
        remaining = set().union(*(replica.ids for replica in replicas)) - set(map(id, done))
        candidates = [(slot, list_trainable_parameters(optimizer)) for optimizer, slot in self._slots.items()]
        candidates.sort(key=lambda pair: (-len(pair[1]), pair[0] is not self._last_slot))  # they may share parameters
        known = {id(p) for optimizer in self._slots for group in optimizer.param_groups for p in group["params"]}
        for replica in replicas:
            if rest := [p for p in replica.list_trained_parameters() if id(p) not in known]:
                if replica not in self._model_slots:
                    self._model_slots[replica] = self._new_slot(replica.group, rest, self._waiting_models)
                candidates.append((self._model_slots[replica], rest))
            else:
                self._model_slots.pop(replica, None)
        for slot, parameters in candidates:
            if not remaining.isdisjoint(map(id, parameters)):
                slot.set_parameters(parameters)
                if self._aggregate_slot(slot, self._loss_scale or self._own_scale, always=bool(done)):
                    remaining.difference_update(map(id, parameters))

    def _aggregate_slot(self, slot: GradientBuffer, scale: float, always: bool) -> bool:
        """Aggregate the gradient of a slot, and return whether there was a new one."""
        audit = slot.aggregate(self.sound, scale, always)
        if audit is None:
            return False
        self.audit = audit
        has_scaler = self._loss_scale is not None
        # Where more than f ranks overflow, the scale may be too large; below 1 it is not the scale.
        if has_scaler and scale > 1 and len(audit.rejected) > self.withstands(slot.group.size()):
            slot.fill_grads_with_inf()  # every rank's scaler skips the step and lowers the scale
        (self._guard.block_updates if audit.skipped and not has_scaler else self._guard.unblock_updates)(
            slot.parameters
        )
        return True

    def _aggregate(self, rows: Any, extras: Mapping[str, Any], absent: Collection[int] = ()) -> Aggregation:
        """Aggregate one row per rank; with the audit where it is wanted or costs nothing."""
        explains = self._audits and (self.weigh or self.aggregator.kind == "span")
        return aggregate_round(self.aggregator, rows, absent=absent, f=self.f, audit=explains, extras=extras)

    def buffers(self) -> list[BufferAgreement]:
        """Return the buffers of the model that was attached last, for agreements outside of a backward pass."""
        return self._buffers

    # Each step, if the loop likes

    def reduce(self, optimizer: Optimizer, scale: float = 1.0) -> StepAudit:
        """End the step of an optimizer, and return its audit. A loop need not call this; if one rank does, all must.

        `backward` has aggregated the gradients already. With DDP and without `overlap`, this aggregates them again if
        they differ between the ranks by now, or if a rank is no longer `sound`. `scale` is the loss scale by which they
        are still multiplied; that of a GradScaler is known anyway.

        If no rank has a usable gradient, all gradients become None; with a loss scale they stay Inf.
        """
        optimizer = _plain(optimizer)
        check_optimizers([optimizer])
        ids = set(map(id, list_trainable_parameters(optimizer)))
        replicas = [replica for replica in self._replicas if not ids.isdisjoint(replica.ids)]
        if self._shards is not None and not replicas:
            if scale != 1.0:
                raise SpecError(NO_SCALE_WITH_FSDP)
        elif not _overlap_covers(replicas, ids):
            for replica in replicas:
                replica.overlap = None
            self._end_step(self.slot(optimizer), optimizer, replicas, scale)
        self.sound = True
        if scale == 1.0 and self._guard.clear_gradients(optimizer) and not self.audit.skipped:
            self.audit = StepAudit.of_none(dist.get_world_size())  # by an earlier pass
        return self.audit

    def _end_step(self, slot: GradientBuffer, optimizer: Optimizer, replicas: list[Replica], scale: float) -> None:
        """Make sure that the gradients of a slot are an aggregate, and count it."""
        assert self._scalers is not None
        self._loss_scale = self._scalers.pop_scale() or self._loss_scale  # of passes that did not communicate
        if self._loss_scale is None:
            self._own_scale = scale
        elif scale == 1.0:
            scale = self._loss_scale
        slot.set_parameters(list_trainable_parameters(optimizer))
        if slot.pending is None or slot.scale != scale or not slot.is_equal_on_all_ranks(self.sound):
            ids = set(map(id, slot.parameters))
            others = [
                each for each in self._all_slots() if each.pending and not ids.isdisjoint(map(id, each.parameters))
            ]
            for other in others:
                other.discard_pending_aggregate()
            self._aggregate_slot(slot, scale, always=True)
            if any(other is not slot for other in others):
                done = [p for each in self._all_slots() if each.pending for p in each.parameters]
                self._aggregate_slots(replicas, done)
            for replica in replicas:
                replica.buffers.agree_on_values(self.sound, self.audit.skipped)
        for other in self._all_slots():
            other.is_unwanted = other is not slot  # as the gradient that a generator's loss leaves in a discriminator
        self.audit, self._last_slot = slot.pending or self.audit, slot
        slot.end_step()

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the aggregator's state, complete on rank 0, as tensors, lists and numbers.

        Every rank must call this.
        """
        state = {
            "format": formats.LIGHTNING,
            "aggregator": str(self.aggregator),
            "memories": [slot.state_dict() for slot in self._slots.values()] + self._waiting,
        }
        by_model = [slot.state_dict() for slot in self._model_slots.values()] + self._waiting_models
        return state | {"model_memories": by_model} if any(by_model) else state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state that `state_dict` returned, before the first step.

        The aggregator may be another one if both keep the same kind of state, or none. Otherwise SpecError is raised
        when training starts.
        """
        formats.check("the state of the aggregator", state.get("format", 0), formats.LIGHTNING)
        self._waiting, self._saved_by = list(state["memories"]), state["aggregator"]
        self._waiting_models = list(state.get("model_memories", ()))

    def _check_memory(self, memory: Mapping[str, Any]) -> None:
        """Raise SpecError if this aggregator does not keep the same kind of state."""
        if memory and memory.keys() != self._remembers:
            what = ", ".join(sorted(memory.keys() ^ self._remembers))
            raise SpecError(
                f"the checkpoint is of {self._saved_by}, and {self.aggregator} does not remember the same ({what}): "
                "resume with the same aggregator, or load the weights alone"
            )

    def _try(self, group: dist.ProcessGroup, device: torch.device) -> None:
        """Reduce made-up gradients, so that errors of the first step are raised here, on all ranks."""
        n = group.size()
        try:
            self.aggregator.check(n)
        except NotEnoughSenders as error:
            why = f"{error.why}: each rank is one; start more processes, or lower f"
            raise NotEnoughSenders(error.operator, error.needed, error.given, why) from None
        row = torch.linspace(1, 2, 8 * n, device=device) * (group.rank() + 1)
        aggregate = partial(self._aggregate, extras={})
        try:
            if self.trust == "shard":
                result = aggregate_sharded(aggregate, row, row.clone(), [len(row)] if self._layers else len(row), group)
            else:
                result = aggregate_gathered(aggregate, row, row.clone(), len(row), group)
        except RowsError as error:
            raise SpecError(f"{error}; trust='gather' has whole gradients on every rank") from None
        except ByzflowError as error:
            raise SpecError(f"{self.aggregator} cannot reduce gradients: {error}") from None
        self._remembers = frozenset(result.state)


def _plain(optimizer: Any) -> Optimizer:
    """Return the optimizer within a wrapper of Lightning, Fabric or Accelerate."""
    plain: Optimizer = getattr(optimizer, "optimizer", optimizer)
    return plain


def _overlap_covers(replicas: list[Replica], ids: set[int]) -> bool:
    """Return whether these parameters are all aggregated during the backward pass."""
    overlapped = [replica.ids for replica in replicas if replica.overlap is not None]
    return bool(overlapped) and ids <= set().union(*overlapped)
