"""The federation of a configuration, with all nodes in this process or on its workers."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from byzflow.common import formats
from byzflow.common.deprecation import keep_old_names
from byzflow.config.config import Config, NodesSection
from byzflow.config.data import describe_legacy_data, describe_split, has_data_files, load_configured_description
from byzflow.config.device import place_on_backend
from byzflow.config.learners import Learners, build_model
from byzflow.config.own_code import import_attribute
from byzflow.config.resolved import Resolved, compute_lr
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import InvalidRun, SpecError
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import LearnerNode
from byzflow.federation.round_report import Reports, RoundReport, Sink, check_recordable
from byzflow.federation.rounds.adversary import Adversary
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.rounds.schedule import SIMULATED, Rounds
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.lifecycle import Program
from byzflow.federation.runtime.members import INLINE, VirtualNode
from byzflow.federation.runtime.supervision import Supervision
from byzflow.learning.description.schema import Description
from byzflow.learning.model_vector import ModelVector
from byzflow.learning.partitions import OWN
from byzflow.learning.sample_loss import SampleLoss
from byzflow.learning.together import STACKABLE_MODELS, LearnerGroup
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


def resolve_config(config: Config, graph: str, description: Description | None = None) -> Resolved:
    """Return the meaning of a configuration over this graph, after all checks that need no data.

    Raises SpecError, with the key, for settings that cannot work together.
    """
    section, resolved = config.federation, Resolved(config, graph, description or _load_stored_description(config))
    resolved.check_aggregator()
    has_new_default = not section.exchange and resolved.exchange == "updates" and not resolved.needs_updates
    if has_new_default and make_checkpoint(config).exchange() == "gradients":
        section = msgspec.structs.replace(section, exchange="gradients")
        resolved = replace(resolved, config=msgspec.structs.replace(config, federation=section))
    bounds = {"quorum": resolved.min_input_count - (not resolved.star), "min_nodes": len(resolved.trainers)}
    for key, bound in bounds.items():
        if (value := getattr(section, key)) is not None and value > bound:
            raise SpecError(f"federation.{key}: must be at most {bound}, the nodes that can send, got {value}")
    for key, used in (("resume", section.resume), ("checkpoint_every", section.checkpoint_every != 1)):
        if used and section.checkpoint is None:
            raise SpecError(f"federation.{key}: has no effect without a folder: set federation.checkpoint")
    if section.ledger is not None:
        with prefix_errors("federation.ledger"):
            check_recordable(resolved.aggregator)
    if config.training.lr_decay is not None and not config.training.milestones:
        raise SpecError("training.lr_decay: has no effect without milestones: set training.milestones")
    if config.model.keep is not None and config.model.file is None:
        raise SpecError("model.keep: has no effect without a file: set model.file")
    resolved.exchange  # noqa: B018 (it checks the settings of the steps)
    return resolved


def _load_stored_description(config: Config) -> Description | None:
    """Return the description of the run that resumes, if its data are files."""
    if not has_data_files(config) or (metadata := make_checkpoint(config).stored_metadata()) is None:
        return None
    if DESCRIPTION not in metadata:  # if each node has its own file, only the server's file gives the description
        return None if config.data.partition == OWN and not config.data.description else describe_legacy_data(config)
    source = f"the description in {config.federation.checkpoint}"
    formats.check_line_version(source, metadata[DESCRIPTION], formats.DESCRIPTION)
    with prefix_errors("federation.checkpoint"):
        stored = Description.from_json(metadata[DESCRIPTION])
        stored.check()
    if (written := load_configured_description(config)) is not None and written.digest() != stored.digest():
        raise SpecError(
            f"data.description: the checkpoint was made with another description than {config.data.description}: "
            "restore that file, leave the key out to take the stored one, or do not resume"
        )
    return stored


def make_plan(config: Config, graph: str, description: Description | None = None) -> Plan:
    """Return the parts of a configured run over this graph. See `resolve_config` for the errors."""
    resolved = resolve_config(config, graph, description)
    section, learners = resolved.config.federation, Learners.load(resolved)
    rounds = Rounds(
        section.fraction,
        section.quorum,
        section.deadline,
        section.patience,
        learners.compute_sample_weights(resolved),
        lockstep=section.lockstep,
        sizes=learners.get_declared_sizes(resolved),
        **{name: getattr(section, name) for name in SIMULATED},
    )
    with prefix_errors("federation.program"):
        program = None if section.program is None else import_attribute(section.program)
    storage = make_checkpoint(config)
    if storage.folder is not None or storage.model is not None:
        encoding = describe_split(config, learners.split)
        metadata = {} if encoding is None else make_metadata(build_model(config, learners.split), encoding)
        if learners.split.description is not None and storage.stored_metadata() == {}:
            _check_legacy_checkpoint(config, storage, len(ModelVector(build_model(config, learners.split))))
        best = learners.task.score_name if config.model.keep == "best" else None
        storage = replace(storage, best=best, metadata=metadata)
    return Plan(resolved, learners, rounds, program, storage)


def _check_legacy_checkpoint(config: Config, storage: Checkpoint, model_size: int) -> None:
    """Warn that a checkpoint without a description cannot prove how its file was read, or refuse one that differs."""
    if (stored := storage.stored_length()) not in (None, model_size):
        raise SpecError(
            f"federation.checkpoint: its model has {stored} numbers, and that of {config.data.name} now {model_size}, "
            'so the file or its reading has changed: set data.reader = "legacy" at all nodes, or do not resume'
        )
    log.warning(
        "the checkpoint has no description of %s: if byzflow 0.1.0 misread cells such as 22,161 or images of 16 bits, "
        'the run goes on with their correct values, unless all nodes set data.reader = "legacy"',
        config.data.name,
    )


def build_federation(config: Config, graph: str, sinks: Sequence[Sink] = ()) -> Federation:
    """Return the federation of a configuration, with all nodes in this process or on its workers."""
    if config.data.partition == OWN:
        raise SpecError("data.partition: own is for `byzflow node`, in which each process loads its own data: take iid")
    if has_data_files(config) and make_checkpoint(config).stored_metadata() == {}:
        log.warning("the checkpoint is from byzflow 0.1: %s is read as that version did", config.data.name)
        config = msgspec.structs.replace(config, data=msgspec.structs.replace(config.data, reader="legacy"))
    if config.nodes.backend.startswith("tcp:"):
        raise SpecError(
            f"nodes.backend: code never travels to {config.nodes.backend}: run `byzflow node` there, one process a node"
        )
    config, worker_options = place_on_backend(config)
    section, run_plan = config.federation, make_plan(config, graph)
    resolved, inline = run_plan.resolved, config.nodes.backend == INLINE
    roles, operator = dict(resolved.roles), resolved.aggregator
    if resolved.star and inline and config.data.own_test is None and config.nodes.roles == NodesSection().roles:
        evaluator = next(node for node in resolved.trainers if node not in resolved.byzantine)
        roles = {node: role if node == evaluator else "train" for node, role in roles.items()}  # all have one model
    makers = run_plan.learners.makers
    nodes = [make() if inline else VirtualNode(make, node, roles[node]) for node, make in makers.items()]
    if resolved.star and config.model.name in STACKABLE_MODELS:
        together = LearnerGroup(config.training.worker_momentum)
        for node in nodes:
            if isinstance(node, LearnerNode):
                node.together = together
    make_server = run_plan.learners.server
    if make_server is not None and worker_options:  # the server stays in this process, which may have no GPU
        make_server = partial(make_server, device=None)
    server = None if make_server is None else make_server()
    return Federation(
        nodes,
        resolved.clusters or graph,
        operator,
        None if operator.made_for is None else operator.declared,
        program=run_plan.program,
        exchange="updates" if resolved.exchange == "updates" else "gradients",
        bits=section.bits,
        roles=roles,
        server=server,
        seed=section.seed,
        rounds=run_plan.rounds,
        adversary=Adversary(resolved.byzantine, config.attack.knowledge, misconduct=config.attack.misconduct),
        supervision=Supervision(
            max_restarts=config.nodes.max_restarts,
            min_nodes=section.min_nodes,
            backend=None if inline else config.nodes.backend,
            workers=config.nodes.workers,
            worker_options=worker_options,
        ),
        checkpoint=run_plan.checkpoint,
        reports=Reports(
            config.metrics.every,
            config.metrics.audit,
            config.metrics.digests,
            sinks=sinks,
            ledger=section.ledger,
            sites=run_plan.learners.site_names,
        ),
        server_loss=SampleLoss(server.learner) if server is not None and operator.needs_server_loss else None,
    )


async def run_rounds(federation: Federation, config: Config) -> AsyncIterator[RoundReport]:
    """Run the rounds of a configuration that are not done, and yield their reports; the last one is evaluated.

    Raises InvalidRun after a round that proves nothing; see `RoundReport.fault`.
    """
    attackers = [member.id for member in federation.members.values() if member.byzantine]
    for number in range(len(federation.history), config.federation.rounds):
        if number == config.federation.rounds - 1:
            federation.observer.every = 1
        if config.training.milestones:
            nodes = [member.node for member in federation.members.values() if member.is_present]
            for node in (*nodes, federation.state.server):
                if has_method(node, "set_lr"):
                    await call_node(node, "set_lr", compute_lr(config.training, number))
        report = await federation.round()
        yield report
        if fault := report.fault(attackers):
            raise InvalidRun(fault)


def make_checkpoint(config: Config) -> Checkpoint:
    """Return where the run and its model are saved. Raises SpecError for a model's file that cannot be written."""
    section = config.federation
    with prefix_errors("model.file"):
        return Checkpoint(section.checkpoint, section.checkpoint_every, section.resume, config.model.file)


keep_old_names(__name__)
