"""Robust aggregation inside FSDP, which leaves each rank one shard of the gradient.

FSDP reduces the gradient of each of its modules by a reduce-scatter. An all-to-all takes its place here, with as many
bytes. Then each rank aggregates its shard of all gradients. The weights are found for each module alone: this takes no
memory, and a rank that is wrong in one module has no weight there.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow import Aggregation
from byzflow.errors import RowsError, SpecError
from byzflow_lightning.reducer.buffers import Buffers
from byzflow_lightning.reducer.checks import check_reduced
from byzflow_lightning.reducer.collectives import Aggregate, from_all, shard
from byzflow_lightning.reducer.fsdp import mesh_of, wrapped
from byzflow_lightning.reducer.step_audit import StepAudit


class ShardReducer:
    """Stands where FSDP reduces gradients. `aggregate` gets one row per rank, and returns their aggregate.

    With hybrid sharding, each replica aggregates the gradients of its own ranks, and FSDP averages the replicas.
    """

    def __init__(self, model: nn.Module) -> None:
        """Look at a model that FSDP has wrapped. Raises SpecError if it reduces any gradient in another way."""
        self._old, self._new = (wrapped(model, name) for name in ("FullyShardedDataParallel", "FSDPModule"))
        self.replicas: Any = None  # the mesh of a hybrid model
        self.group: Any = None
        if self._new:
            mesh = mesh_of(model)
            self.group, self.replicas = mesh.get_group(mesh.ndim - 1), mesh if mesh.ndim > 1 else None
            if not hasattr(self._new[0], "set_custom_reduce_scatter"):
                raise SpecError(f"robust FSDP needs torch 2.9 or newer, this is {torch.__version__}")
            check_reduced(model, [p for p in model.parameters() if hasattr(p, "device_mesh")])
            self._old = []
        else:
            for module in self._old:
                if (kind := module.sharding_strategy.name) not in ("FULL_SHARD", "SHARD_GRAD_OP"):
                    raise SpecError(f"robust FSDP does not work with {kind}: take FULL_SHARD, DDP or fully_shard")
            ignored = {id(p) for module in self._old for p in module._ignored_params}
            check_reduced(model, [p for module in self._old for p in module.parameters() if id(p) not in ignored])
            inner = {id(part) for module in self._old for part in module.modules() if part is not module}
            self._old = [module for module in self._old if id(module) not in inner]
            self.group = self._old[0].process_group
        self.model = model
        self._device = next(model.parameters()).device
        self._results: list[Aggregation | None] = []  # of each module in this pass; None without a usable row
        self._seconds = 0.0

    def start(
        self,
        aggregate: Aggregate,
        aggregator: str,
        f: int,
        sound: Callable[[], bool],
        on_backward: Callable[[ShardReducer, bool], None],
    ) -> None:
        """Take the place of FSDP's own reduction. Every rank must call this.

        `sound` tells if this rank's gradient may count. `on_backward` is called before each module is reduced.
        """
        self._aggregate, self._aggregator, self._sound, self._on_backward = aggregate, aggregator, sound, on_backward
        self.buffers = Buffers(self.model, f, self.group, shared=f > 0)  # FSDP leaves each rank its own
        for module in self._new:
            module.set_custom_reduce_scatter(self)
        for module in self._old:
            try:
                module.register_comm_hook(self, _hook)
            except (AssertionError, NotImplementedError) as error:
                raise SpecError(f"FullyShardedDataParallel takes no other reduction here: {error}") from None

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return memory for a message. FSDP calls this."""
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Write the aggregate of this rank's shard to the output. FSDP calls this for each of its modules."""
        if op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
            raise SpecError("robust FSDP knows no gradient divide factor: leave set_gradient_divide_factor out")
        self._on_backward(self, True)  # any module may be the last one
        start, n = time.perf_counter(), group.size()
        if not self._sound():
            input_tensor.fill_(torch.nan)
        received = torch.empty_like(input_tensor)
        dist.all_to_all_single(received, input_tensor, group=group)
        try:
            result = self._aggregate(shard(received.view(n, -1).unbind(), group))
            output_tensor.copy_(result.value)
            if op == dist.ReduceOp.SUM:  # FSDP divides by the number of ranks itself
                output_tensor *= n
        except RowsError:
            result = None
            output_tensor.zero_()
        self._results.append(result)
        self._seconds += time.perf_counter() - start

    def finish(self) -> StepAudit:
        """Return the audit of all modules since the last call. Every rank must call this."""
        results, self._results = self._results, []
        seconds, self._seconds = self._seconds, 0.0
        usable = [each for each in results if each is not None]
        weights = [each.weights for each in usable if each.weights is not None]
        table = torch.zeros(self.group.size(), 2, dtype=torch.float64)  # each rank's weight, and if it is rejected
        if weights:
            table[:, 0] = torch.stack(weights).mean(0)
        for each in usable:
            table[list(each.rejected), 1] = 1
        if len(usable) < len(results):  # no rank is usable in some module
            table[:, 1] = 1
        if self.replicas is not None:
            mine = table.flatten().to(self._device)
            table = from_all(mine, self.replicas.get_group(0)).cpu().view(-1, 2)[self.replicas.mesh.flatten().argsort()]
            table[:, 0] /= self.replicas.size(0)
        rejected = tuple(table[:, 1].nonzero().flatten().tolist())
        if len(rejected) == len(table):
            return StepAudit.of_none(len(table))
        told = tuple(table[:, 0].tolist()) if weights else ()
        votes = max((each.votes for each in usable), default=0)
        return StepAudit(self._aggregator, told, rejected, votes, seconds)


def _hook(reducer: ShardReducer, gradient: Tensor, output: Tensor) -> None:
    reducer(output, gradient, reducer.group, dist.ReduceOp.AVG)
