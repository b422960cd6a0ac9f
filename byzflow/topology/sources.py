"""Graphs from matrices, lists of edges, and networkx graphs."""

import warnings
from collections.abc import Iterable, Sequence
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from byzflow.errors import SpecError
from byzflow.topology.graph import MAX_NODES, WEIGHT_SUM_TOLERANCE, Edge, Node, Topology


def convert_matrix(matrix: NDArray[Any], nodes: tuple[Node, ...] | None = None) -> Topology:
    """Return the graph of an adjacency matrix (n, n), or of mixing weights, with an edge for each entry that is not 0.

    The entries are kept as weights unless all are 1. A diagonal is only allowed if each row sums to 1, and is not kept.
    Raises SpecError if the matrix is not square and symmetric, or if an entry outside the diagonal is negative or not
    finite.
    """
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1]:
        raise SpecError(f"the matrix of a graph must be square, got shape {tuple(matrix.shape)}")
    n = len(matrix)
    ids = tuple(range(n)) if nodes is None else nodes
    if len(ids) != n:
        raise SpecError(f"the matrix has {n} rows, and there are {len(ids)} nodes")
    if n > MAX_NODES or (not np.issubdtype(matrix.dtype, np.number) and matrix.dtype != bool):
        raise SpecError(f"expected a matrix of numbers, for at most {MAX_NODES} nodes; got {matrix.dtype}, n = {n}")
    values = np.array(matrix, dtype=np.float64)
    if not np.isfinite(values).all():
        raise SpecError("the matrix of a graph holds NaN or Inf")
    asymmetric = np.argwhere(np.abs(values - values.T) > 1e-12)
    if len(asymmetric):
        i, j = asymmetric[0]
        raise SpecError(f"the matrix is not symmetric: [{i}, {j}] is {values[i, j]:g}, [{j}, {i}] is {values[j, i]:g}")
    loops = np.flatnonzero(values.diagonal())
    if len(loops) and not np.allclose(values.sum(1), 1, atol=1e-9):
        raise SpecError(
            f"the matrix has {len(loops)} self loops, the first at {loops[0]}: remove them, or let each row sum to 1"
        )
    pairs = np.argwhere(np.triu(values, 1) != 0)
    weights = tuple(float(values[a, b]) for a, b in pairs)
    edges = tuple((ids[a], ids[b]) for a, b in pairs)
    is_unweighted = not len(loops) and all(weight == 1 for weight in weights)
    return Topology(ids, edges, weights=None if is_unweighted else weights)


def convert_edge_list(edges: Sequence[Any], nodes: tuple[Node, ...] | None = None) -> Topology:
    """Return the graph of undirected edges. Each is (a, b), or each is (a, b, weight)."""
    pairs = []
    for number, edge in enumerate(edges):
        if isinstance(edge, str) or not isinstance(edge, Sequence) or len(edge) not in (2, 3):
            raise SpecError(f"edge {number} is {edge!r}: write (a, b) or (a, b, weight)")
        pairs.append((edge[0], edge[1]))
    num_weighted = sum(len(edge) == 3 for edge in edges)
    if num_weighted not in (0, len(edges)):
        raise SpecError(f"{num_weighted} of {len(edges)} edges have weights: give all or none")
    ids = nodes if nodes is not None else tuple(dict.fromkeys(end for pair in pairs for end in pair))
    try:
        weights = tuple(float(edge[2]) for edge in edges) if num_weighted else None
    except (TypeError, ValueError) as error:
        raise SpecError(f"a weight of an edge is not a number: {error}") from None
    return Topology(ids, tuple(pairs), weights=weights)


def convert_networkx(graph: nx.Graph, nodes: tuple[Node, ...] | None = None) -> Topology:
    """Return the graph of a networkx graph, with its weights if all edges have one.

    If a label is neither str nor int, the nodes get the ids 0 to n - 1.
    """
    if graph.is_multigraph():
        raise SpecError("multigraphs are not supported: pass nx.Graph(graph), or nx.DiGraph(graph)")
    labels = list(graph)
    labels_are_ids = all(isinstance(label, str | int) and not isinstance(label, bool) for label in labels)
    default_ids = tuple(labels) if labels_are_ids else tuple(range(len(labels)))
    ids = default_ids if nodes is None or set(nodes) == set(default_ids) else nodes
    if len(ids) != len(labels):
        raise SpecError(f"the graph has {len(labels)} nodes, expected {len(ids)}")
    id_of = dict(zip(labels, ids, strict=True))
    edges = [(id_of[a], id_of[b], data.get("weight")) for a, b, data in graph.edges(data=True)]
    weights = [float(w) for _, _, w in edges] if edges and all(w is not None for _, _, w in edges) else None
    return build_weighted_topology(ids, [(a, b) for a, b, _ in edges], weights, directed=graph.is_directed())


def build_weighted_topology(
    nodes: tuple[Node, ...], edges: Sequence[Edge], weights: Sequence[float] | None, *, directed: bool = False
) -> Topology:
    """Return a graph with its weights, or without them if they cannot be mixing weights: distances, or trust.

    A warning then says so, unless all weights are 1.
    """
    if weights is not None:
        incoming = dict.fromkeys(nodes, 0.0)
        for (a, b), weight in zip(edges, weights, strict=True):
            for node in (b,) if directed else (a, b):
                incoming[node] = incoming.get(node, 0.0) + weight
        if not all(0 <= weight < np.inf for weight in weights) or max(incoming.values()) > 1 + WEIGHT_SUM_TOLERANCE:
            if any(weight != 1 for weight in weights):
                rule = "mixing weights are >= 0, and those of a node sum to at most 1"
                warnings.warn(f"the graph is used without the weights of its edges: {rule}", stacklevel=6)
            weights = None
    return Topology(nodes, tuple(edges), directed, weights=None if weights is None else tuple(weights))


def merge_mirrored_edges(edges: Iterable[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """Return each undirected edge once, from edges that are all listed in both directions, or all in one.

    Raises SpecError if only some are listed in both directions, because their graph may be directed.
    """
    edge_list = list(edges)
    by_pair = {edge[:2]: edge for edge in edge_list}
    mirrored = [edge for edge in edge_list if edge[0] != edge[1] and edge[1::-1] in by_pair]
    if not mirrored:
        return edge_list
    if len(mirrored) < len(edge_list) or any(by_pair[edge[1::-1]][2:] != edge[2:] for edge in mirrored):
        a, b = mirrored[0][:2]
        raise SpecError(
            f"{len(mirrored)} of {len(edge_list)} edges are listed in both directions, such as {a}-{b}: write each "
            "edge once, or all twice with equal weights; for a directed graph use a networkx.DiGraph or a GML file"
        )
    pairs: set[tuple[Any, ...]] = set()
    return [edge for edge in edge_list if edge[1::-1] not in pairs and not pairs.add(edge[:2])]  # type: ignore[func-returns-value]
