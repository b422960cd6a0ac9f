"""Robust aggregation inside FSDP, which leaves each rank one shard of the gradient.

FSDP reduces the gradient of each of its modules by a reduce-scatter. An all-to-all takes its place here, with as many
bytes. Then each rank aggregates its shard of all gradients. The weights are computed for each module: this takes no
memory, and a rank that is wrong in one module has no weight there.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow import Aggregation
from byzflow.common import torch_internals
from byzflow.engine.passes.sketch import Placement
from byzflow.errors import RowsError, SpecError
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement, BufferRule
from byzflow_lightning.reducer.exchange.collectives import Shards
from byzflow_lightning.reducer.exchange.placements import aggregate_placed, list_fsdp_chunks, place_fsdp_shard
from byzflow_lightning.reducer.exchange.rank_history import BackwardAggregation
from byzflow_lightning.reducer.exchange.reduction import OwnGradients, RankStatus, Reduction
from byzflow_lightning.reducer.fsdp import find_fsdp_modules, get_compute_device, get_device_mesh
from byzflow_lightning.reducer.gathers import all_gather_rows, gather_over_replicas, round_up_to_multiple
from byzflow_lightning.reducer.step_audit import StepAudit, is_mostly_padding

Chunks = Sequence[tuple[str, int]]


class ShardReducer:
    """Replaces FSDP's reduction of gradients. `aggregate` gets one row per rank, and returns their aggregate.

    With hybrid sharding, each replica aggregates the gradients of its own ranks, and FSDP averages the replicas.
    """

    def __init__(self, model: nn.Module) -> None:
        """Inspect a model that FSDP has wrapped. Raises SpecError for an unsupported kind of sharding."""
        self._fsdp1_modules, self._fsdp2_modules = list[Any](), find_fsdp_modules(model, "FSDPModule")
        self.hybrid_mesh: Any = None
        if self._fsdp2_modules:
            mesh = get_device_mesh(model)
            self.group, self.hybrid_mesh = mesh.get_group(mesh.ndim - 1), mesh if mesh.ndim > 1 else None
        else:
            modules = find_fsdp_modules(model, "FullyShardedDataParallel")
            for module in modules:
                if (kind := module.sharding_strategy.name) not in ("FULL_SHARD", "SHARD_GRAD_OP", "NO_SHARD"):
                    raise SpecError(f"robust FSDP does not work with {kind}: use FULL_SHARD, DDP or fully_shard")
            inner = {id(part) for module in modules for part in module.modules() if part is not module}
            self._fsdp1_modules = [module for module in modules if id(module) not in inner]
            self.group = self._fsdp1_modules[0].process_group
        self.model = model
        self.checks: list[Any] = []  # `ReplicaCheck`s, which the reducer runs
        self.replay: Any = None  # a `ReplayCheck`, likewise
        self.device = get_compute_device(model)
        self._results: list[Aggregation | None] = []  # of each module in this pass; None without a usable row
        self._seconds = 0.0

    def list_reduced_parameters(self) -> list[Tensor]:
        if self._fsdp2_modules:
            return [p for p in self.model.parameters() if hasattr(p, "device_mesh")]
        modules = find_fsdp_modules(self.model, "FullyShardedDataParallel")
        ignored = set(map(id, torch_internals.list_ignored_parameters(modules)))
        return [p for module in modules for p in module.parameters() if id(p) not in ignored]

    def replace_reduction(
        self,
        aggregate: BackwardAggregation,
        create_shards: Callable[[dist.ProcessGroup], Shards],
        f: int,
        own: RankStatus,
        on_backward: Callable[[ShardReducer, bool], None],
        note_gradients: Callable[[OwnGradients], None],
        buffer_rule: BufferRule = None,
    ) -> None:
        """Replace FSDP's reduction. `on_backward` runs before each module is reduced. Every rank must call this."""
        self.aggregate = aggregate
        self._create_shards = create_shards
        self._mark_unusable, self._on_backward = own.mark_unusable, on_backward
        self._note_gradients = note_gradients
        is_shared = f > 0  # FSDP broadcasts no buffers, so this only lets them be repaired
        self.buffers = BufferAgreement(self.model, f, self.group, is_shared, rule=buffer_rule)
        unit_ids = set(map(id, self._fsdp2_modules))  # `==` on a metric of torchmetrics is always true
        for name, module in self.model.named_modules():
            if id(module) in unit_ids:
                chunks = list_fsdp_chunks(module, name, unit_ids, self.group.size())
                module.set_custom_reduce_scatter(ModuleReduction(self, name, chunks))
        for module in self._fsdp1_modules:
            try:
                module.register_comm_hook(self, _reduce_fsdp1_gradient)
            except (AssertionError, NotImplementedError) as error:
                raise SpecError(f"cannot replace the reduction of FullyShardedDataParallel: {error}") from None

    def get_replay_group(self) -> Any:
        """Return the ranks of all replicas, because one rank reports for them all."""
        if self.hybrid_mesh is None:
            return self.group
        if self.hybrid_mesh.size() != dist.get_world_size():
            limit = f"a hybrid mesh of all {dist.get_world_size()} ranks, got {self.hybrid_mesh.size()}"
            raise SpecError(f"replay_every needs {limit}: pass it to a RankWatch that is attached to their group")
        return dist.group.WORLD

    def reduce_module(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, name: str = "", chunks: Chunks = ()
    ) -> None:
        """Write the aggregate of this rank's shard to the output. `name` and `chunks` describe the module."""
        if op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
            raise SpecError("robust FSDP supports no gradient divide factor: remove set_gradient_divide_factor")
        if not torch_internals.is_in_backward():  # nothing would tell when the step has ended
            raise SpecError(
                "robust FSDP must reduce the gradients within backward(): remove set_manual_backward_finalization and "
                "finalize_backward, and call set_requires_gradient_sync(True) before the last backward() of a step"
            )
        self._on_backward(self, True)  # any module may be the last one
        start, n = time.perf_counter(), group.size()
        self._mark_unusable(input_tensor)
        received = torch.empty_like(input_tensor)
        dist.all_to_all_single(received, input_tensor, group=group)
        index = len(self._results)
        state = self.aggregate.load_state(index)
        placement = place_fsdp_shard(name, chunks, len(received) // n, n, group.rank())
        self._note_gradients(_iter_own_gradients(input_tensor, placement, n))
        aggregate = partial(aggregate_placed, partial(self.aggregate, index=index), placement)
        try:
            result = self._create_shards(group).aggregate(aggregate, received.view(n, -1).unbind(), [input_tensor])
            output_tensor.copy_(result.value)
            if op == dist.ReduceOp.SUM:  # FSDP divides by the number of ranks itself
                output_tensor *= n
        except RowsError:
            result = None
        if result is None or is_mostly_padding(result):
            self.aggregate.states[index] = state
            output_tensor.zero_()
        self._results.append(result)
        self._seconds += time.perf_counter() - start

    def list_reductions(self, aggregator: object) -> list[Reduction]:
        audit = self._collect_audit(str(aggregator))
        group = self.group if self.hybrid_mesh is None else self.hybrid_mesh
        # A later pass unblocks nothing, because it adds to an incomplete gradient.
        return [Reduction(audit, group, self, list(self.model.parameters()) if audit.skipped else (), audit.skipped)]

    def _collect_audit(self, aggregator: str) -> StepAudit:
        """Return the audit of all modules since the last call. Every rank must call this."""
        results, self._results = self._results, []
        seconds, self._seconds = self._seconds, 0.0
        usable = [result for result in results if result is not None]
        weights = [result.weights for result in usable if result.weights is not None]
        # Each rank's weight, whether it is rejected, and the zeros that outvoted its replica in some module
        table = torch.zeros(self.group.size(), 3, dtype=torch.float64, device="cpu")
        if weights:
            table[:, 0] = torch.stack(weights).mean(0)
        for result in usable:
            table[list(result.rejected), 1] = 1
            if is_mostly_padding(result):
                table[:, 2] = result.votes
        if len(usable) < len(results):  # no rank is usable in some module
            table[:, 1] = 1
            table[:, 2] = self.group.size()
        if (mesh := self.hybrid_mesh) is not None:
            table = gather_over_replicas(table, mesh, self.device)
            table[:, 0] /= mesh.size(0)
        rejected = tuple(table[:, 1].nonzero().flatten().tolist())
        if len(rejected) == len(table):
            return StepAudit.of_none(len(table))
        if table[:, 2].all():
            return StepAudit("", (), rejected, int(table[:, 2].max()), seconds)
        mean_weights = tuple(table[:, 0].tolist()) if weights else ()
        votes = max((result.votes for result in usable), default=0)
        return StepAudit(aggregator, mean_weights, rejected, votes, seconds)


class ModuleReduction:
    """The reduce-scatter of one module, with the two methods that `fully_shard` calls."""

    def __init__(self, reducer: ShardReducer, name: str, chunks: Chunks) -> None:
        self._reduce = partial(reducer.reduce_module, name=name, chunks=chunks)

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        self._reduce(output_tensor, input_tensor, group, op)


def _iter_own_gradients(sent: Tensor, placement: Placement, n: int) -> OwnGradients:
    parts = sent.view(n, -1).split_with_sizes([length for _, length in placement.runs], 1)
    for name, part in zip(placement.names, parts, strict=True):
        yield name or "a module of FSDP", part, None


def _reduce_fsdp1_gradient(reducer: ShardReducer, gradient: Tensor, output: Tensor | None = None) -> None:
    """With NO_SHARD there is no output: the whole aggregate replaces the gradient."""
    if output is not None:
        reducer.reduce_module(output, gradient, reducer.group, dist.ReduceOp.AVG)
        return
    n, d = reducer.group.size(), gradient.numel()
    row = nn.functional.pad(gradient, (0, round_up_to_multiple(d, n) - d))
    shard = row.new_empty(len(row) // n)
    reducer.reduce_module(shard, row, reducer.group, dist.ReduceOp.AVG)
    gradient.copy_(all_gather_rows(shard, reducer.group).flatten()[:d])
