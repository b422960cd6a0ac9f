"""ByzPy's session, which runs graphs on the caller's event loop and keeps the results of their nodes."""

import asyncio
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from byzflow.actors.subtask import Pool
from byzflow.common.blocking import pause_running_loop
from byzflow.graph import ComputationGraph, OpContext, Operator, RobustOp
from byzflow.graph.session import hash_content
from byzflow_compat.byzpy.conventions import WrongCaller
from byzflow_compat.byzpy.pooled_aggregator import use_pool_for_aggregators
from byzflow_compat.byzpy.steps import NodeScheduler, wrap_steps

Outputs = dict[str, Any]


class ExecutionFuture:
    """The outputs of a graph that runs in the background. Await it, or call `result` outside of its event loop."""

    def __init__(self, task: asyncio.Task[Outputs], output_keys: Sequence[str]) -> None:
        self.output_keys = tuple(output_keys)
        self._task = task

    def done(self) -> bool:
        return self._task.done()

    def cancel(self) -> bool:
        return self._task.cancel()

    def cancelled(self) -> bool:
        return self._task.cancelled()

    async def wait(self) -> Outputs:
        return await self._task

    def __await__(self) -> Generator[Any, None, Outputs]:
        return self._task.__await__()

    def result(self, timeout: float | None = None) -> Outputs:
        """Return the outputs, and run the graph's event loop until they are there.

        Raises RuntimeError if that loop is running already. Raises TimeoutError, and cancels the run, after `timeout`
        seconds.
        """
        if self._task.done():
            return self._task.result()
        loop = self._task.get_loop()
        if loop.is_running():
            raise WrongCaller("Cannot call result() while the graph's event loop runs: await the future")
        with pause_running_loop():
            return loop.run_until_complete(asyncio.wait_for(self._task, timeout))


@dataclass(frozen=True)
class _CachedResult:
    """The result of a node, with its operator and inputs. A digest is None for values that have none."""

    value: Any
    value_digest: bytes | None
    operator: Any
    inputs_digest: bytes | None

    def is_valid_for(self, operator: Any, inputs_digest: bytes | None) -> bool:
        if operator is not self.operator:
            return False
        if inputs_digest is None or inputs_digest != self.inputs_digest:
            return False
        if self.value_digest is None:
            return False
        return hash_content(self.value) == self.value_digest  # a caller may have changed it


class ExecutionSession:
    """Runs graphs, and keeps the last result of each node by its name.

        async with ExecutionSession(pool=pool) as session:
            outputs = await session.execute(graph, {"gradients": rows})

    A node is skipped if it has run with the same operator on inputs of equal content. ByzPy compares the name alone,
    and so returns an old aggregate for new gradients. Only plain data, arrays and tensors can be compared. That reads
    all their bytes: turn it off with `cache_intermediate=False` if no node repeats.
    """

    def __init__(
        self, pool: Pool | None = None, cache_intermediate: bool = True, metadata: Mapping[str, Any] | None = None
    ) -> None:
        self.pool = pool
        self.cache_intermediate = cache_intermediate
        self.metadata = dict(metadata or {})
        self._results: dict[str, _CachedResult] = {}

    async def execute(self, graph: ComputationGraph, inputs: Mapping[str, Any]) -> Outputs:
        """Return the graph's outputs by name. Raises GraphError for missing inputs, and the error of a node."""
        if self.cache_intermediate:
            graph = wrap_steps(use_pool_for_aggregators(graph), self._run_unless_cached)
        return await NodeScheduler(graph, pool=self.pool, metadata=self.metadata).run(inputs)

    def execute_async(self, graph: ComputationGraph, inputs: Mapping[str, Any]) -> ExecutionFuture:
        """Start `execute` as a task of the running event loop."""
        loop = asyncio.get_running_loop()
        return ExecutionFuture(loop.create_task(self.execute(graph, dict(inputs))), graph.outputs)

    def is_cached(self, key: str) -> bool:
        return key in self._results

    def get_cached(self, key: str) -> Any:
        """Return the last result of a node. Raises KeyError for a node without a result."""
        return self._results[key].value

    def clear_cache(self) -> None:
        self._results.clear()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *raised: object) -> None:
        self.clear_cache()

    async def _run_unless_cached(
        self, step: Operator, inputs: Mapping[str, Any], context: OpContext, pool: Pool | None
    ) -> Any:
        operator = step.operator if isinstance(step, RobustOp) else step  # each graph makes its own RobustOp
        inputs_digest = hash_content(inputs)
        cached = self._results.get(context.node_name)
        if cached is not None and cached.is_valid_for(operator, inputs_digest):
            return cached.value
        value = await step.run(inputs, context=context, pool=pool)
        self._results[context.node_name] = _CachedResult(value, hash_content(value), operator, inputs_digest)
        return value
