"""byzflow's own operators as steps of a graph."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import count
from logging import getLogger
from typing import Any

from byzflow import operators
from byzflow.actors.pool import ActorPool
from byzflow.actors.subtask import Pool
from byzflow.actors.tiles import aggregate_over
from byzflow.aggregation.arrays.state_dicts import is_record
from byzflow.aggregation.rules.operator_trial import try_operator
from byzflow.api import aggregate
from byzflow.engine.extras import COMMON_EXTRAS
from byzflow.engine.walk import has_state
from byzflow.errors import GraphError, NeedsWholeRows
from byzflow.graph.operator import OpContext, Operator
from byzflow.registry.spec import parse

ATTACK_INPUT_NAMES = {"model", "x", "y", "honest_grads", "base_grad"}


class RobustOp(Operator):
    """An aggregator, pre-aggregator or attack. The first input of the node holds its rows, the others its extras.

    State dicts get the result of `byzflow.aggregate`, which treats their buffers separately.
    An attack returns the row of one attacker if all inputs have names of `Attack.apply`.
    The step keeps no state between runs, and warns if the operator has one.

    By default the engine computes with its own threads, which is as fast as a pool on the same host. With `spread`,
    each worker of the pool computes its share of the coordinates.
    """

    def __init__(self, operator: Any, *, spread: bool = False) -> None:
        """`operator` is an operator, or a spec such as "nnm(f=2) | median"."""
        if isinstance(operator, str):
            operator = parse(operator)
        self.operator = operator
        self.name, self.spread = str(operator), spread

    @staticmethod
    def takes(op: Any) -> bool:
        """Return whether `op` is one of byzflow's operators, or a spec."""
        return isinstance(op, str | operators.Operator)

    async def run(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Pool | None = None) -> Any:
        """Aggregate, mix or attack the rows, in this process or over the pool's workers. Raises GraphError."""
        if RobustOp.takes(self.operator):
            self._warn_of_lost_state(inputs, context.node_name)
        if pool is None or not self.spread:
            return await super().run(inputs, context=context, pool=pool)
        if not isinstance(pool, ActorPool):
            raise GraphError(f"node {context.node_name!r}: spread=True needs an ActorPool, got {type(pool).__name__}")
        rows, extras = self._split_rows_and_extras(inputs, context)
        return await aggregate_over(pool, self.operator, rows, **extras)

    def compute(self, inputs: Mapping[str, Any], *, context: OpContext) -> Any:
        """Aggregate, mix or attack the rows. Raises GraphError without an input."""
        if inputs and inputs.keys() <= ATTACK_INPUT_NAMES and hasattr(self.operator, "apply"):
            return self.operator.apply(**inputs)
        rows, extras = self._split_rows_and_extras(inputs, context)
        if self._aggregates_records(rows):
            return aggregate(self.operator, rows, **extras)
        return self.operator(rows, **extras)

    def _aggregates_records(self, rows: Any) -> bool:
        return is_record(rows) and RobustOp.takes(self.operator) and not isinstance(self.operator, operators.Attack)

    def _may_use_pool(self) -> bool:
        if type(self).run is not RobustOp.run:
            return True
        return self.spread or self._is_overridden("create_subtasks") or self._is_overridden("run_barriered_subtasks")

    def _get_pool_advice(self) -> str:
        if hasattr(self.operator, "apply"):  # an attack may need the model, which is in this process
            return ""
        with suppress(TypeError):  # an operator with a list has no hash
            if _needs_whole_rows(self.operator):
                return f"{self.name} needs whole updates, so it cannot be spread: remove the pool"
        return f"pass spread=True to the RobustOp of {self.name}, which is no faster on one machine"

    def _warn_of_lost_state(self, inputs: Mapping[str, Any], node_name: str) -> None:
        """Warn in the second run of a stateful operator, unless an input may be its state."""
        operator = self.operator
        state_inputs = (inputs.keys() & operator.accepts) - {*COMMON_EXTRAS, "server", "server_loss"}
        if state_inputs or not any(map(has_state, operator.parts)) or next(_count_runs(node_name, self.name)) != 2:
            return
        advice = "call result = operator.explain(rows, **state) in a CallableOp, and store result.state"
        if not hasattr(operator, "apply") and not operator.starts_from_own and operator.out_rows(1000) == 1:
            step = "CallableOp(lambda rows: server.aggregate(dict(enumerate(rows))).value)"
            advice = f"create server = byzflow.RobustServer(operator) once, and use {step}"
        problem = f"graph node {node_name!r}: {self.name} loses its state after each run"
        getLogger("byzflow").warning("%s. To keep it, %s", problem, advice)

    def _split_rows_and_extras(self, inputs: Mapping[str, Any], context: OpContext) -> tuple[Any, dict[str, Any]]:
        if not inputs:
            raise GraphError(f"node {context.node_name!r}: {self.name} needs rows, its first input")
        (_, rows), *extras = inputs.items()
        return rows, dict(extras)


@lru_cache(maxsize=256)  # by name, because `run_operator` builds a new graph for each run
def _count_runs(node_name: str, spec: str) -> Iterator[int]:
    return count(1)


@lru_cache(maxsize=256)
def _needs_whole_rows(operator: Any) -> bool:
    try:
        with_small_f = operator.shrunk(max(0, operator.declared - 1))  # an exact search grows quickly with f
        try_operator(with_small_f, has_layers=False, is_sharded=True)
    except Exception as error:  # any other one may come from an extra that only the graph has
        return isinstance(error, NeedsWholeRows)
    return False
