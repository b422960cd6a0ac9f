"""The function `topology`, which makes a fixed or a changing graph from any source."""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
from numpy.typing import NDArray

from byzflow.errors import SpecError
from byzflow.topology.fixed import is_graph_file, is_graph_function, read_graph
from byzflow.topology.graph import Node, validate_node_ids
from byzflow.topology.graph import Topology as Topology
from byzflow.topology.varying import VARYING_GRAPHS, Varying

type Source = str | Topology | Varying | Path | nx.Graph | NDArray[Any] | Sequence[Sequence[Any]] | Callable[[int], Any]


def topology(spec: Source, nodes: int | Sequence[Node] | None = None, seed: int = 0) -> Topology | Varying:
    """Build a topology from a name, a matrix, a list or file of edges, a networkx graph, or a function of the round.

        topology("k_regular:4", 8)         topology("small_world(k=4, beta=0.1)", ["a", "b", ...], seed=3)
        topology(matrix)                   topology([("a", "b"), ("b", "c")])
        topology("edges.txt")              topology(lambda t: "ring" if t % 2 else "star", 8)      # a Varying

    `nodes` is the number of nodes, or their ids. It is optional if the source names its nodes. Random graphs depend on
    `seed` alone. Raises SpecError if the source cannot be read, is invalid (see `Topology`), or is not connected.
    """
    if isinstance(spec, Varying):
        return spec
    if not is_graph_function(spec):
        return read_graph(spec, nodes, seed, VARYING_GRAPHS)
    if nodes is None:
        raise SpecError("the number of nodes is missing: write topology(function, nodes=...)")
    return Varying(validate_node_ids(nodes), spec, seed)


def fingerprint_graph_spec(spec: str) -> str:
    """Return the name of a graph; for a file of edges, the SHA-256 of the file."""
    return hashlib.sha256(Path(spec).read_bytes()).hexdigest() if is_graph_file(spec) else spec
