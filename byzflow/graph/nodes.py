"""Graph inputs, nodes, and the graph itself, which is validated on construction."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from types import MappingProxyType
from typing import Any

from byzflow.errors import GraphError, suggest_names
from byzflow.graph.aggregation import RobustOp
from byzflow.graph.operator import CallableOp, Operator


@dataclass(frozen=True)
class MessageSource:
    """An input of a node that comes with a message: its payload, or `payload[field]`. `timeout` is in seconds."""

    message_type: str
    field: str | None = None
    timeout: float | None = None


@dataclass(frozen=True)
class GraphInput:
    """An input that is given under this name when the graph runs."""

    name: str

    @staticmethod
    def from_message(message_type: str, field: str | None = None, timeout: float | None = None) -> MessageSource:
        """Return an input that comes with a message instead."""
        return MessageSource(message_type, field, timeout)


@dataclass(frozen=True, eq=False)
class GraphNode:
    """A step and the sources of its inputs: other nodes or their names, graph inputs, or messages.

    `op` may also be one of byzflow's operators, with its rows as the first input, or a function of the inputs. Raises
    GraphError for anything else.
    """

    name: str
    op: Any
    inputs: Mapping[str, str | GraphInput | GraphNode | MessageSource] = field(default_factory=dict)

    def __post_init__(self) -> None:
        sources = {key: source.name if isinstance(source, GraphNode) else source for key, source in self.inputs.items()}
        for key, source in sources.items():
            if not isinstance(source, str | GraphInput | MessageSource):
                raise GraphError(
                    f"node {self.name!r}: its input {key!r} is of type {type(source).__name__}, not a node, a "
                    f"GraphInput or a message; bind a constant into the operator"
                )
        object.__setattr__(self, "inputs", MappingProxyType(sources))
        object.__setattr__(self, "op", _as_operator(self.name, self.op))

    def dependencies(self) -> list[str]:
        """Return the names of the nodes on which this one depends."""
        return [source for source in self.inputs.values() if isinstance(source, str)]


def _as_operator(node_name: str, op: Any) -> Operator:
    if isinstance(op, Operator):
        return op
    if RobustOp.takes(op):
        return RobustOp(op)
    if isinstance(op, Callable):  # type: ignore[arg-type]
        return CallableOp(op)
    raise GraphError(f"node {node_name!r}: expected an operator or a function, got {op!r}")


class ComputationGraph:
    """Nodes in an order in which each comes after its inputs. Only nodes that the outputs need are run.

    Parameters
    ----------
    nodes : at least one. Names are unique, and differ from those of graph inputs.
    outputs : the nodes whose results are returned, or their names. By default the last node.

    Attributes
    ----------
    nodes : nodes by name, in the order in which they run one by one.
    outputs : names.
    required_inputs : names of the graph inputs that a run needs.

    Raises
    ------
    GraphError : no node, equal names, a node with the name of an input, no output or an unknown one; nodes that need
        an unknown one, or each other in a cycle.
    """

    def __init__(self, nodes: Sequence[GraphNode], *, outputs: Sequence[str | GraphNode] | None = None) -> None:
        if not nodes:
            raise GraphError("a graph needs at least one node")
        by_name: dict[str, GraphNode] = {}
        for node in nodes:
            if node.name in by_name:
                raise GraphError(f"two nodes are named {node.name!r}; give each its own name")
            by_name[node.name] = node
        for node in nodes:
            for dependency in node.dependencies():
                if dependency not in by_name:
                    raise GraphError(
                        f"node {node.name!r} needs the unknown node {dependency!r}; "
                        f"{suggest_names(dependency, by_name)} Data from outside is GraphInput({dependency!r})"
                    )
        order = _sort_topologically(by_name)
        if isinstance(outputs, str) or (outputs is not None and not outputs):
            raise GraphError(f"outputs must be a list of at least one node, got {outputs!r}")
        requested = (order[-1],) if outputs is None else outputs
        self.outputs = tuple(output.name if isinstance(output, GraphNode) else output for output in requested)
        for name in self.outputs:
            if name not in by_name:
                raise GraphError(f"unknown output node {name!r}; {suggest_names(name, by_name)}")
        required = _find_required_nodes(by_name, self.outputs)
        order = [name for name in order if name in required]
        self.nodes: Mapping[str, GraphNode] = MappingProxyType({name: by_name[name] for name in order})
        sources = [source for node in nodes for source in node.inputs.values()]
        if clashes := sorted({source.name for source in sources if isinstance(source, GraphInput)} & by_name.keys()):
            raise GraphError(f"{clashes[0]!r} is the name of a node and of a graph input; rename one of them")
        used_sources = [source for node in self.nodes.values() for source in node.inputs.values()]
        self.required_inputs = frozenset(source.name for source in used_sources if isinstance(source, GraphInput))

    def nodes_in_order(self) -> list[GraphNode]:
        """Return the nodes, each after those that it needs."""
        return list(self.nodes.values())

    def sorter(self) -> TopologicalSorter[str]:
        """Return a prepared topological sorter of the node names."""
        sorter = TopologicalSorter({name: node.dependencies() for name, node in self.nodes.items()})
        sorter.prepare()
        return sorter


def _sort_topologically(nodes: Mapping[str, GraphNode]) -> list[str]:
    try:
        return list(TopologicalSorter({name: node.dependencies() for name, node in nodes.items()}).static_order())
    except CycleError as error:
        cycle = " -> ".join(reversed(error.args[1]))
        raise GraphError(f"the graph has a cycle: {cycle}") from None


def _find_required_nodes(nodes: Mapping[str, GraphNode], outputs: Iterable[str]) -> set[str]:
    required: set[str] = set()
    pending = list(outputs)
    while pending:
        name = pending.pop()
        if name not in required:
            required.add(name)
            pending += nodes[name].dependencies()
    return required
