"""ByzPy's way to write a graph as calls. The result is one of byzflow's graphs."""

from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from byzflow import graph
from byzflow.errors import GraphError

DEFAULT_INPUT_KEY = "vectors"


class LazyNode:
    """A value that a graph will compute, with the name `key`. `apply` computes another from it."""

    def __init__(self, builder: GraphBuilder, key: str, is_input: bool = False) -> None:
        self.key = key
        self._builder = builder
        self._is_input = is_input

    def apply(
        self,
        operator: Any,
        *,
        input_key: str | None = None,
        extra_inputs: Mapping[str, LazyNode | str] | None = None,
        name: str | None = None,
    ) -> LazyNode:
        """Return the result of an operator on this value, and on `extra_inputs`: other values, or names of nodes.

        The operator gets this value as `input_key`. Default: its own attribute `input_key`, or else "vectors".
        Raises GraphError for a value of another builder, and for a name or an input that is given twice.
        """
        if input_key is None:
            input_key = getattr(operator, "input_key", DEFAULT_INPUT_KEY)
        extra_inputs = extra_inputs or {}
        if input_key in extra_inputs:
            raise GraphError(f"extra_inputs has {input_key!r}, which is the key of the value itself: set input_key")
        return self._builder._add_node(operator, name, {input_key: self, **extra_inputs})


class GraphBuilder:
    """Collects the nodes of a graph, with one call for each.

    builder = GraphBuilder()
    median = builder.input("gradients").apply(Clipping(2.0)).apply(CoordinateWiseMedian())
    graph = builder.build(outputs=[median.key])
    """

    def __init__(self) -> None:
        self._nodes: dict[str, graph.GraphNode] = {}
        self._numbers = count()

    def input(self, name: str) -> LazyNode:
        """Return an input that is given when the graph runs."""
        return LazyNode(self, name, is_input=True)

    def build(self, outputs: Sequence[str]) -> graph.ComputationGraph:
        """Return the graph that computes the nodes with these keys. Raises GraphError for an unknown key."""
        return graph.ComputationGraph(list(self._nodes.values()), outputs=outputs)

    def _add_node(self, operator: Any, name: str | None, inputs: Mapping[str, LazyNode | str]) -> LazyNode:
        if name is None:
            name = self._choose_unused_name(operator)
        if name in self._nodes:
            raise GraphError(f"two nodes are named {name!r}; give each its own name")
        sources = {key: self._get_source(key, value) for key, value in inputs.items()}
        self._nodes[name] = graph.GraphNode(name, operator, sources)
        return LazyNode(self, name)

    def _get_source(self, key: str, value: LazyNode | str) -> str | graph.GraphInput:
        if not isinstance(value, LazyNode):
            return value
        if value._builder is not self:
            raise GraphError(f"the input {key!r} belongs to another builder")
        if value._is_input:
            return graph.GraphInput(value.key)
        return value.key

    def _choose_unused_name(self, operator: Any) -> str:
        base = getattr(operator, "name", "step")
        names = (f"{base}_{number}" for number in self._numbers)
        return next(name for name in names if name not in self._nodes)
