"""Check whether a graph withstands malicious nodes, and find its weakest nodes and edges that help."""

import math
from dataclasses import asdict, dataclass
from typing import Any, Literal, NamedTuple

import numpy as np

from byzflow.aggregation.participation import compute_sample_f, resolve_aggregator
from byzflow.errors import SpecError
from byzflow.operators import ClampedMixing, Operator
from byzflow.topology.analysis import MAX_NODES_FOR_CUTS, analyse
from byzflow.topology.graph import Edge, Node, Topology
from byzflow.topology.mixing_weights import compute_max_byzantine_weight, mixing
from byzflow.topology.varying import Varying

MAX_ADDED_EDGES = 50
PROVEN_AGGREGATORS = ("cs_plus", "gts")  # aggregators with a proof for some graphs, the best first

Verdict = Literal["certified", "heuristic", "broken"]


@dataclass(frozen=True)
class Advice:
    """The result of `advise`."""

    verdict: Verdict
    """certified: proven wherever the attackers are. heuristic: not proven. broken: fails for some placements."""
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
        lines = [f"{self.verdict}: {self.reason}", f"{self.aggregator}, f = {self.f} neighbours of a node"]
        if self.weight is not None and self.mu2 is not None:
            lines.append(
                f"Byzantine weight b = {self.weight:.3g} at most, mu2 of the honest nodes at least {self.mu2:.3g}"
            )
        if self.weakest:
            lines.append(f"weakest nodes: {', '.join(map(str, self.weakest))}")
        if self.add:
            lines.append(f"certified with {len(self.add)} more edges: {', '.join(f'{a}-{b}' for a, b in self.add)}")
        if self.sample is not None:
            lines.append(f"enough: {self.sample} neighbours")
        return lines


def advise(
    graph: Topology | Varying, aggregator: str | Operator | None = None, byzantine: int = 1, rounds: int = 100
) -> Advice:
    """Check whether a topology tolerates this many Byzantine nodes in any position.

    The aggregator is `ios` if not given, or `nnm | trimmed_mean` where each round draws neighbours.

    In gossip with rho (see `byzflow.bounds.Bounds`), honest nodes move by L x - e, L their weighted Laplacian, with
    `|e|^2 <= 2 rho b / mu2 |L x|^2`. So they agree if sqrt(2 rho b / mu2) < min(1, 2 / lambda_max(L) - 1). Where each
    round draws the neighbours, f is the number of Byzantine ones that no honest node exceeds in all `rounds`.

    Raises SpecError for a directed graph, and for a number of Byzantine nodes that leaves none or all honest.
    """
    if not 0 < byzantine < len(graph):
        raise SpecError(f"byzantine must be 1 to {len(graph) - 1} for a graph of {len(graph)} nodes, got {byzantine}")
    if isinstance(graph, Varying):
        return _advise_on_sampled_graph(graph, aggregator or "nnm | trimmed_mean", byzantine, rounds)
    aggregator = aggregator or "ios"
    if len(graph) > MAX_NODES_FOR_CUTS:
        raise SpecError(f"advice supports graphs of at most {MAX_NODES_FOR_CUTS} nodes, got {len(graph)}")
    f = min(byzantine, max(map(graph.degree, graph.nodes)))
    operator = resolve_aggregator(aggregator, f, own=True)
    report = analyse(graph, f=f)
    min_vectors, connectivity = min(report.degrees) + 1, report.vertex_connectivity or 0
    bounds = operator.bounds(min_vectors, f, None)
    rho = bounds.rho
    condition = _check_convergence(graph, f, rho)
    verdict: Verdict = "heuristic"
    if condition.is_met:
        verdict, reason = "certified", "the honest nodes agree, wherever the Byzantine ones are"
    elif byzantine >= connectivity and connectivity < len(graph) - 1:
        verdict, reason = "broken", f"{connectivity} Byzantine nodes can cut the graph"
    elif operator.min_senders > min_vectors:
        verdict, reason = "broken", f"{operator} needs {operator.min_senders} vectors, and a node has {min_vectors}"
    elif rho is None:
        warning = bounds.too_heavy(condition.b)
        reason = f"{operator}: {warning}" if warning else _suggest_aggregator(graph, operator, f, min_vectors)
    else:
        reason = f"a proof needs b/mu2 < {condition.limit:.3g}, and it can be {condition.byzantine_weight_over_mu2:.3g}"
    new_edges = () if condition.is_met or rho is None else _find_edges_to_certify(graph, f, rho)
    return Advice(verdict, reason, str(operator), byzantine, f, condition.b, condition.mu2, report.weakest, new_edges)


def _suggest_aggregator(graph: Topology, operator: Operator, f: int, min_vectors: int) -> str:
    """Return a message that names a certified aggregator for this graph, or says that no aggregator is certified."""
    certified = _find_certified_aggregator(graph, f, min_vectors)
    if isinstance(operator, ClampedMixing):
        proof = f"mixing by {operator.name} never increases the largest honest model norm, but agreement is not proven"
        return f"{proof}; it is for {certified}" if certified else proof
    if certified:
        return f"nothing is proven for {operator.name}: use {certified}, which is certified on this graph"
    return f"nothing is proven on this graph for {operator.name}, {' or '.join(PROVEN_AGGREGATORS)}"


def _find_certified_aggregator(graph: Topology, f: int, min_vectors: int) -> str:
    for name in PROVEN_AGGREGATORS:
        rho = resolve_aggregator(name, f, own=True).bounds(min_vectors, f, None).rho
        if _check_convergence(graph, f, rho).is_met:
            return name
    return ""


class _ConvergenceCondition(NamedTuple):
    """The numbers that decide whether honest nodes agree on a graph."""

    b: float
    mu2: float
    """A lower bound for the honest nodes: their Laplacian is part of the whole, less at most b on its diagonal."""
    limit: float
    """The upper bound on b/mu2; 0 where nothing is proven."""
    best_new_edge: Edge | None
    """The edge that joins the least connected parts: its ends differ most in the Fiedler vector."""

    @property
    def byzantine_weight_over_mu2(self) -> float:
        return self.b / self.mu2 if self.mu2 > 0 else math.inf

    @property
    def is_met(self) -> bool:
        return self.byzantine_weight_over_mu2 < self.limit


def _check_convergence(graph: Topology, f: int, rho: float | None) -> _ConvergenceCondition:
    """Return the numbers of a graph for f Byzantine neighbours of each node; see `advise`."""
    weights = mixing(graph)
    w = weights.matrix - np.diag(weights.matrix.diagonal())
    values, vectors = np.linalg.eigh(np.diag(w.sum(1)) - w)
    b = compute_max_byzantine_weight(weights, f)
    limit = 0.0
    if rho is not None and weights.symmetric:
        equal_weights = np.ptp(w[w > 0]) < 1e-9
        effective_rho = rho if equal_weights else rho + 1  # the last neighbour counts in full
        limit = min(1.0, 2 / float(values[-1]) - 1) ** 2 / (2 * effective_rho)
    gaps = np.triu(np.abs(vectors[:, 1][:, None] - vectors[:, 1]).round(9), 1) * (w == 0)
    i, j = divmod(int(gaps.argmax()), len(graph))
    best_new_edge = (graph.nodes[i], graph.nodes[j]) if gaps[i, j] > 0 else None
    return _ConvergenceCondition(b, max(0.0, float(values[1]) - b), limit, best_new_edge)


def _find_edges_to_certify(graph: Topology, f: int, rho: float) -> tuple[Edge, ...]:
    """Return edges with which the condition is met; none if it takes more than MAX_ADDED_EDGES."""
    added: list[Edge] = []
    while len(added) < MAX_ADDED_EDGES and (edge := _check_convergence(graph, f, rho).best_new_edge) is not None:
        graph = graph.changed([edge])
        added.append(edge)
        if _check_convergence(graph, f, rho).is_met:
            return tuple(added)
    return ()


def _advise_on_sampled_graph(graph: Varying, aggregator: str | Operator, byzantine: int, rounds: int) -> Advice:
    """Return the advice for a graph whose neighbours are drawn in each round."""
    if not graph.drawn:
        raise SpecError("advice supports fixed graphs and randomly sampled ones, such as random_senders:20")
    n = len(graph)
    sample = max(map(graph.at(0).degree, graph.nodes))

    def assess_sample_size(sample: int) -> tuple[int, Operator, bool]:
        f = compute_sample_f(n - 1, byzantine, sample, rounds * (n - byzantine))
        operator = resolve_aggregator(aggregator, f, own=True)
        return f, operator, 2 * f < sample + 1 and operator.min_senders <= sample + 1

    f, operator, is_enough = assess_sample_size(sample)
    if not is_enough:
        reason = f"in {rounds} rounds, some honest node can have {f} Byzantine nodes among {sample} neighbours"
        min_sample = next((size for size in range(1, n) if assess_sample_size(size)[2]), None)
        return Advice("broken", reason, str(operator), byzantine, f, sample=min_sample)
    if operator.bounds(sample + 1, f, None).kappa is None:
        return Advice("heuristic", f"no kappa is proven for {operator.name}", str(operator), byzantine, f)
    reason = f"with 99 % probability, no honest node has more than {f} Byzantine neighbours in {rounds} rounds"
    return Advice("certified", reason, str(operator), byzantine, f)
