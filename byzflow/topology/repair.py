"""Changes of a graph after a node leaves or joins."""

from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise
from statistics import median_low

import networkx as nx

from byzflow.topology.graph import Edge, Node, Topology


def remove_node(graph: Topology, node: Node, honest: Collection[Node] | None = None) -> Topology:
    """Return the next version without a node. Its neighbours are joined where the graph would otherwise break.

    If the node had two neighbours, an edge joins them, so a ring stays a ring. Otherwise its honest neighbours are
    joined in a path if the honest nodes would be disconnected. `honest` is all nodes by default. Raises SpecError if
    fewer than 2 nodes would be left.
    """
    sources, targets = graph.in_neighbours(node), graph.neighbours(node)
    neighbours = sorted({*sources, *targets}, key=graph.place)
    nodes = [other for other in graph.nodes if other != node]
    edges = [edge for edge in graph.edges if node not in edge]
    if not graph.directed and len(neighbours) == 2:
        edges += _select_new_edges(graph, edges, [(neighbours[0], neighbours[1])])
    elif graph.directed and len(sources) == len(targets) == 1 and sources != targets:
        edges += _select_new_edges(graph, edges, [(sources[0], targets[0])])
    honest_nodes = [other for other in nodes if honest is None or other in honest]
    if not _is_connected(graph, honest_nodes, edges):
        path = list(pairwise(other for other in neighbours if other in set(honest_nodes)))
        edges += _select_new_edges(graph, edges, [*path, *((b, a) for a, b in path)] if graph.directed else path)
    return graph.with_edges(edges, nodes)


def add_node(graph: Topology, node: Node, neighbours: Sequence[Node] | None = None) -> Topology:
    """Return the next version with one more node, joined to these neighbours in both directions.

    By default, the new node is joined to all nodes of a complete graph, and between the last and the first node of a
    ring. In other graphs it gets a median number of neighbours, those of the lowest degree. Raises SpecError for
    unknown neighbours.
    """
    edges = list(graph.edges)
    degrees = [graph.degree(other) for other in graph.nodes]
    if neighbours is None:
        neighbours = sorted(graph.nodes, key=graph.degree)[: max(1, median_low(degrees))]
        if set(degrees) == {2} and len(graph) > 3 and graph.connected and not graph.directed:
            neighbours = [graph.nodes[-1], graph.neighbours(graph.nodes[-1])[0]]
            edges = [edge for edge in edges if set(edge) != {*neighbours}]
        elif set(degrees) == {len(graph) - 1}:
            neighbours = graph.nodes
        if graph.directed and set(degrees) == {1} and graph.connected:
            last = graph.nodes[-1]
            first = graph.neighbours(last)[0]
            remaining = [edge for edge in edges if edge != (last, first)]
            return graph.with_edges([*remaining, (last, node), (node, first)], [*graph.nodes, node])
    new_edges: list[Edge] = [(other, node) for other in neighbours]
    if graph.directed:
        new_edges += [(node, other) for other in neighbours]
    return graph.with_edges([*edges, *new_edges], [*graph.nodes, node])


def _is_connected(graph: Topology, nodes: Collection[Node], edges: Iterable[Edge]) -> bool:
    """Return whether these nodes are connected among themselves."""
    subgraph = nx.DiGraph() if graph.directed else nx.Graph()
    subgraph.add_nodes_from(nodes)
    subgraph.add_edges_from((a, b) for a, b in edges if a in subgraph and b in subgraph)
    return not nodes or bool(nx.is_strongly_connected(subgraph) if graph.directed else nx.is_connected(subgraph))


def _select_new_edges(graph: Topology, edges: Iterable[Edge], candidates: Iterable[Edge]) -> list[Edge]:
    """Return the candidates that are not among the edges. In an undirected graph (a, b) is also (b, a)."""
    existing = {edge if graph.directed else frozenset(edge) for edge in edges}
    return [edge for edge in candidates if (edge if graph.directed else frozenset(edge)) not in existing]
