"""Robust reduction of gradients for any training loop over DistributedDataParallel or FSDP, such as Fabric's."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from logging import getLogger
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from byzflow import Aggregation, Operator, earlier, formats
from byzflow.errors import ByzflowError, NotEnoughSenders, RowsError, SpecError
from byzflow.participation import aggregate_round, aggregator_for
from byzflow_lightning.agreement import Buffers
from byzflow_lightning.exchange import Trust, from_all, gathered, sharded
from byzflow_lightning.overlap import Overlap
from byzflow_lightning.refusals import check_layers, check_model, check_optimizers
from byzflow_lightning.shard_reducer import ShardReducer
from byzflow_lightning.slot import Slot, trained
from byzflow_lightning.step_audit import Record, StepAudit

log = getLogger("byzflow_lightning")


class RobustReducer(earlier.RobustReducer):
    """Aggregate the gradients of all ranks robustly, where DDP or FSDP takes their mean.

        reducer = RobustReducer(f=1)
        fabric = Fabric(strategy="ddp", devices=4, callbacks=[reducer])      # or reducer.attach(ddp_model)
        ...
        fabric.backward(loss)
        reducer.reduce(optimizer)                # on every rank, before clipping and optimizer.step()

    `attach` makes DDP leave each rank its own gradient. `reduce` then aggregates the whole gradients of an optimizer,
    never bucket by bucket, because DDP changes its buckets after each start. With FSDP, each of its modules is
    aggregated during the backward pass, and `reduce` returns the audit.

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
    sound : False if this rank's gradient must not count, whatever it is; True again after each reduction.
    weigh : whether to find each rank's weight, also if that takes another pass over the gradients.

    Raises
    ------
    SpecError : the aggregator does not read, protects nobody, or cannot run in this way.
    NotEnoughSenders : in `attach`: too few ranks for the aggregator.
    """

    @earlier.arguments(operator="aggregator", overlap="")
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
        self.record = Record()
        self.sound = self.weigh = True
        self._audits = audit
        self._model: DistributedDataParallel | None = None
        self._shards: ShardReducer | None = None  # in the place of a model, with FSDP
        self._remembers: frozenset[str] = frozenset()
        self._overlap: Overlap | None = None
        self._slots: dict[int, Slot] = {}  # by optimizer
        self._waiting: list[Any] = []  # memories of a checkpoint, for the optimizers to come
        self._saved_by = ""

    @property
    def model(self) -> DistributedDataParallel:
        """The model whose gradients are reduced."""
        if self._model is None:
            raise ByzflowError("the reducer has no model yet: call attach(ddp_model), or give it to Fabric's callbacks")
        return self._model

    def attach(self, model: nn.Module, overlap: bool = False) -> None:
        """Replace the reduction of DDP or FSDP, after a trial of the aggregator. Every rank must call this.

        With `overlap`, gradients are exchanged during the backward pass, which takes less memory and time. They are
        then aggregated when `backward` returns. This needs one optimizer for all parameters, and no loss scale. It has
        no effect with trust="gather", or if the aggregator keeps a state or is `layerwise`. FSDP always does so.
        """
        if not isinstance(model, DistributedDataParallel):
            self._attach_shards(model)
            return
        check_model(model)
        self._shards = None
        self.f = self.withstands(model.process_group.size())
        self._try(model.process_group, next(model.parameters()).device)
        overlap = overlap and not self._remembers and not self._layers and self.trust == "shard"
        self._overlap = Overlap(partial(self._aggregate, extras={}), model.process_group) if overlap else None
        # without annotations: torch reads them, and not as strings
        model.register_comm_hook(None, lambda _, bucket: self._hook(bucket))
        model.broadcast_buffers = False  # of rank 0; `reduce` takes the median
        self._buffers = Buffers(model.module, self.f, model.process_group)
        self._reduced_by_ddp = {id(p) for p in model.parameters() if p.requires_grad}
        self._model, self._slots = model, {}
        for memory in self._waiting:
            self._check_memory(memory)

    def _attach_shards(self, model: nn.Module) -> None:
        """Replace the reduction of FSDP."""
        check_layers(model)
        shards = ShardReducer(model)
        if self.trust == "gather":
            raise SpecError("trust='gather' needs whole gradients on each rank, and FSDP keeps shards: leave it out")
        if self._layers:
            raise SpecError(f"{self.aggregator} needs single parameters, and FSDP reduces modules: take the default")
        self.f = self.withstands(shards.group.size())
        self._try(shards.group, next(model.parameters()).device)
        if self._remembers:
            raise SpecError(f"{self.aggregator} remembers earlier steps, which is not possible with FSDP: take another")
        shards.start(partial(self._aggregate, extras={}), str(self.aggregator), lambda: self.sound)
        self._buffers = Buffers(model, self.f, shards.group)
        self._shards = shards
        if dist.get_rank() == 0:
            log.warning("FSDP: ranks that compute wrong are harmless, but not ranks that hand out wrong parameters")

    def withstands(self, n: int) -> int:
        """Return f as given, or else the number of ranks out of n that the aggregator withstands."""
        if self.f is not None:
            return self.f
        return max(0, math.ceil((self.aggregator.bounds(n, 0, None).breakdown or 0) * n) - 1)

    def on_after_setup(self, fabric: Any, module: Any) -> None:
        """Attach to the model that Fabric has set up."""
        model = getattr(module, "_forward_module", module)
        if not isinstance(model, DistributedDataParallel):
            raise SpecError(f"robust reduction needs Fabric(strategy='ddp'), got {type(model).__name__} as the model")
        if getattr(fabric.strategy.precision, "scaler", None) is not None:
            raise SpecError("with Fabric, robust reduction knows no loss scale: use precision='bf16-mixed'")
        self.attach(model)

    def slot(self, optimizer: Optimizer) -> Slot:
        """Return the buffers for an optimizer's gradient, with the aggregator's state."""
        optimizer = getattr(optimizer, "optimizer", optimizer)  # Fabric's and Lightning's wrappers
        if id(optimizer) not in self._slots:
            self._slots[id(optimizer)] = Slot(optimizer, self.aggregator, self.trust, self.model.process_group)
            if self._waiting:
                self._slots[id(optimizer)].load(self._waiting.pop(0))
        return self._slots[id(optimizer)]

    def load_slots(self, optimizers: Iterable[Optimizer]) -> None:
        """Load the aggregator's state from a checkpoint now, so that an error is raised before the first step."""
        if self._overlap is None and self._shards is None:
            for optimizer in optimizers:
                self.slot(optimizer)

    def reduce(self, optimizer: Optimizer, scale: float = 1.0) -> StepAudit:
        """Replace the gradients of an optimizer's parameters by the aggregate. Every rank must call this.

        `scale` is the loss scale by which the gradients are still multiplied. If no rank has a usable gradient, all
        gradients become None, so that the step changes nothing.
        """
        check_optimizers([optimizer])
        if self._shards is not None:
            if scale != 1.0:
                raise SpecError("with FSDP, robust reduction knows no loss scale: train in bfloat16")
            self.audit = self._shards.finish()
            return self._reduced_all(optimizer)
        if self._overlap is not None and not self._reduced_by_ddp.issuperset(map(id, trained(optimizer))):
            self._overlap = None  # parameters train that DDP does not know
        self.audit = self._reduced(self.slot(optimizer), scale) if self._overlap is None else self._overlap.audit
        return self._reduced_all(optimizer)

    def _reduced_all(self, optimizer: Optimizer) -> StepAudit:
        """End a reduction: count it, and agree on the buffers."""
        self.sound = True
        self.record.add(self.audit)
        if self.audit.skipped:
            optimizer.zero_grad(set_to_none=True)  # optimizers leave such parameters alone
        self._buffers.agree()
        return self.audit

    def _aggregate(self, rows: Any, extras: Mapping[str, Any], absent: Collection[int] = ()) -> Aggregation:
        """Aggregate one row per rank; with the audit where it is wanted or costs nothing."""
        explains = self._audits and (self.weigh or self.aggregator.kind == "span")
        return aggregate_round(self.aggregator, rows, absent=absent, f=self.f, audit=explains, extras=extras)

    def _reduced(self, slot: Slot, scale: float) -> StepAudit:
        start, group = time.perf_counter(), self.model.process_group
        slot.update()
        present = from_all(slot.present(self.sound), group).cpu().bool()  # (n, parameters)
        absent = frozenset((~present.any(1)).nonzero().flatten().tolist())
        if len(absent) == group.size():
            return StepAudit.of_none(group.size())
        slot.fill(scale, absent=group.rank() in absent)
        aggregate = partial(self._aggregate, extras=slot.state, absent=absent)
        leaves = slot.leaves if self._layers else slot.d
        try:
            if self.trust == "shard":
                result = sharded(aggregate, slot.row, slot.room, leaves, group)
            else:
                result = gathered(aggregate, slot.row, leaves, group)
        except RowsError:  # no row is left
            return StepAudit.of_none(group.size())
        slot.state = result.state
        slot.spread(present.any(0).tolist(), scale)
        return StepAudit.of(result, time.perf_counter() - start)

    def state_dict(self) -> dict[str, Any]:
        """Return the aggregator's state, complete on rank 0, as tensors, lists and numbers.

        Every rank must call this.
        """
        return {
            "format": formats.LIGHTNING,
            "aggregator": str(self.aggregator),
            "memories": [slot.save() for slot in self._slots.values()] or self._waiting,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state that `state_dict` returned, before the first step.

        The aggregator may be another one if both keep the same kind of state, or none. Otherwise SpecError is raised
        when training starts.
        """
        formats.check("the state of the aggregator", state.get("format", 0), formats.LIGHTNING)
        self._waiting, self._saved_by = list(state["memories"]), state["aggregator"]

    def _check_memory(self, memory: Mapping[str, Any]) -> None:
        """Raise SpecError if this aggregator does not keep the same kind of state."""
        if memory and memory.keys() != self._remembers:
            what = ", ".join(sorted(memory.keys() ^ self._remembers))
            raise SpecError(
                f"the checkpoint is of {self._saved_by}, and {self.aggregator} does not remember the same ({what}): "
                "resume with the same aggregator, or load the weights alone"
            )

    def _hook(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Exchange a bucket, or leave each rank its own gradient. This is DDP's communication hook."""
        buffer = bucket.buffer()
        if self._overlap is not None:
            if not self.sound:
                buffer.fill_(torch.nan)  # costs nothing where all is well
            return self._overlap.hook(bucket)
        future: torch.futures.Future[Tensor] = torch.futures.Future(
            devices=[buffer.device] if buffer.device.type == "cuda" else None
        )
        future.set_result(buffer)
        return future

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
                result = sharded(aggregate, row, row.clone(), [len(row)] if self._layers else len(row), group)
            else:
                result = gathered(aggregate, row, len(row), group)
        except RowsError as error:
            raise SpecError(f"{error}; trust='gather' has whole gradients on every rank") from None
        except ByzflowError as error:
            raise SpecError(f"{self.aggregator} cannot reduce gradients: {error}") from None
        self._remembers = frozenset(result.state)
