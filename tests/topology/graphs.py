"""Build a graph, and assert that it is static or varies by round."""

from typing import Any

from byzflow.topology.topology import Source, Topology, topology
from byzflow.topology.varying import Varying


def make_static_graph(spec: Source, nodes: Any = None, seed: int = 0) -> Topology:
    graph = topology(spec, nodes, seed)
    assert isinstance(graph, Topology)
    return graph


def make_varying_graph(spec: Source, nodes: Any, seed: int = 0) -> Varying:
    graph = topology(spec, nodes, seed)
    assert isinstance(graph, Varying)
    return graph
