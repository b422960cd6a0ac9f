"""ByzPy's schedulers, and its steps of a graph that byzflow writes otherwise: a function on a worker, and a message."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from byzflow import graph as graphs
from byzflow.actors.subtask import Pool, SubTask
from byzflow.errors import GraphError
from byzflow.graph import CallableOp, ComputationGraph, GraphInput, GraphNode, Mailbox, Message, OpContext, Operator
from byzflow_compat.byzpy.conventions import WrongCaller
from byzflow_compat.byzpy.pooled_aggregator import use_pool_for_aggregators

graph_input = GraphInput
RunStep = Callable[[Operator, Mapping[str, Any], OpContext, Pool | None], Awaitable[Any]]


class _WrappedStep(Operator):
    def __init__(self, step: Operator, run_step: RunStep) -> None:
        self._step = step
        self._run_step = run_step

    async def run(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Pool | None = None) -> Any:
        return await self._run_step(self._step, inputs, context, pool)

    def _may_use_pool(self) -> bool:
        return self._step._may_use_pool()

    def _get_pool_advice(self) -> str:
        return self._step._get_pool_advice()


def wrap_steps(graph: ComputationGraph, run_step: RunStep) -> ComputationGraph:
    """Return the same graph, in which `run_step(step, inputs, context, pool)` runs each step."""
    nodes = [GraphNode(name, _WrappedStep(node.op, run_step), node.inputs) for name, node in graph.nodes.items()]
    return ComputationGraph(nodes, outputs=graph.outputs)


async def _run_in_slot(
    slots: asyncio.Semaphore, step: Operator, inputs: Mapping[str, Any], context: OpContext, pool: Pool | None
) -> Any:
    async with slots:
        return await step.run(inputs, context=context, pool=pool)


class _LimitedPool:
    """A pool whose `run_subtask` lets at most `limit` calls through at the same time."""

    def __init__(self, pool: Pool, limit: int) -> None:
        self.size = pool.size
        self._pool = pool
        self._slots = asyncio.Semaphore(limit)

    async def run_subtask(self, subtask: SubTask) -> Any:
        async with self._slots:
            return await self._pool.run_subtask(subtask)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)


class NodeScheduler(graphs.NodeScheduler):
    """Runs a graph, with at most `max_concurrent_nodes` nodes and `max_pending_subtasks` subtasks at the same time.

    Both limits hold for one run, and None or 0 sets none. Independent nodes run at the same time. With a pool, the
    metadata of each step has "pool_size" and "worker_affinities".
    """

    max_concurrent_nodes: int | None = None
    max_pending_subtasks: int | None = None

    def __init__(
        self,
        graph: ComputationGraph,
        *,
        pool: Pool | None = None,
        metadata: Mapping[str, Any] | None = None,
        mailbox: Mailbox | None = None,
        max_concurrent_nodes: int | None = None,
        max_pending_subtasks: int | None = None,
    ) -> None:
        super().__init__(graph, pool=pool, metadata=metadata, mailbox=mailbox)
        limits = {"max_concurrent_nodes": max_concurrent_nodes, "max_pending_subtasks": max_pending_subtasks}
        for name, limit in limits.items():
            if limit is not None and limit < 0:
                raise GraphError(f"{name} must be >= 0, got {limit}; None sets no limit")
        self.max_concurrent_nodes = max_concurrent_nodes
        self.max_pending_subtasks = max_pending_subtasks

    async def run(self, inputs: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the graph's outputs by name. Raises GraphError with the names of missing inputs."""
        graph = self.graph
        if self.pool is not None:
            graph = use_pool_for_aggregators(graph)
            self.metadata.setdefault("pool_size", self.pool.size)
            self.metadata.setdefault("worker_affinities", _list_affinities(self.pool))
        if graph is self.graph and not self.max_concurrent_nodes and not self.max_pending_subtasks:
            return await super().run(inputs)
        if self.max_concurrent_nodes:
            graph = wrap_steps(graph, partial(_run_in_slot, asyncio.Semaphore(self.max_concurrent_nodes)))
        pool = self.pool
        if pool is not None and self.max_pending_subtasks:
            pool = _LimitedPool(pool, self.max_pending_subtasks)
        return await graphs.NodeScheduler(graph, pool=pool, metadata=self.metadata, mailbox=self.mailbox).run(inputs)


ParallelScheduler = NodeScheduler


def _list_affinities(pool: Any) -> tuple[str, ...]:
    if hasattr(pool, "worker_affinities"):
        return tuple(pool.worker_affinities())
    return tuple(getattr(pool, "workers", ()))


class MessageAwareNodeScheduler(NodeScheduler):
    """A scheduler with a mailbox, for which nodes and `MessageTriggerOp` wait."""

    mailbox: Mailbox

    def __init__(self, *args: Any, mailbox: Mailbox | None = None, **kwargs: Any) -> None:
        super().__init__(*args, mailbox=Mailbox() if mailbox is None else mailbox, **kwargs)
        self.metadata["scheduler"] = self

    def deliver_message(self, message_type: str, payload: Any, sender: str = "") -> None:
        """Pass a message to the node that waits for it, or keep it. Raises MailboxFull. Not thread-safe."""
        self.mailbox.put(Message(message_type, payload, sender))

    async def wait_for_message(self, message_type: str, *, timeout: float | None = None) -> Any:
        """Return the payload of the next message of this type. Raises MessageTimeout."""
        return (await self.mailbox.take(message_type, timeout)).value


class RemoteCallableOp(CallableOp):
    """A function that runs on a worker of the pool, or in this process without a pool."""

    _runs_on_pool = True


class MessageTriggerOp(Operator):
    """A step that waits for a message and returns its payload. Needs a `MessageAwareNodeScheduler`."""

    def __init__(self, message_type: str, timeout: float | None = None) -> None:
        """`timeout` is in seconds. None waits without limit."""
        if not message_type:
            raise GraphError("a message type cannot be empty")
        self.message_type, self.timeout = message_type, timeout
        self.name = f"message_trigger_{message_type}"

    async def run(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Pool | None = None) -> Any:
        """Return the payload of the message. Raises MessageTimeout."""
        scheduler: MessageAwareNodeScheduler | None = context.metadata.get("scheduler")
        if scheduler is None:
            raise WrongCaller(f"node {context.node_name!r} waits for a message: run it by MessageAwareNodeScheduler")
        return await scheduler.wait_for_message(self.message_type, timeout=self.timeout)
