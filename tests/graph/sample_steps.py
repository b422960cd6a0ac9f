"""A function and an operator that serve as steps of graphs."""

from collections.abc import Mapping
from typing import Any

from byzflow.graph import (
    OpContext,
    Operator,
    SubTask,
)


def add(a: int, b: int = 1) -> int:
    return a + b


class SumOperator(Operator):
    """Sums a list; in pieces over a pool."""

    name = "total"

    def compute(self, inputs: Mapping[str, Any], *, context: OpContext) -> int:
        return sum(inputs["x"])

    def create_subtasks(self, inputs: Mapping[str, Any], *, context: OpContext) -> Any:
        return (SubTask(sum, ([value],)) for value in inputs["x"])

    def reduce_subtasks(self, partials: Any, inputs: Mapping[str, Any], *, context: OpContext) -> int:
        assert list(partials) == list(inputs["x"])  # in order
        return sum(partials)
