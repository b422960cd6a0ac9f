"""Reads a graph from any source that is not a function of the round: a name, a file, a matrix or edges."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeGuard

import networkx as nx
import numpy as np

from byzflow.errors import SpecError
from byzflow.topology.files import read_graph_file
from byzflow.topology.graph import Node, Topology, validate_node_ids
from byzflow.topology.named import build_named_graph
from byzflow.topology.sources import convert_edge_list, convert_matrix, convert_networkx, merge_mirrored_edges


def read_graph[V](
    source: Any, nodes: int | Sequence[Node] | None, seed: int, varying_graphs: Mapping[str, Callable[..., V]]
) -> Topology | V:
    """Return the connected graph of a source, or the one of `varying_graphs` that it names. Raises SpecError."""
    if isinstance(source, str) and is_graph_file(source):
        source = Path(source)
    node_ids = None if nodes is None else validate_node_ids(nodes)
    if not isinstance(source, str):
        return _require_connected(_convert_source(source, node_ids), "the graph")
    if node_ids is None:
        raise SpecError(f"the number of nodes is missing: write topology({source!r}, nodes=...)")
    return _require_connected(build_named_graph(source, node_ids, seed, varying_graphs), source)


def is_graph_function(source: object) -> TypeGuard[Callable[[int], Any]]:
    return callable(source) and not isinstance(source, Topology | nx.Graph)


def is_graph_file(spec: str) -> bool:
    """Return whether a spec is the path of an existing file with a suffix, such as .txt, and not a graph's name."""
    return bool(Path(spec).suffix) and Path(spec).is_file()


def _convert_source(source: Any, nodes: tuple[Node, ...] | None) -> Topology:
    """Return the graph of any source of `topology` other than a name or a function. `nodes` gives its ids."""
    if isinstance(source, Topology):
        return source if nodes is None or nodes == source.nodes else source.renamed(nodes)
    if isinstance(source, nx.Graph):
        return convert_networkx(source, nodes)
    if isinstance(source, Path):
        return read_graph_file(source, nodes)
    if isinstance(source, Mapping):
        return convert_networkx(nx.Graph(source), nodes)
    if hasattr(source, "toarray"):  # a sparse matrix of scipy
        source = source.toarray()
    if hasattr(source, "__array__"):  # also a tensor, or a table of pandas
        source = np.asarray(source)
        if source.ndim == 2 and source.shape[0] != source.shape[1] and 2 in source.shape and source.dtype.kind in "iu":
            pairs = source if source.shape[1] == 2 else source.T  # PyTorch Geometric has two rows
            return convert_edge_list(merge_mirrored_edges([(a, b) for a, b in pairs.tolist()]), nodes)
        return convert_matrix(source, nodes)
    if isinstance(source, Sequence):
        return convert_edge_list(source, nodes)
    raise SpecError(
        "expected a graph name, a matrix, a list or file of edges, a dict of neighbours, or a networkx graph, got "
        f"{type(source).__name__}"
    )


def _require_connected[V](graph: Topology | V, graph_name: str) -> Topology | V:
    """Return the graph if it changes or every node can reach every other one. Raises SpecError otherwise."""
    if isinstance(graph, Topology) and not graph.connected:
        parts = nx.strongly_connected_components if graph.directed else nx.connected_components
        sizes = sorted(map(len, parts(graph.graph())), reverse=True)
        raise SpecError(
            f"{graph_name} of {len(graph)} nodes is not connected: {len(sizes)} parts, the smallest of {sizes[-1]}; "
            f"add edges, or keep the largest part, of {sizes[0]}"
        )
    return graph
