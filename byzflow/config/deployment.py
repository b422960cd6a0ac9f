"""The deployment of a configuration, in which each node is a process."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

from byzflow.config.build import Plan, checkpoint, plan
from byzflow.config.config import AddressSection, Config
from byzflow.config.learners import model
from byzflow.errors import SpecError
from byzflow.federation.federation import graph_of
from byzflow.federation.members import INLINE
from byzflow.federation.messages import SERVER, NodeId
from byzflow.federation.node_process import LONGEST, Address, Deployment
from byzflow.federation.protocol import Contract, Term
from byzflow.federation.rounds import SIMULATED, Run
from byzflow.federation.server_model import ServerModel
from byzflow.federation.site_metrics import SAMPLES
from byzflow.learning.metrics import metric_names
from byzflow.learning.model_vector import ModelVector
from byzflow.learning.partitions import OWN
from byzflow.topology.topology import Topology, content


def deploy(config: Config, graph: str) -> Deployment:
    """Return the deployment of a configuration in which each node is a process. See `plan` for errors.

    Raises SpecError also for settings that only work in a single process.
    """
    _check(config, graph)
    made, ids = plan(config, graph), tuple(range(config.nodes.count))
    given, resolved, split = config.federation, made.resolved, made.learners.split
    operator, exchange, star = resolved.aggregator, resolved.exchange, resolved.star
    joined = Topology((SERVER, *ids), tuple((SERVER, id) for id in ids)) if star else graph_of(graph, ids, given.seed)
    rounds = replace(made.rounds, deadline=made.rounds.deadline or LONGEST)
    trainers, f, centre = frozenset(resolved.trainers), operator.declared, SERVER if star else None
    run = Run(
        lambda: joined, trainers, f, centre, rounds, given.seed, str(operator), exchange=exchange, bits=given.bits
    )
    run.server_trains = resolved.trains_server
    vector = ModelVector(model(config, split))

    def node(id: NodeId) -> Any:
        if id == SERVER:
            learner = made.learners.server
            if learner is not None and not len(split.train_y):
                raise SpecError(f"data.name: {config.data.name} gives the server no samples, and {operator} needs some")
            step = resolved.server_step
            own = None if learner is None else learner()
            return ServerModel(model(config, split), step, split, own, made.learners.aim, made.learners.task)
        if not len(split.train_y):
            raise SpecError(f"data.name: {config.data.name} gives node {id} no samples to train on")
        return made.learners.makers[int(id)]()

    return Deployment(
        run,
        operator,
        Contract(given.name, vector.schema_hash(), len(vector), vector.get().dtype, _terms(made), bits=given.bits),
        node,
        given.rounds,
        exchange,
        frozenset(resolved.byzantine),
        made.program,
        {SERVER: _address(config.server, 9000)} | {id: _address(each) for id, each in config.nodes.addresses.items()},
        config.metrics.every,
        checkpoint(config),
        config.metrics.audit,
        (SAMPLES, *metric_names(made.learners.task)) if star and made.learners.site_names else (),
    )


def _check(config: Config, graph: str) -> None:
    """Raise SpecError for settings that processes of their own do not use."""
    given, own = config.federation, config.data.partition == OWN
    for key, used, instead in (
        ("federation.topology", graph.partition(":")[0] == "cluster", "take a graph such as clusters(sizes=5+5)"),
        ("federation.ledger", given.ledger is not None, "leave it out"),
        ("federation.checkpoint", given.checkpoint is not None and graph != "star", "peers catch up from neighbours"),
        ("federation.lockstep", given.lockstep, "leave it out"),
        *((f"federation.{name}", bool(getattr(given, name)), "leave it out") for name in SIMULATED),
        ("federation.min_nodes", given.min_nodes != 1, "set federation.quorum"),
        ("nodes.backend", config.nodes.backend != INLINE, "leave it out, each node is a process"),
        ("attack.knowledge", bool(config.nodes.byzantine) and config.attack.knowledge != "own", "set it to own"),
        ("attack.misconduct", bool(config.attack.misconduct), "leave it out"),
        ("data.validation", config.data.validation is not None, "leave it out"),
        ("training.milestones", bool(config.training.milestones), "leave it out"),
        ("data.server_share", own and config.data.server_share is not None, "the server trains on all that it loads"),
        ("data.shards", own and bool(config.data.shards), "each node has its own data"),
        ("aggregation.sample_weights", own and config.aggregation.sample_weights, "no node knows the others' data"),
    ):
        if used:
            raise SpecError(f"{key}: `byzflow node` does not use it here: {instead}")
    places = Counter((each.host, each.port) for each in config.nodes.addresses.values() if each.host and each.port)
    for (host, port), count in places.items():
        if count > 1:
            raise SpecError(f"nodes.addresses: {count} nodes have {host}:{port}: give each its own port")


def _terms(made: Plan) -> dict[str, Term]:
    """Return the settings that must be equal in all processes, lists as text."""
    config, split = made.resolved.config, made.learners.split
    own = config.data.partition == OWN
    settings = config.as_dict()
    terms: dict[str, Term] = {
        f"{section}.{key}": value if isinstance(value, Term) else str(value)
        for section in ("training", "model", *([] if own else ["data"]))
        for key, value in settings[section].items()
        if key not in ("root", "file") and not isinstance(value, dict)
    }
    if isinstance(config.training.class_weights, dict):
        terms["training.class_weights"] = str(sorted(config.training.class_weights.items()))
    if own:  # no node knows the others' data
        terms |= {"data.partition": OWN, "data.shape": str(split.shape)}
        if split.names:
            terms["data.classes"] = ", ".join(split.names)
        elif ":" not in config.model.name:  # a model of the user's own has its classes
            terms["data.classes"] = split.classes
    else:
        terms["data.samples"] = len(split.train_y)
    terms |= {"federation.seed": config.federation.seed, "nodes.count": config.nodes.count}
    if config.federation.bits is not None:
        terms["federation.bits"] = config.federation.bits
    return terms | {"federation.topology": content(made.resolved.graph), "federation.exchange": made.resolved.exchange}


def _address(given: AddressSection, port: int | None = None) -> Address:
    return Address(given.host, given.port or port, given.bind_host, given.name, given.keys)
