"""ByzPy's applications: named pipelines, which are graphs, on a pool of workers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from byzflow import actors
from byzflow.actors import ActorPoolConfig as PoolConfig
from byzflow.actors.subtask import Pool
from byzflow.common.blocking import run_blocking
from byzflow.errors import GraphError, suggest_names
from byzflow.graph import ComputationGraph, GraphInput, GraphNode, Mailbox, Operator
from byzflow.upgrade.states import restore_state
from byzflow_compat.byzpy.conventions import UnknownPipeline
from byzflow_compat.byzpy.pool import ActorPool
from byzflow_compat.byzpy.steps import MessageAwareNodeScheduler, NodeScheduler

Metadata = Mapping[str, Any] | None
Workers = actors.ActorPool | PoolConfig | Sequence[PoolConfig] | None


@dataclass(frozen=True)
class NodePipeline:
    """A graph with its metadata."""

    graph: ComputationGraph
    metadata: Metadata = None


class NodeApplication:
    """Named pipelines of a node. Any number of them may run at the same time.

        app = NodeApplication(name="node0", actor_pool=[ActorPoolConfig("thread", count=4)])
        app.register_pipeline("aggregate", graph)
        outputs = await app.run_pipeline("aggregate", {"gradients": rows})

    Each step finds `metadata` in its context. The pool ends with the application.
    """

    def __init__(self, *, name: str, actor_pool: Workers = None, metadata: Metadata = None) -> None:
        self.name, self.metadata = name, dict(metadata or {})
        workers = actor_pool or None
        self.pool = workers if workers is None or isinstance(workers, actors.ActorPool) else ActorPool(workers)
        self._pipelines: dict[str, tuple[ComputationGraph, dict[str, Any]]] = {}

    def register_pipeline(self, name: str, graph: ComputationGraph, *, metadata: Metadata = None) -> None:
        """Register a graph under a name. Raises GraphError if the name is taken."""
        if name in self._pipelines:
            raise GraphError(f"node {self.name!r} has a pipeline {name!r} already")
        self._pipelines[name] = graph, dict(metadata or {})

    def has_pipeline(self, name: str) -> bool:
        return name in self._pipelines

    def list_pipelines(self) -> tuple[str, ...]:
        return tuple(self._pipelines)

    def scheduler(self, name: str, metadata: Metadata = None, mailbox: Mailbox | None = None) -> NodeScheduler:
        """Return a scheduler for a pipeline. With a mailbox, its steps can wait for messages.

        Raises GraphError, with the known names, for an unknown pipeline.
        """
        if name not in self._pipelines:
            suggestion = suggest_names(name, self._pipelines)
            raise UnknownPipeline(f"node {self.name!r} has no pipeline {name!r}; {suggestion}")
        graph, pipeline_metadata = self._pipelines[name]
        merged = {"node": self.name, "pipeline": name, **self.metadata, **pipeline_metadata, **(metadata or {})}
        if mailbox is None:
            return NodeScheduler(graph, pool=self.pool, metadata=merged)
        return MessageAwareNodeScheduler(graph, pool=self.pool, metadata=merged, mailbox=mailbox)

    async def run_pipeline(
        self, name: str, inputs: Mapping[str, Any] | None = None, *, metadata: Metadata = None
    ) -> dict[str, Any]:
        """Return the outputs by name. Raises GraphError for an unknown pipeline or missing inputs."""
        return await self.scheduler(name, metadata).run(inputs)

    def run_pipeline_sync(
        self, name: str, inputs: Mapping[str, Any] | None = None, *, metadata: Metadata = None
    ) -> dict[str, Any]:
        """Do the same as a blocking call, and without the pool, which belongs to one event loop."""
        scheduler = self.scheduler(name, metadata)
        scheduler.pool = None
        return run_blocking(scheduler.run(inputs))

    async def shutdown(self) -> None:
        """End the pool. May be called twice."""
        if self.pool is not None:
            await self.pool.shutdown()


class HonestNodeApplication(NodeApplication):
    """Application with methods for the pipelines "honest_gradient" and "aggregate"."""

    GRADIENT_PIPELINE = "honest_gradient"
    AGGREGATION_PIPELINE = "aggregate"

    async def honest_gradient(self, inputs: Mapping[str, Any], *, metadata: Metadata = None) -> Any:
        """Return the first output of "honest_gradient"."""
        return _get_output(await self.run_pipeline(self.GRADIENT_PIPELINE, inputs, metadata=metadata))

    def honest_gradient_sync(self, inputs: Mapping[str, Any], *, metadata: Metadata = None) -> Any:
        """Do the same as a blocking call."""
        return _get_output(self.run_pipeline_sync(self.GRADIENT_PIPELINE, inputs, metadata=metadata))

    async def aggregate(self, *, gradients: Any, metadata: Metadata = None) -> Any:
        """Return the first output of "aggregate" for these gradients."""
        return _get_output(
            await self.run_pipeline(self.AGGREGATION_PIPELINE, {"gradients": gradients}, metadata=metadata)
        )

    def aggregate_sync(self, *, gradients: Any, metadata: Metadata = None) -> Any:
        """Do the same as a blocking call."""
        return _get_output(
            self.run_pipeline_sync(self.AGGREGATION_PIPELINE, {"gradients": gradients}, metadata=metadata)
        )


class ByzantineNodeApplication(NodeApplication):
    """Application with methods for the pipeline "attack"."""

    ATTACK_PIPELINE = "attack"

    async def run_attack(self, *, inputs: Mapping[str, Any], metadata: Metadata = None) -> Any:
        """Return the first output of "attack"."""
        return _get_output(await self.run_pipeline(self.ATTACK_PIPELINE, inputs, metadata=metadata))

    def run_attack_sync(self, *, inputs: Mapping[str, Any], metadata: Metadata = None) -> Any:
        """Do the same as a blocking call."""
        return _get_output(self.run_pipeline_sync(self.ATTACK_PIPELINE, inputs, metadata=metadata))


class OperatorExecutor:
    """Repeated runs of one operator, on a `pool`, or on one from `pool_config`, which `async with` ends."""

    __setstate__ = restore_state

    def __init__(
        self,
        operator: Any,
        *,
        input_keys: Sequence[str] | None = None,
        pool_config: PoolConfig | Sequence[PoolConfig] | None = None,
        node_name: str = "",
        pool: Pool | None = None,
    ) -> None:
        """Set the names of the inputs, `input_keys`, in the operator's order. Default: all inputs, as given."""
        self.operator, self.input_keys = operator, input_keys
        self.node_name = node_name or "result"
        self._owned_pool = None if pool_config is None else ActorPool(pool_config)
        self.pool = self._owned_pool if pool is None else pool

    async def run(self, inputs: Mapping[str, Any]) -> Any:
        """Return the operator's result. A step with an `input_key` gets the only one of `input_keys` by that name."""
        values = {key: inputs[key] for key in self.input_keys or inputs}
        is_step_with_key = isinstance(self.operator, Operator) and hasattr(self.operator, "input_key")
        if is_step_with_key and self.input_keys and len(values) == 1:
            values = {self.operator.input_key: inputs[self.input_keys[0]]}
        name = self.node_name
        sources = {key: GraphInput(f"{name}.{key}") for key in values}  # no input may have the name of the node
        scheduler = NodeScheduler(ComputationGraph([GraphNode(name, self.operator, sources)]), pool=self.pool)
        outputs = await scheduler.run({source.name: values[key] for key, source in sources.items()})
        return outputs[name]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *raised: object) -> None:
        if self._owned_pool is not None:
            await self._owned_pool.shutdown()


async def run_operator(
    operator: Any,
    inputs: Mapping[str, Any],
    *,
    pool_config: PoolConfig | Sequence[PoolConfig] | None = None,
    input_keys: Sequence[str] | None = None,
    **settings: Any,
) -> Any:
    """Return the result of one operator. It gets `inputs`, and runs on the workers of `pool_config`, if any.

    `input_keys` and `settings` are as for `OperatorExecutor`.
    """
    async with OperatorExecutor(operator, pool_config=pool_config, input_keys=input_keys, **settings) as executor:
        return await executor.run(inputs)


def _get_output(outputs: Mapping[str, Any]) -> Any:
    return next(iter(outputs.values()))
