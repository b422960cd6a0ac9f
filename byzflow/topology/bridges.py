"""The edges that join two clusters of a graph. The models at their ends differ by nature, and need that edge most."""

from statistics import median

from byzflow.topology.graph import Node, Topology
from byzflow.topology.varying import Varying

MIN_COMMON_NEIGHBOURS = 2
MAX_DEGREE = 100  # the time of a node grows with the square of its degree


def find_bridges(graph: Topology | Varying) -> dict[Node, frozenset[Node]]:
    """Return the senders that link a node to another cluster, for each node that has any.

    Both ends of such an edge have fewer than half as many neighbours in common as each usually has with a neighbour.
    A graph that changes in each round has no lasting clusters.
    """
    if isinstance(graph, Varying):
        return {}
    outsiders = {}
    for node in graph.nodes:
        senders = set(graph.in_neighbours(node))
        if not 0 < len(senders) <= MAX_DEGREE:
            continue
        common = {sender: len(senders.intersection(graph.in_neighbours(sender))) for sender in senders}
        usual = median(common.values())
        if usual >= MIN_COMMON_NEIGHBOURS:
            outsiders[node] = {sender for sender, count in common.items() if 2 * count < usual}
    bridges = {}
    for node, senders in outsiders.items():
        if mutual := frozenset(sender for sender in senders if node in outsiders.get(sender, ())):
            bridges[node] = mutual
    return bridges
