"""Aggregators in ByzPy's graphs, which use the scheduler's pool where that is faster."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from byzflow.actors.subtask import Pool, SubTask, run_subtasks
from byzflow.errors import NonFiniteRows
from byzflow.graph import ComputationGraph, GraphNode, OpContext
from byzflow.graph.aggregation import RobustOp
from byzflow.operators import CoordinateWise

# Fewer numbers take less time to aggregate than to hand over.
MIN_POOLED_NUMBERS = 1 << 23


class _PooledAggregator(RobustOp):
    """Gives each worker a slice of the coordinates. Only a coordinate-wise rule then keeps its exact result."""

    async def run(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Pool | None = None) -> Any:
        rows = next(iter(inputs.values())) if len(inputs) == 1 else None
        is_sliceable = isinstance(self.operator, CoordinateWise)
        if pool is not None and is_sliceable and _is_large_input(rows) and _adds_threads(pool):
            assert rows is not None
            slices = zip(*(row.tensor_split(pool.size) for row in rows), strict=True)
            aggregate = partial(self.operator, nonfinite="raise")
            try:
                parts = await run_subtasks(pool, (SubTask(aggregate, (list(part),), name=self.name) for part in slices))
                return torch.cat(parts)
            except NonFiniteRows:  # such an update is rejected as a whole, below
                pass
        return await super().run(inputs, context=context, pool=pool)


def use_pool_for_aggregators(graph: ComputationGraph) -> ComputationGraph:
    """Return the same graph, in which aggregators decide by themselves whether to use the pool."""
    pooled = {}
    for name, node in graph.nodes.items():
        if type(node.op) is RobustOp and not node.op.spread:
            pooled[name] = GraphNode(name, _PooledAggregator(node.op.operator), node.inputs)
    if not pooled:
        return graph
    return ComputationGraph([pooled.get(name, node) for name, node in graph.nodes.items()], outputs=graph.outputs)


def _is_large_input(rows: Any) -> bool:
    """Return whether these are flat CPU tensors of one size and dtype, with enough numbers."""
    if isinstance(rows, Tensor):
        if rows.ndim != 2:
            return False
    elif not isinstance(rows, list | tuple):
        return False
    if not all(isinstance(row, Tensor) and row.is_cpu and row.ndim == 1 and not row.requires_grad for row in rows):
        return False
    is_uniform = len({(len(row), row.dtype) for row in rows}) == 1
    return is_uniform and len(rows) * len(rows[0]) >= MIN_POOLED_NUMBERS


def _adds_threads(pool: Any) -> bool:
    """Return whether the pool has more threads than the engine. Other workers need copies, which cost more."""
    workers = getattr(pool, "workers", {}).values()
    backends = [worker.config.backend for worker in workers]
    are_threads = all(isinstance(backend, str) and backend.partition(":")[0] == "thread" for backend in backends)
    return are_threads and len(backends) > torch.get_num_threads()
