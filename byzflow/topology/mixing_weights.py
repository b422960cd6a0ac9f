"""Mixing weights: the weights that each node gives to its own vector and to those of its neighbours.

Row i of W sums to 1, with w_ii = 1 - sum_j w_ij. Degrees come from the shared graph, never from a claim of a peer.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import SpecError
from byzflow.topology.graph import WEIGHT_SUM_TOLERANCE, Node, Topology

MAX_NODES_FOR_MATRIX = 5_000  # a larger W takes more than 200 MB


@dataclass(frozen=True, eq=False)
class Weights:
    """The matrix W of a graph, node by node.

    `of[i][j]` is w_ij for each neighbour j from which node i receives, in the order of `in_neighbours`. Raises
    SpecError if a weight is missing, negative or not finite, or belongs to no edge. The weights of a node's neighbours
    must sum to at most 1.
    """

    topology: Topology
    of: Mapping[Node, Mapping[Node, float]]

    def __post_init__(self) -> None:
        for node in self.topology.nodes:
            row = self.of.get(node, {})
            if tuple(row) != self.topology.in_neighbours(node):
                raise SpecError(f"node {node!r} needs a weight for each of its {self.topology.degree(node)} neighbours")
            if not all(0 <= weight < np.inf for weight in row.values()):
                raise SpecError(f"the weights of node {node!r} must be finite and >= 0, got {[*row.values()][:5]}")
            if (total := sum(row.values())) > 1 + WEIGHT_SUM_TOLERANCE:
                raise SpecError(f"the weights of node {node!r}'s neighbours sum to {total:.6g}, expected at most 1")

    def own(self, node: Node) -> float:
        """Return w_ii."""
        return max(0.0, 1 - sum(self.of[node].values()))

    def row(self, node: Node) -> NDArray[np.float64]:
        """Return (1 + degree,): w_ii, then w_ij in the order of `in_neighbours`."""
        return np.array([self.own(node), *self.of[node].values()])

    def around(self, node: Node) -> dict[Node, float]:
        """Return the weights of the node itself and of its in-neighbours, by id."""
        return {node: self.own(node), **self.of[node]}

    @cached_property
    def matrix(self) -> NDArray[np.float64]:
        """W as a read-only (n, n) array. Raises SpecError above 5000 nodes; use `of` or `row` there."""
        n = len(self.topology)
        if n > MAX_NODES_FOR_MATRIX:
            raise SpecError(f"W of {n} nodes is too large as a matrix, at most {MAX_NODES_FOR_MATRIX}: use row(node)")
        w = np.zeros((n, n))
        for i, node in enumerate(self.topology.nodes):
            w[i, i] = self.own(node)
            for other, weight in self.of[node].items():
                w[i, self.topology.place(other)] = weight
        w.flags.writeable = False
        return w

    @property
    def symmetric(self) -> bool:
        """Whether w_ij = w_ji. Then W is doubly stochastic, and mixing keeps the mean."""
        return all(
            abs(weight - self.of[other].get(node, 0.0)) <= WEIGHT_SUM_TOLERANCE
            for node, row in self.of.items()
            for other, weight in row.items()
        )


def uniform(topology: Topology) -> Weights:
    """Return w_ij = 1/(1 + d_i), the plain mean of a neighbourhood. W is symmetric on regular graphs only."""
    return Weights(topology, _LazyWeights(topology, lambda i, j: 1 / (1 + topology.degree(i))))


def metropolis_hastings(topology: Topology, f: int = 0) -> Weights:
    """Return w_ij = 1/(1 + f + max(d_i, d_j)), symmetric on every undirected graph.

    With f > 0 these are robust Metropolis-Hastings weights. `topology` then holds the honest edges, and each node keeps
    f more slots for Byzantine neighbours. None of these may weigh more than its heaviest honest neighbour. Source:
    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418.
    """
    if isinstance(f, bool) or f < 0:
        raise SpecError(f"f, the number of Byzantine neighbours of a node, must be >= 0, got {f}")
    degrees = {node: topology.degree(node) for node in topology.nodes}
    shares = {degree: 1 / (1 + f + degree) for degree in degrees.values()}  # edges share these floats, to save memory
    return Weights(topology, _LazyWeights(topology, lambda i, j: shares[max(degrees[i], degrees[j])]))


def given(topology: Topology) -> Weights:
    """Return the weights of the edges. Raises SpecError if they have none."""
    if topology.weights is None:
        raise SpecError("the edges of the graph have no weights: use metropolis_hastings, or set weights")
    by_edge = dict(zip(topology.edges, topology.weights, strict=True))
    return Weights(topology, _LazyWeights(topology, lambda i, j: by_edge[j, i] if (j, i) in by_edge else by_edge[i, j]))


def mixing(topology: Topology) -> Weights:
    """Return the weights of the edges if they have some, else Metropolis-Hastings weights."""
    return metropolis_hastings(topology) if topology.weights is None else given(topology)


def compute_max_byzantine_weight(weights: Weights, f: int) -> float:
    """Return the Byzantine weight b: the largest sum of the weights that a node gives f of its neighbours."""
    return max(sum(sorted(row.values(), reverse=True)[:f]) for row in weights.of.values())


@dataclass(frozen=True, eq=False)
class _LazyWeights(Mapping[Node, dict[Node, float]]):
    """The weights `weight(i, j)` of each node i. They are computed at each use, to save memory in large graphs."""

    topology: Topology
    weight: Callable[[Node, Node], float]

    def __getitem__(self, i: Node) -> dict[Node, float]:
        return {j: self.weight(i, j) for j in self.topology.in_neighbours(i)}

    def __iter__(self) -> Iterator[Node]:
        return iter(self.topology.nodes)

    def __len__(self) -> int:
        return len(self.topology)

    def __reduce__(self) -> tuple[type, tuple[object]]:
        return dict, (dict(self),)  # pickle cannot store the function
