"""byzflow's own operators as steps of a graph."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzflow.actors.subtask import Pool
from byzflow.errors import GraphError
from byzflow.graph.operator import OpContext, Operator

ATTACK_INPUT_NAMES = {"model", "x", "y", "honest_grads", "base_grad"}


class RobustOp(Operator):
    """An aggregator, pre-aggregator or attack. The first input of the node holds its rows, the others its extras.

    State dicts get the result of `byzflow.aggregate`, which treats their buffers separately.
    An attack returns the row of one attacker if all inputs have names of `Attack.apply`.

    By default the engine computes with its own threads, which is as fast as a pool on the same host. With `spread`,
    each worker of the pool computes its share of the coordinates.
    """

    def __init__(self, operator: Any, *, spread: bool = False) -> None:
        """`operator` is an operator, or a spec such as "nnm(f=2) | median"."""
        if isinstance(operator, str):
            from byzflow.registry.spec import parse

            operator = parse(operator)
        self.operator = operator
        self.name, self.spread = str(operator), spread

    @staticmethod
    def takes(op: Any) -> bool:
        """Return whether `op` is one of byzflow's operators, or a spec."""
        if isinstance(op, str):
            return True
        from byzflow.operators import Operator as Robust

        return isinstance(op, Robust)

    async def run(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Pool | None = None) -> Any:
        """Aggregate, mix or attack the rows, in this process or over the pool's workers. Raises GraphError."""
        if pool is None or not self.spread:
            return await super().run(inputs, context=context, pool=pool)
        from byzflow.actors.pool import ActorPool
        from byzflow.actors.tiles import aggregate_over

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
            from byzflow.api import aggregate

            return aggregate(self.operator, rows, **extras)
        return self.operator(rows, **extras)

    def _aggregates_records(self, rows: Any) -> bool:
        from byzflow.aggregation.state_dicts import is_record
        from byzflow.operators import Attack

        return is_record(rows) and RobustOp.takes(self.operator) and not isinstance(self.operator, Attack)

    def _may_use_pool(self) -> bool:
        if type(self).run is not RobustOp.run:
            return True
        return self.spread or self._is_overridden("create_subtasks") or self._is_overridden("run_barriered_subtasks")

    def _get_pool_advice(self) -> str:
        if hasattr(self.operator, "apply"):  # an attack may need the model, which is in this process
            return ""
        return f"use RobustOp({self.name!r}, spread=True), which is no faster on one machine"

    def _split_rows_and_extras(self, inputs: Mapping[str, Any], context: OpContext) -> tuple[Any, dict[str, Any]]:
        if not inputs:
            raise GraphError(f"node {context.node_name!r}: {self.name} needs rows, its first input")
        (_, rows), *extras = inputs.items()
        return rows, dict(extras)
