"""The federation of a configuration, with all nodes in this process or on its workers."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgspec

from byzflow.common.deprecation import find_successor
from byzflow.config.config import Config, NodesSection
from byzflow.config.data import describe_as_released, describe_split, reads_files, written_description
from byzflow.config.learners import Learners, model
from byzflow.config.own_code import named
from byzflow.config.resolved import Resolved, lr
from byzflow.config.typed_file import at
from byzflow.errors import InvalidRun, SpecError
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import LearnerNode
from byzflow.federation.round_report import Reports, RoundReport, Sink, check_recordable
from byzflow.federation.rounds.adversary import Adversary
from byzflow.federation.rounds.node_context import ask, can
from byzflow.federation.rounds.schedule import SIMULATED, Rounds
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.lifecycle import Program
from byzflow.federation.runtime.members import INLINE, VirtualNode
from byzflow.federation.runtime.supervision import Supervision
from byzflow.learning.description.schema import Description
from byzflow.learning.model_vector import ModelVector
from byzflow.learning.partitions import OWN
from byzflow.learning.together import SMALL, Together
from byzflow.learning.trained_model import DESCRIPTION, make_metadata

log = logging.getLogger("byzflow")


@dataclass(frozen=True)
class Plan:
    """The parts of a configured run, for nodes in one process or in many."""

    resolved: Resolved
    learners: Learners
    rounds: Rounds
    program: Program | None
    checkpoint: Checkpoint


def resolve(config: Config, graph: str, description: Description | None = None) -> Resolved:
    """Return the meaning of a configuration over this graph, after all checks that need no data.

    Raises SpecError, with the key, for settings that cannot work together.
    """
    given, resolved = config.federation, Resolved(config, graph, description or _stored_description(config))
    resolved.check_aggregator()
    changed = not given.exchange and resolved.exchange == "updates" and not resolved.protects_or_steps
    if changed and checkpoint(config).exchange() == "gradients":
        given = msgspec.structs.replace(given, exchange="gradients")
        resolved = replace(resolved, config=msgspec.structs.replace(config, federation=given))
    most = {"quorum": resolved.heard - (not resolved.star), "min_nodes": len(resolved.trainers)}
    for key, bound in most.items():
        if (value := getattr(given, key)) is not None and value > bound:
            raise SpecError(f"federation.{key}: must be at most {bound}, the nodes that one can hear, got {value}")
    for key, used in (("resume", given.resume), ("checkpoint_every", given.checkpoint_every != 1)):
        if used and given.checkpoint is None:
            raise SpecError(f"federation.{key}: means nothing without a folder: set federation.checkpoint")
    if given.ledger is not None:
        with at("federation.ledger"):
            check_recordable(resolved.aggregator)
    if config.training.lr_decay is not None and not config.training.milestones:
        raise SpecError("training.lr_decay: means nothing without rounds: set training.milestones")
    if config.model.keep is not None and config.model.file is None:
        raise SpecError("model.keep: means nothing without a file: set model.file")
    resolved.exchange  # noqa: B018 (it checks the settings of the steps)
    return resolved


def _stored_description(config: Config) -> Description | None:
    """Return the description of the run that resumes, if its data are files."""
    if not reads_files(config) or (metadata := checkpoint(config).stored_metadata()) is None:
        return None
    if DESCRIPTION not in metadata:  # where each node has its own file, only the server's tells the description
        return None if config.data.partition == OWN and not config.data.description else describe_as_released(config)
    with at("federation.checkpoint"):
        stored = Description.from_json(metadata[DESCRIPTION])
        stored.check()
    if (written := written_description(config)) is not None and written.digest() != stored.digest():
        raise SpecError(
            f"data.description: the checkpoint was made with another description than {config.data.description}: "
            "restore that file, leave the key out to take the stored one, or do not resume"
        )
    return stored


def plan(config: Config, graph: str, description: Description | None = None) -> Plan:
    """Return the parts of a configured run over this graph. See `resolve` for the errors."""
    resolved = resolve(config, graph, description)
    given, learners = resolved.config.federation, Learners.of(resolved)
    rounds = Rounds(
        given.fraction,
        given.quorum,
        given.deadline,
        given.patience,
        learners.weights(resolved),
        lockstep=given.lockstep,
        sizes=learners.sizes(resolved),
        **{name: getattr(given, name) for name in SIMULATED},
    )
    with at("federation.program"):
        program = None if given.program is None else named(given.program)
    saving = checkpoint(config)
    if saving.folder is not None or saving.model is not None:
        described = describe_split(config, learners.split)
        metadata = {} if described is None else make_metadata(model(config, learners.split), described)
        if learners.split.description is not None and saving.stored_metadata() == {}:
            _check_released_run(config, saving, len(ModelVector(model(config, learners.split))))
        best = learners.task.score_name if config.model.keep == "best" else None
        saving = replace(saving, best=best, metadata=metadata)
    return Plan(resolved, learners, rounds, program, saving)


def _check_released_run(config: Config, saving: Checkpoint, length: int) -> None:
    """Warn that a checkpoint without a description cannot prove how its file was read, or refuse one that differs."""
    if (stored := saving.stored_length()) not in (None, length):
        raise SpecError(
            f"federation.checkpoint: its model has {stored} numbers, and that of {config.data.name} now {length}, "
            'so the file or its reading has changed: set data.reader = "legacy" at all nodes, or do not resume'
        )
    log.warning(
        "the checkpoint has no description of %s: if byzflow 0.1.0 misread cells such as 22,161 or images of 16 bits, "
        'the run goes on with their correct values, unless all nodes set data.reader = "legacy"',
        config.data.name,
    )


def build(config: Config, graph: str, sinks: Sequence[Sink] = ()) -> Federation:
    """Return the federation of a configuration, with all nodes in this process or on its workers."""
    if config.data.partition == OWN:
        raise SpecError("data.partition: own is for `byzflow node`, in which each process loads its own data: take iid")
    if reads_files(config) and checkpoint(config).stored_metadata() == {}:
        log.warning("the checkpoint is of byzflow 0.1: %s is read as that version did", config.data.name)
        config = msgspec.structs.replace(config, data=msgspec.structs.replace(config.data, reader="legacy"))
    if config.nodes.backend.startswith("tcp:"):
        raise SpecError(
            f"nodes.backend: code never travels to {config.nodes.backend}: run `byzflow node` there, one process a node"
        )
    given, made = config.federation, plan(config, graph)
    resolved, inline = made.resolved, config.nodes.backend == INLINE
    roles, operator = dict(resolved.roles), resolved.aggregator
    if resolved.star and inline and config.data.own_test is None and config.nodes.roles == NodesSection().roles:
        judge = next(node for node in resolved.trainers if node not in resolved.byzantine)
        roles = {node: role if node == judge else "train" for node, role in roles.items()}  # all have one model
    makers = made.learners.makers
    nodes = [make() if inline else VirtualNode(make, node, roles[node]) for node, make in makers.items()]
    if resolved.star and config.model.name in SMALL:
        together = Together(config.training.worker_momentum)
        for node in nodes:
            if isinstance(node, LearnerNode):
                node.together = together
    return Federation(
        nodes,
        resolved.clusters or graph,
        operator,
        None if operator.made_for is None else operator.declared,
        program=made.program,
        exchange="updates" if resolved.exchange == "updates" else "gradients",
        bits=given.bits,
        roles=roles,
        server=None if made.learners.server is None else made.learners.server(),
        seed=given.seed,
        rounds=made.rounds,
        adversary=Adversary(resolved.byzantine, config.attack.knowledge, misconduct=config.attack.misconduct),
        supervision=Supervision(
            max_restarts=config.nodes.max_restarts,
            min_nodes=given.min_nodes,
            backend=None if inline else config.nodes.backend,
            workers=config.nodes.workers,
        ),
        checkpoint=made.checkpoint,
        reports=Reports(
            config.metrics.every,
            config.metrics.audit,
            config.metrics.digests,
            sinks=sinks,
            ledger=given.ledger,
            sites=made.learners.site_names,
        ),
    )


async def rounds(federation: Federation, config: Config) -> AsyncIterator[RoundReport]:
    """Run the rounds of a configuration that are not done, and yield their reports; the last one is evaluated.

    Raises InvalidRun after a round that proves nothing; see `RoundReport.fault`.
    """
    attackers = [member.id for member in federation.members.values() if member.byzantine]
    for number in range(len(federation.history), config.federation.rounds):
        if number == config.federation.rounds - 1:
            federation.observer.every = 1
        if config.training.milestones:
            for member in federation.members.values():
                if member.here and can(member.node, "set_lr"):
                    await ask(member.node, "set_lr", lr(config.training, number))
        report = await federation.round()
        yield report
        if why := report.fault(attackers):
            raise InvalidRun(why)


def checkpoint(config: Config) -> Checkpoint:
    """Return where the run and its model are saved. Raises SpecError for a model's file that cannot be written."""
    given = config.federation
    with at("model.file"):
        return Checkpoint(given.checkpoint, given.checkpoint_every, given.resume, config.model.file)


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        return find_successor(__name__, name)
