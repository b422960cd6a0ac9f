"""Check whether a graph withstands malicious nodes, and find its weakest nodes and edges that help."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple

import numpy as np

from byzflow.aggregation.participation import DEFAULT_IN_GOSSIP, aggregator_for, f_of_sample
from byzflow.errors import SpecError
from byzflow.operators import Operator
from byzflow.topology.analysis import MOST_CUTS, analyse
from byzflow.topology.mixing_weights import heaviest, mixing
from byzflow.topology.topology import Edge, Node, Topology
from byzflow.topology.varying import Varying

MOST_ADDED = 50  # edges that are tried
PROVEN = ("cs_plus", "gts")  # aggregators with a proof for some graphs, the best first

Verdict = Literal["certified", "heuristic", "broken"]


@dataclass(frozen=True)
class Advice:
    """The result of `advise`."""

    verdict: Verdict
    """certified: proven for any places of the attackers. heuristic: not proven. broken: it fails for some places."""
    reason: str
    aggregator: str
    byzantine: int
    f: int
    """The number of Byzantine vectors among those that one node receives."""
    weight: float | None = None
    """The largest b_i: the mixing weight of the f heaviest neighbours of a node."""
    mu2: float | None = None
    """The least algebraic connectivity of the honest nodes that the attackers can leave."""
    weakest: tuple[Node, ...] = ()
    add: tuple[Edge, ...] = ()
    """Edges with which the aggregator is certified."""
    sample: int | None = None
    """The smallest sufficient number of neighbours, if each round draws them."""

    def as_dict(self) -> dict[str, Any]:
        """Return plain data for JSON."""
        return asdict(self)

    def lines(self) -> list[str]:
        """Return the advice as lines of text."""
        found = [f"{self.verdict}: {self.reason}", f"{self.aggregator}, f = {self.f} neighbours of a node"]
        if self.weight is not None and self.mu2 is not None:
            found.append(
                f"Byzantine weight b = {self.weight:.3g} at most, mu2 of the honest nodes at least {self.mu2:.3g}"
            )
        if self.weakest:
            found.append(f"weakest nodes: {', '.join(map(str, self.weakest))}")
        if self.add:
            found.append(f"certified with {len(self.add)} more edges: {', '.join(f'{a}-{b}' for a, b in self.add)}")
        if self.sample is not None:
            found.append(f"enough: {self.sample} neighbours")
        return found


def advise(
    graph: Topology | Varying, aggregator: str | Operator | None = None, byzantine: int = 1, rounds: int = 100
) -> Advice:
    """Return whether the nodes withstand this many Byzantine ones among them, wherever these are.

    The aggregator is the default of gossip if not given, or `nnm | trimmed_mean` where each round draws neighbours.

    In gossip with rho (see `byzflow.bounds.Bounds`), honest nodes move by L x - e, L their weighted Laplacian, with
    `|e|^2 <= 2 rho b / mu2 |L x|^2`. So they agree if sqrt(2 rho b / mu2) < min(1, 2 / lambda_max(L) - 1). Where each
    round draws the neighbours, f is the number of Byzantine ones that no honest node exceeds in all `rounds`.

    Raises SpecError for a directed graph, and for a number of Byzantine nodes that leaves none or all honest.
    """
    if not 0 < byzantine < len(graph):
        raise SpecError(f"of {len(graph)} nodes, 1 to {len(graph) - 1} can be Byzantine, got {byzantine}")
    if isinstance(graph, Varying):
        return _of_senders(graph, aggregator or "nnm | trimmed_mean", byzantine, rounds)
    aggregator = aggregator or DEFAULT_IN_GOSSIP
    if len(graph) > MOST_CUTS:
        raise SpecError(f"advice is for graphs of at most {MOST_CUTS} nodes, got {len(graph)}")
    f = min(byzantine, max(map(graph.degree, graph.nodes)))
    operator = aggregator_for(aggregator, f, own=True)
    report = analyse(graph, f=f)
    fewest, cut = min(report.degrees) + 1, report.vertex_connectivity or 0
    bounds = operator.bounds(fewest, f, None)
    rho = bounds.rho
    proof = _proof(graph, f, rho)
    verdict: Verdict = "heuristic"
    if proof.holds:
        verdict, reason = "certified", "the honest nodes agree, wherever the Byzantine ones are"
    elif byzantine >= cut and cut < len(graph) - 1:
        verdict, reason = "broken", f"{cut} Byzantine nodes can cut the graph"
    elif operator.min_senders > fewest:
        verdict, reason = "broken", f"{operator} needs {operator.min_senders} vectors, and a node has {fewest}"
    elif rho is None:
        told = bounds.too_heavy(proof.b)
        reason = f"{operator}: {told}" if told else _other(graph, operator.name, f, fewest)
    else:
        reason = f"a proof needs b/mu2 < {proof.limit:.3g}, and it can be {proof.ratio:.3g}"
    add = () if proof.holds or rho is None else _enough(graph, f, rho)
    return Advice(verdict, reason, str(operator), byzantine, f, proof.b, proof.mu2, report.weakest, add)


def _other(graph: Topology, aggregator: str, f: int, fewest: int) -> str:
    """Return the aggregator to take instead of one without a proof, if another is certified on this graph."""
    for name in PROVEN:
        if _proof(graph, f, aggregator_for(name, f, own=True).bounds(fewest, f, None).rho).holds:
            return f"nothing is proven for {aggregator}: take {name}, which is certified on this graph"
    return f"nothing is proven on this graph for {aggregator}, {' or '.join(PROVEN)}"


class _Proof(NamedTuple):
    """The numbers that decide whether honest nodes agree on a graph."""

    b: float
    mu2: float
    """At least that of the honest nodes: their Laplacian is a part of the whole one, less at most b on its diagonal."""
    limit: float
    """What b/mu2 must be below; 0 where nothing is proven."""
    missing: Edge | None
    """The edge that joins the least connected parts: its ends differ most in the Fiedler vector."""

    @property
    def ratio(self) -> float:
        """b/mu2."""
        return self.b / self.mu2 if self.mu2 > 0 else math.inf

    @property
    def holds(self) -> bool:
        """Whether the honest nodes agree."""
        return self.ratio < self.limit


def _proof(graph: Topology, f: int, rho: float | None) -> _Proof:
    """Return the numbers of a graph for f Byzantine neighbours of each node; see `advise`."""
    weights = mixing(graph)
    w = weights.matrix - np.diag(weights.matrix.diagonal())
    values, vectors = np.linalg.eigh(np.diag(w.sum(1)) - w)
    b = heaviest(weights, f)
    limit = 0.0
    if rho is not None and weights.symmetric:
        equal = np.ptp(w[w > 0]) < 1e-9
        limit = min(1.0, 2 / float(values[-1]) - 1) ** 2 / (2 * (rho if equal else rho + 1))  # the last one is whole
    apart = np.triu(np.abs(vectors[:, 1][:, None] - vectors[:, 1]).round(9), 1) * (w == 0)
    i, j = divmod(int(apart.argmax()), len(graph))
    missing = (graph.nodes[i], graph.nodes[j]) if apart[i, j] > 0 else None
    return _Proof(b, max(0.0, float(values[1]) - b), limit, missing)


def _enough(graph: Topology, f: int, rho: float) -> tuple[Edge, ...]:
    """Return edges with which the proof holds; none if it takes more than MOST_ADDED."""
    added: list[Edge] = []
    while len(added) < MOST_ADDED and (edge := _proof(graph, f, rho).missing) is not None:
        graph = graph.changed([edge])
        added.append(edge)
        if _proof(graph, f, rho).holds:
            return tuple(added)
    return ()


def _of_senders(graph: Varying, aggregator: str | Operator, byzantine: int, rounds: int) -> Advice:
    """Return the advice for a graph whose neighbours are drawn in each round."""
    if not graph.drawn:
        raise SpecError("advice is for graphs that stay, and for random ones such as random_senders:20")
    n = len(graph)
    sample = max(map(graph.at(0).degree, graph.nodes))

    def needed(sample: int) -> tuple[int, Operator, bool]:
        f = f_of_sample(n - 1, byzantine, sample, rounds * (n - byzantine))
        operator = aggregator_for(aggregator, f, own=True)
        return f, operator, 2 * f < sample + 1 and operator.min_senders <= sample + 1

    f, operator, enough = needed(sample)
    if not enough:
        reason = f"in {rounds} rounds, some honest node can hear {f} Byzantine ones among {sample} neighbours"
        fewest = next((more for more in range(1, n) if needed(more)[2]), None)
        return Advice("broken", reason, str(operator), byzantine, f, sample=fewest)
    if operator.bounds(sample + 1, f, None).kappa is None:
        return Advice("heuristic", f"no kappa is proven for {operator.name}", str(operator), byzantine, f)
    reason = f"with 99 % chance, no honest node hears more than {f} Byzantine ones in any of {rounds} rounds"
    return Advice("certified", reason, str(operator), byzantine, f)
