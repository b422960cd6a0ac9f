"""Topology: a graph of nodes as an immutable, versioned value."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import networkx as nx
import numpy as np

from byzflow.errors import SpecError

Node = str | int
Edge = tuple[Node, Node]
MAX_NODES = 10_000
MAX_EDGES = 2_000_000
WEIGHT_SUM_TOLERANCE = 1e-9  # rounding error that sums of weights may have


@dataclass(frozen=True, repr=False)
class Topology:
    """Nodes and the edges between them. Topologies are equal if their content and version are.

    An edge (a, b) lets a send to b. In an undirected graph b also sends to a, and each edge is given once. `weights`
    has one finite number >= 0 for each edge, for `byzflow.topology.mixing_weights.given`. Edges are sorted by the
    indices of their nodes. The graph may be disconnected, unlike one that `topology` returns.

    Raises SpecError for fewer than 2 or more than 10000 nodes, equal or unknown ids, self loops and duplicate edges.
    More than 2 million edges, and weights that do not fit, are errors, too.
    """

    nodes: tuple[Node, ...]
    edges: tuple[Edge, ...]
    directed: bool = False
    version: int = 0
    weights: tuple[float, ...] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "nodes", validate_node_ids(self.nodes))
        if len(self.edges) > MAX_EDGES:
            raise SpecError(f"a graph may have at most {MAX_EDGES} edges, got {len(self.edges)}")
        if self.weights is not None and len(self.weights) != len(self.edges):
            raise SpecError(f"expected {len(self.edges)} weights, one for each edge, got {len(self.weights)}")
        edge_numbers: dict[tuple[int, int], int] = {}
        for number, edge in enumerate(self.edges):
            a, b = (self.place(end) for end in edge)
            if a == b:
                raise SpecError(f"edge {number} joins node {edge[0]!r} to itself: remove self loops")
            pair = (a, b) if self.directed or a < b else (b, a)
            if (first := edge_numbers.setdefault(pair, number)) != number:
                raise SpecError(f"edges {first} and {number} both join {edge[0]!r} and {edge[1]!r}: write each once")
        order = sorted(edge_numbers)
        object.__setattr__(self, "edges", tuple((self.nodes[a], self.nodes[b]) for a, b in order))
        if self.weights is not None:
            weights = tuple(float(self.weights[edge_numbers[pair]]) for pair in order)
            if not all(0 <= weight < np.inf for weight in weights):
                raise SpecError("the weights of edges must be finite and >= 0")
            object.__setattr__(self, "weights", weights)

    def __len__(self) -> int:
        return len(self.nodes)

    def __repr__(self) -> str:
        kind = "directed " if self.directed else ""
        return f"Topology({len(self)} nodes, {len(self.edges)} {kind}edges, version {self.version})"

    def __contains__(self, node: object) -> bool:
        return node in self._indices

    def place(self, node: Node) -> int:
        """Return the index of a node. Raises SpecError for an unknown node."""
        try:
            return self._indices[node]
        except KeyError, TypeError:
            examples = ", ".join(map(repr, self.nodes[:3]))
            raise SpecError(f"unknown node {node!r} in a graph of {len(self)}: its nodes are {examples}, ...") from None

    def neighbours(self, node: Node) -> tuple[Node, ...]:
        """Return the nodes to which a node sends, without itself, in the order of `nodes`."""
        return self._out_neighbours[self.place(node)]

    def in_neighbours(self, node: Node) -> tuple[Node, ...]:
        """Return the nodes from which a node receives. In an undirected graph these are its neighbours."""
        return self._in_neighbours[self.place(node)]

    def degree(self, node: Node) -> int:
        """Return the number of nodes from which a node receives."""
        return len(self.in_neighbours(node))

    @property
    def connected(self) -> bool:
        """Whether every node can reach every other one along the edges."""
        graph = self.graph()
        return bool(nx.is_strongly_connected(graph) if self.directed else nx.is_connected(graph))

    def graph(self) -> nx.Graph:
        """Return a new networkx graph of the same nodes and edges."""
        graph = nx.DiGraph() if self.directed else nx.Graph()
        graph.add_nodes_from(self.nodes)
        graph.add_edges_from(self.edges)
        return graph

    def changed(self, add: Iterable[Edge] = (), remove: Iterable[Edge] = ()) -> Topology:
        """Return the next version, with some edges added or removed, and without weights. Raises SpecError."""
        removed: set[Edge] = set()
        for a, b in remove:
            edge = (a, b) if self.directed or self.place(a) < self.place(b) else (b, a)
            if self.place(b) not in map(self.place, self.neighbours(a)):
                raise SpecError(f"no edge joins {a!r} and {b!r}: nothing to remove")
            removed.add(edge)
        return self.with_edges([*(edge for edge in self.edges if edge not in removed), *add])

    def with_edges(self, edges: Iterable[Edge], nodes: Sequence[Node] | None = None) -> Topology:
        """Return the next version with other edges, and with other nodes if given."""
        nodes = self.nodes if nodes is None else tuple(nodes)
        return Topology(nodes, tuple(edges), self.directed, version=self.version + 1)

    def renamed(self, nodes: Sequence[Node]) -> Topology:
        """Return the same graph with other ids, in the same order."""
        if len(nodes) != len(self):
            raise SpecError(f"the graph has {len(self)} nodes, got {len(nodes)} names")
        edges = tuple((nodes[self._indices[a]], nodes[self._indices[b]]) for a, b in self.edges)
        return replace(self, nodes=tuple(nodes), edges=edges)

    @cached_property
    def _indices(self) -> Mapping[Node, int]:
        return {node: index for index, node in enumerate(self.nodes)}

    @cached_property
    def _out_neighbours(self) -> list[tuple[Node, ...]]:
        return self._build_adjacency_lists(outgoing=True)

    @cached_property
    def _in_neighbours(self) -> list[tuple[Node, ...]]:
        return self._build_adjacency_lists(outgoing=False) if self.directed else self._out_neighbours

    def _build_adjacency_lists(self, outgoing: bool) -> list[tuple[Node, ...]]:
        lists: list[list[int]] = [[] for _ in self.nodes]
        for a, b in self.edges:
            i, j = self._indices[a], self._indices[b]
            if outgoing or not self.directed:
                lists[i].append(j)
            if not outgoing or not self.directed:
                lists[j].append(i)
        return [tuple(self.nodes[index] for index in sorted(indices)) for indices in lists]


def validate_node_ids(nodes: int | Sequence[Node]) -> tuple[Node, ...]:
    """Return the ids, 0 to n - 1 for a number n. Raises SpecError for fewer than 2, over 10000 or equal ids."""
    size = int(nodes) if isinstance(nodes, int | np.integer) else len(nodes)
    if not 2 <= size <= MAX_NODES:
        raise SpecError(f"a graph needs 2 to {MAX_NODES} nodes, got {size}")
    ids: tuple[Any, ...] = tuple(range(size)) if isinstance(nodes, int | np.integer) else tuple(nodes)
    for node in ids:
        if not isinstance(node, str | int) or isinstance(node, bool):
            raise SpecError(f"a node id must be a str or an int, got {node!r}")
    if len(set(ids)) < size:
        duplicate = next(node for index, node in enumerate(ids) if node in ids[:index])
        raise SpecError(f"two nodes have the id {duplicate!r}")
    return ids
