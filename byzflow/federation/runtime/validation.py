"""Checks of a federation's settings, made before anything runs."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from byzflow.aggregation.declared_sizes import check_sizes, describe_protection
from byzflow.aggregation.participation import count_required_participants
from byzflow.aggregation.rules.trusted_nodes import check_trusted, read_trusted_norms
from byzflow.errors import FederationError, NotEnoughSenders, SpecError, suggest_names
from byzflow.federation.nodes import AttackNode, HonestNode, LearnerNode
from byzflow.federation.rounds.node_context import STEPS, has_method
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.members import Member
from byzflow.operators import Operator, takes_round_start
from byzflow.peers.network.messages import SUPERVISOR, NodeId
from byzflow.poisoning import CourseAttack
from byzflow.registry.spec import parse_attack
from byzflow.topology.mixing_weights import compute_max_byzantine_weight, mixing

ROLES = ("train", "eval", "test", "aggregate")


def check_names(ids: Collection[NodeId], named: Iterable[NodeId], roles: Mapping[NodeId, str]) -> None:
    """Raise FederationError unless there are nodes, named nodes exist, roles are valid, and no id is reserved."""
    if not ids:
        raise FederationError("a federation needs at least one node")
    if SUPERVISOR in ids:
        raise FederationError(f"no node may have the id {SUPERVISOR!r}: it is reserved for the owner of a run")
    if unknown := [str(id) for id in {*named, *roles} if id not in ids]:
        raise FederationError(f"unknown node {', '.join(unknown)}; there are {', '.join(map(str, ids))}")
    for id, role in roles.items():
        for word in role.split("-"):
            if word not in ROLES:
                raise FederationError(f"node {id} has no role {word!r} in {role!r}; {suggest_names(word, ROLES)}")


def check_nodes(members: Iterable[Member], step: str) -> None:
    """Raise FederationError if an honest node that trains lacks the method that each round calls, or shares its model.

    Raises SpecError for an attack on gossip where there is none.
    """
    owners: dict[int, NodeId] = {}
    for member in members:
        if isinstance(member.node, LearnerNode):
            owner = owners.setdefault(id(member.node.learner.module), member.id)
            if owner != member.id:
                raise FederationError(
                    f"nodes {owner} and {member.id} share one model: give each its own, such as copy.deepcopy(model)"
                )
        if isinstance(member.node, AttackNode):
            attack = parse_attack(member.node.attack, own=step == "half_step")
            if step == "half_step":
                check_gossip_attack(attack)
        if member.virtual is None and member.is_trainer() and not member.byzantine:
            if isinstance(member.node, type):
                raise FederationError(f"node {member.id} is the class {member.node.__name__}: pass an instance of it")
            if not has_method(member.node, step):
                kind = type(member.node).__name__
                raise FederationError(f"node {member.id} cannot train: {kind} has no {step}; see LearnerNode")


def check_round_starts(operator: Operator, members: Iterable[Member]) -> None:
    """Raise FederationError if the aggregator needs the model before a node's step, and a node cannot return it."""
    if not takes_round_start(operator):
        return
    for member in members:
        if member.virtual is not None or member.byzantine or not member.is_trainer():
            continue
        method = getattr(member.node, "get_parameters", None)
        if method is None or getattr(method, "__func__", None) is HonestNode.get_parameters:
            kind = type(member.node).__name__
            raise FederationError(f"{operator} needs the model before each step: add get_parameters to {kind}")


def check_gossip_attack(attack: Operator) -> None:
    """Raise SpecError for an attack that cannot be made from models."""
    if isinstance(attack, CourseAttack):
        raise SpecError(f"{attack.name} needs updates, and in gossip nodes send models: use dissensus, or a star")


def check_server(operator: Operator, server: Any, run: Run) -> None:
    """Raise SpecError if the aggregator compares the nodes with a server that cannot train."""
    if not operator.needs_server_update:
        return
    if run.centre is None:
        raise SpecError(f"{operator} needs an update of the server, and this graph has no server: use a star")
    if not has_method(server, step := STEPS[run.exchange][0]):
        cause = "server= is missing" if server is None else f"{type(server).__name__} has no {step}"
        raise SpecError(f"{operator} needs an update of the server, but {cause}: pass server=LearnerNode(model, data)")


def check_ranges(run: Run) -> None:
    """Raise FederationError unless f, the quorum and the bits are in their ranges."""
    if run.f < 0:
        raise FederationError(f"f must be >= 0, got {run.f!r}")
    quorum, max_quorum = run.rounds.quorum, len(run.contributors)
    if quorum is not None and not 1 <= quorum <= max_quorum:
        raise FederationError(f"quorum must be 1 to {max_quorum}, the nodes that train, got {quorum!r}")
    if run.bits not in (None, 16):
        raise FederationError(f"bits must be 16, or None to send numbers as they are, got {run.bits!r}")
    if run.bits is not None and run.centre is None:
        raise FederationError(f"bits={run.bits} is for gradients and updates: remove it without a server")


def check_declared_sizes(operator: Operator, run: Run, names: Mapping[NodeId, str]) -> str:
    """Return a line on the protection that is left with declared sizes; empty without them.

    Raises FederationError without a server, or unless exactly the nodes that train have a size. Raises SpecError for
    an invalid size, and for an aggregator that cannot honour sizes.
    """
    sizes = run.rounds.sizes
    if sizes is None:
        return ""
    if run.centre is None:
        raise FederationError("declared sizes need a server: remove them, or use the topology star")
    if missing := sorted(map(str, run.contributors - sizes.keys())):
        raise FederationError(f"each node that trains needs a declared size: add one for {', '.join(missing[:5])}")
    if unknown := sorted(map(str, sizes.keys() - {*run.at(0).neighbours(run.centre)})):
        raise FederationError(f"sizes are declared for nodes that are not there: {', '.join(unknown[:5])}")
    named = {names.get(node, node): size for node, size in sizes.items() if node in run.contributors}
    check_sizes(named, operator, run.f)
    return describe_protection(named, run.f, len(run.sampled(0)))


def check_enough_senders(operator: Operator, run: Run, nodes: Iterable[NodeId]) -> list[str]:
    """Check that each of these nodes, or the server, receives enough vectors for the aggregator in the first round.

    `nodes` are the honest ones. Returns a warning if one of them has more than f malicious neighbours. Others say that
    f neighbours can weigh too much, or that the aggregator remembers updates although nodes send models.

    Raises
    ------
    NotEnoughSenders : for too few vectors.
    SpecError : for edges whose weights sum to more than 1 around a node.
    FederationError : if no node is honest.
    """
    if run.centre is not None:
        n = len(run.sampled(0))
        if n < operator.min_senders:
            declared = operator.declared
            valid = (f for f in range(declared, 0, -1) if operator.shrunk(declared - f).min_senders <= n)
            advice = f": with {n} nodes, at most {next(valid, 0)} may be malicious"
            raise NotEnoughSenders(str(operator), operator.min_senders, n, advice)
        operator.check(n)
        return []
    graph = run.at(0)
    weights = mixing(graph)
    senders = {node: run.contributors & set(graph.in_neighbours(node)) for node in nodes}
    counts = [1 + len(neighbours) for neighbours in senders.values()]
    if not counts:
        raise FederationError("there is no honest node: nothing can be learned")
    check_on_graph(operator, min(counts), run.f)
    warnings = []
    if warning := operator.bounds(min(counts), run.f, None).too_heavy(compute_max_byzantine_weight(weights, run.f)):
        warnings.append(f"{operator}: {warning}")
    if operator.memories:
        advice = "remove its momentum or history"
        warnings.append(f"{operator} remembers updates, and in gossip nodes send models: {advice}")
    honest = frozenset(senders)
    malicious = {node: len(neighbours - honest) for node, neighbours in senders.items()}
    node = max(malicious, key=malicious.__getitem__)
    if malicious[node] > run.f:
        warnings.append(f"node {node} has {malicious[node]} malicious among its neighbours, more than f={run.f}")
    return warnings


def check_on_graph(operator: Operator, rows: int, f: int) -> None:
    """Raise NotEnoughSenders if so many rows, a node's own among them, are too few for f malicious neighbours."""
    if rows < (needed := count_required_participants(operator, f)):
        advice = f": a node has {rows - 1} neighbours, and f={f} of them may be malicious: add edges, or reduce f"
        raise NotEnoughSenders(str(operator), needed, rows, advice)
    operator.check(rows)


def cap_sample_claims(claims: Mapping[NodeId, Any], cap: float) -> dict[NodeId, float]:
    """Return the weight of each node: its claimed number of samples, at most `cap`; 1 if that is not positive."""
    return {node: min(_parse_sample_claim(claim), cap) for node, claim in claims.items()}


def _parse_sample_claim(claim: Any) -> float:
    is_valid = isinstance(claim, int | float) and not isinstance(claim, bool) and claim > 0  # NaN is not
    return float(min(claim, 1e300)) if is_valid else 1.0


def check_trusted_nodes(operator: Operator, nodes: Iterable[NodeId], run: Run) -> dict[NodeId, float]:
    """Return the norms of `trusted_nodes`. Raises a ByzflowError for an unknown id, or if they would be ignored."""
    if not isinstance(nodes, Iterable) or isinstance(nodes, str):
        raise FederationError(f"trusted_nodes must be a list of node ids, such as [3], got {nodes!r:.80}")
    trusted = read_trusted_norms(nodes, list(nodes))
    for node in trusted.keys() - run.contributors:
        raise FederationError(f"trusted_nodes: {node!r} is no node that trains: check the id")
    if trusted and run.centre is None:
        raise FederationError("trusted_nodes needs a server: remove it, or use the topology star")
    check_trusted(operator, trusted, run.set_aside)
    return trusted
