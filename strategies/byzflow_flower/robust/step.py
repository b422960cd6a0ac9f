"""One robust update from the replies of a round, with the share of each client."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from logging import WARNING
from typing import Any, ClassVar

import numpy as np
from flwr.app import ArrayRecord
from numpy.typing import NDArray

import byzflow
from byzflow.aggregation import state as memory
from byzflow.aggregation.arrays.common_numbers import Restore
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.aggregation.participation import find_common_rejection
from byzflow.aggregation.round.loss_calls import LossCalls
from byzflow.aggregation.round.receiver import Receiver, RoundFacts
from byzflow.aggregation.round.updates import Changes, RoundUpdates
from byzflow.aggregation.validation.server_loss import MAX_VALIDATED, SERVER_LOSS, Loss
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import join_names
from byzflow.engine.result import Aggregation
from byzflow.errors import ByzflowError, FederationError, RowsError
from byzflow.registry.auto import skip_filters
from byzflow.verdicts.hosts import FLOWER
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_flower.arrays.buffers import CLIPPED_MEAN, add_changes, compute_median_buffers
from byzflow_flower.arrays.npy import BadArray
from byzflow_flower.arrays.sent_model import INITIAL_MODEL_ADVICE, OTHER_MODEL, Arrays, SentModel, describe_non_finite
from byzflow_flower.audit.names import insert_names
from byzflow_flower.audit.round_audit import DROPOUT_REASONS, Rejection, RoundAudit, make_audit
from byzflow_flower.robust.client_loss import Validators
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.round_settings import RoundSettings
from byzflow_flower.robust.replies.differences import ReplyReader
from byzflow_flower.robust.replies.observation import observe_replies, read_loss
from byzflow_flower.robust.replies.parts import SERVER, aggregate_parts
from byzflow_flower.robust.replies.server_model import ServerModel, UpdateLoss, choose_array_f
from byzflow_flower.robust.replies.validation import NO_REPLY, Reply, find_common_checksums, keeps_client_vectors
from byzflow_flower.robust.wrapped.privacy import ServerNoise


@dataclass(frozen=True)
class RoundOptions:
    """The options of `Robust` that an app may assign between rounds, and whether this round is the first."""

    examples_cap: float | None
    buffer_rule: str
    is_first: bool


@dataclass(frozen=True)
class StepResult:
    """The accepted replies, their robust update, and the audit."""

    replies: list[Reply]
    update: dict[str, NDArray[Any]]
    audit: RoundAudit
    has_changes: bool = True
    """False if all clients returned the model that they received. The update may still hold rounding errors."""
    statistics: Arrays = field(default_factory=dict)
    """The values that replace the median of these buffers."""
    restore_common: Restore = lambda name, array: None


def build_receiver(rule: RoundSettings, nodes: Participants, server_loss: object, **options: Any) -> Receiver:
    """The clients of a `ClientLoss` take no pool, so the log does not advise one."""
    host = replace(FLOWER, faster_validation=(MAX_VALIDATED,)) if isinstance(server_loss, Validators) else FLOWER
    return Receiver.from_rule(rule, host=host, format_line=partial(_format_line, nodes), **options)


def _format_line(participants: Participants, line: str) -> str:
    return f"aggregate_train: {insert_names(line, participants.names)}"


@dataclass
class RoundAggregator(StoredPart):
    """Hands the valid replies of a round to the receiver, and turns its record into an audit."""

    STORED: ClassVar = {"usual_arrays": "_usual_arrays", "frozen": "frozen_checksums"}
    rule: RoundSettings
    receiver: Receiver
    model: ServerModel
    participants: Participants
    noise: ServerNoise | None
    server_update: Callable[[ArrayRecord], ArrayRecord] | None
    reader: ReplyReader
    server_loss: Any
    needs_audit: bool
    _usual_arrays = frozenset[str]()  # most replies of some round had them
    frozen_checksums = ""  # of the parameters that do not travel, as most clients have them

    @property
    def validators(self) -> Validators | None:
        return self.server_loss if isinstance(self.server_loss, Validators) else None

    def make_loss_calls(self) -> LossCalls:
        """Return the validation loss for calls outside a round."""
        return LossCalls(self.receiver.view(), self.server_loss, self.receiver.pool)

    def aggregate_replies(
        self,
        number: int,
        replies: list[Reply],
        rejected: list[Rejection],
        members: Collection[int] | None,
        options: RoundOptions,
    ) -> StepResult:
        """Return the result of round `number`. Raises FederationError if all clients fail in the first round.

        If no update can be computed, the result has no replies and an empty update, and keeps the aggregator's state.
        """
        receiver = self.receiver
        receiver.record_sampling(len(self.participants.asked["train"]), self.participants.population)
        if self.validators is not None:  # these have had their timeout
            self.validators.absent |= {entry.node_id: NO_REPLY for entry in rejected if entry.reason == NO_REPLY}
        updates = _Replies(self, replies, rejected, options)
        step, record = receiver.run_round(updates, RoundFacts(number - 1, members, self.server_loss, self.needs_audit))
        rejected = rejected + list(updates.faulty.values())
        accepted = [reply for row, reply in enumerate(replies) if row not in updates.faulty]
        self.participants.accepted = [reply.node_id for reply in accepted]
        if len(set(self.participants.accepted)) > 2 * updates.buffer_f:  # so most of them are honest
            self.frozen_checksums = find_common_checksums(accepted)
        if options.is_first:
            self._raise_if_all_failed(len(accepted), rejected, receiver.f)
        if self.validators is not None:
            record = replace(record, validation=record.validation or self.validators.problem)
            record.basis["is_loss_of_sites"] = True
        if self.noise is not None:  # a model without noise would reveal the failure
            record = replace(record, problem="")
        audit = make_audit(record, number, rejected)
        if step is None:
            return StepResult([], {}, audit)
        update = dict(step.result.value)
        if any(type(stage).remember is not byzflow.Operator.remember for stage in receiver.operator.parts):
            update = {name: values.copy() for name, values in update.items()}  # the state may hold these arrays
        audit = replace(audit, unusual={**audit.unusual, **self._report_incomplete_replies(accepted)})
        has_changes = True
        if step.observation is not None:
            losses = {reply.node_id: loss for reply in accepted if math.isfinite(loss := read_loss(reply))}
            examples = {reply.node_id: reply.examples for reply in accepted}
            audit = replace(audit, sizes=updates.find_sizes(accepted), losses=losses, examples=examples)
            has_changes = bool(step.observation.sample.any()) or any(record.distances.values())
        result = StepResult(accepted, update, audit, has_changes, add_changes(self.model.origin, step.statistics))
        if self.noise is None:  # privacy needs each number clipped
            result = replace(result, restore_common=step.restore_common)
        for name, values in result.statistics.items():
            result.restore_common(name, values)
        return result

    def raise_if_parts_differ(self, replies: Sequence[Reply], error: Exception) -> None:
        """Explain a plugin's error if its vectors may have the length of another part of the model.

        More than f such replies are the app's design, which ends the run. Fewer only cost this round.
        """
        operator = self.receiver.operator
        if not keeps_client_vectors(operator) or not self._usual_arrays:  # the first round has no vectors yet
            return
        differing = sum(reply.arrays.keys() != self._usual_arrays for reply in replies)
        if not differing:
            return
        problem = (
            f"{operator} keeps one vector for each client, and failed on {differing} replies with other arrays than "
            f"the usual ones ({type(error).__name__}: {error})"
        )
        if differing <= self.receiver.f:
            raise RowsError(problem) from error
        raise FederationError(f"{problem}: let all clients send the same arrays, or use 'auto'") from error

    def _report_incomplete_replies(self, replies: Sequence[Reply]) -> dict[int, str]:
        """Return a fact on each node that lacks a usual array which others still send, and log it once."""
        counts = Counter(chain.from_iterable(reply.arrays for reply in replies))
        self._usual_arrays |= {name for name, count in counts.items() if 2 * count > len(replies)}
        expected = self._usual_arrays.difference(self.model.ties.leaders)  # a tied array needs only one of its names
        partly_sent = [name for name, count in counts.items() if count < len(replies) and name in expected]
        facts = {}
        for reply in replies:
            lacking = [name for name in partly_sent if name not in reply.arrays]
            if lacking:
                facts[reply.node_id] = f"its replies lack {join_names(lacking, MAX_NAMES)}, which other clients send"
        for node, fact in facts.items():
            line = f"node {node}: {fact}. Unless that is intended, check its code"
            self.receiver.log.log_once("incomplete", WARNING, line, node)
        return facts

    def _raise_if_all_failed(self, num_accepted: int, rejected: Sequence[Rejection], f: int) -> None:
        """Raise FederationError if all clients but f fail for one reason: the app is wrong.

        Reasons that differ only in the numbers within their text count as one.
        A missing reply is no such reason. Otherwise f malicious clients could end the run when others are silent.
        Nor is an error while another client succeeds, because dropouts raise errors too.
        """
        reasons = [rejection.reason for rejection in rejected]
        fault = find_common_rejection(reasons + [""] * num_accepted, f)
        if not fault or fault.startswith(DROPOUT_REASONS):
            return
        if num_accepted and not rejected[reasons.index(fault)].malformed:
            return
        sent = self.model.sent
        problem = describe_non_finite({name: sent.arrays[name] for name in sent.weights})
        if problem:
            raise FederationError(f"the initial model cannot be trained: {problem}. Give other initial_arrays")
        num_asked = len(self.participants.asked["train"])
        num_failed = sum(rejection.reason != NO_REPLY for rejection in rejected)
        if OTHER_MODEL.match(fault):
            fault += f". {INITIAL_MODEL_ADVICE}"
        raise FederationError(f"{num_failed} of {num_asked} clients failed alike in the first round: {fault}")


class _Replies(RoundUpdates):
    """The valid replies of a round."""

    def __init__(
        self, host: RoundAggregator, replies: list[Reply], rejected: Sequence[Rejection], options: RoundOptions
    ) -> None:
        receiver = host.receiver
        self.rejected = {entry.node_id: entry.reason for entry in rejected if entry.malformed}
        self.missing = [entry.node_id for entry in rejected if not entry.malformed]
        self.faulty: dict[int, Rejection] = {}  # by row, since a node may be asked twice
        self.has_sizes = host.participants.sizes is not None
        self._host = host
        self._replies = replies
        self._examples_cap = options.examples_cap
        model = self._model = host.model
        self.senders = [reply.node_id for reply in replies]
        self.models = [reply.arrays for reply in replies]
        self.examples = [reply.examples for reply in replies]
        self.start = model.sent.arrays
        self.buffer_f = choose_array_f(receiver.operator, receiver.f, len(replies))
        self._is_readable = host.reader.check_replies(model.sent, replies, receiver.f, host.server_loss is not None)
        keeps_buffers = options.buffer_rule == "server"
        model.differences = host.reader.select_named_arrays(model.sent)
        model.open_buffers = frozenset() if keeps_buffers else model.differences.intersection(model.sent.buffers)
        self.origin = model.origin.arrays
        if options.buffer_rule == CLIPPED_MEAN and model.sent.buffers:
            self.buffers = set(model.sent.buffers)
            sizes = self.find_sizes(replies)
            self.sizes = [sizes[node] for node in self.senders if node in sizes]
            self.member_sizes = host.participants.list_member_sizes(self.senders)
        if host.server_loss is not None and replies:
            model.match_returned_arrays(self.models, self.buffer_f)
            self._loss_buffers = compute_median_buffers(model.sent, [] if keeps_buffers else self.models, self.buffer_f)
            self._loss_buffers |= {name: self.start[name] for name in model.open_buffers}  # replies are differences

    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        host = self._host
        if not self._is_readable:
            raise RowsError("too few replies, and most look like differences, which only `differences` declares")
        step = self._aggregate_consistently(extras | self._collect_extras())
        if host.noise is None:
            return step
        return host.noise.divide_by_sampled(step, len(self._replies), len(host.participants.requests))

    def make_loss(self, server_loss: Loss, statistics: Changes) -> Loss:
        return UpdateLoss(server_loss, self._model, {**self._loss_buffers, **add_changes(self._model.sent, statistics)})

    def call_with_loss[Result](self, call: Callable[[Loss], Result], loss: Loss) -> Result:
        validators = self._host.validators
        return call(loss) if validators is None else validators.repeat_until_consistent(call, loss)

    def observe(self, rows: Sequence[int]) -> Observation:
        return observe_replies(self._model.origin, [self._replies[row] for row in rows], self._host.participants)

    def describe_fault(self, row: int) -> str:
        return self._model.origin.describe_non_finite_update(self.models[row])

    def reject_row(self, row: int, reason: str) -> None:
        super().reject_row(row, reason)
        self.faulty[row] = Rejection(self.senders[row], reason)

    def find_sizes(self, replies: Sequence[Reply]) -> dict[int, float]:
        """Return each node's number of examples: its capped claim, or its declared size; else {}."""
        if self._examples_cap is not None:
            return {reply.node_id: min(reply.examples, self._examples_cap) for reply in replies}
        nodes = [reply.node_id for reply in replies]
        return dict(zip(nodes, self._host.participants.list_declared_sizes(nodes) or (), strict=False))

    def _collect_extras(self) -> dict[str, Any]:
        host = self._host
        extras: dict[str, Any] = {}
        if self._examples_cap is not None:
            extras["sample_weights"] = np.minimum(np.array(self.examples) / self._examples_cap, 1)
        if skip_filters(host.receiver.operator).declare_traits().reads_examples:
            extras["reported_examples"] = list(map(float, self.examples))
        if host.server_update is not None:
            extras[SERVER] = _compute_server_update(host.server_update, self._model.record, self._model.sent)
        return extras

    def _aggregate_consistently(self, extras: dict[str, Any]) -> Aggregation:
        host = self._host
        aggregate = partial(aggregate_parts, host.receiver, host.participants, self._model.origin, self._replies)
        if SERVER_LOSS in extras:
            return self.call_with_loss(lambda loss: aggregate(extras | {SERVER_LOSS: loss}), extras[SERVER_LOSS])
        try:
            return aggregate(extras)
        except ByzflowError:
            raise
        except Exception as error:
            host.raise_if_parts_differ(self._replies, error)
            raise


def _compute_server_update(
    train: Callable[[ArrayRecord], ArrayRecord], model: ArrayRecord, sent: SentModel
) -> dict[str, NDArray[Any]]:
    """Return the update of the server itself, which may train a part of the model. Raises FederationError."""
    returned = train(model.copy())
    try:
        if not isinstance(returned, ArrayRecord):
            raise BadArray(f"got {type(returned).__name__}, not an ArrayRecord")
        trained = {name: array for name, array in returned.items() if name not in sent.untrained}
        arrays = sent.read_arrays(ArrayRecord(trained), allow_partial=True)
    except BadArray as error:
        raise FederationError(f"server_update must return the model that it got, after training: {error}") from None
    if fault := sent.describe_non_finite_update(arrays):
        raise FederationError(f"server_update returned a model that cannot be used: {fault}")
    return sent.compute_update(arrays)


def check_state_shapes(operator: byzflow.Operator, state: Mapping[str, Any], sent: SentModel) -> None:
    """Raise FederationError if vectors that were loaded belong to another model. Each round would then be lost."""
    shapes = {name: sent.arrays[name].shape for name in sent.weights}
    for name, value in state.items():
        if name not in operator.vector_names:  # a plugin may remember any mapping
            continue
        entries = list(value.values()) if isinstance(value, memory.ByNode) else [value]
        for entry in entries:
            arrays = entry if isinstance(entry, Mapping) else {}
            if wrong := next((key for key, array in arrays.items() if np.shape(array) != shapes.get(key)), ""):
                problem = f"the {name} that load_state read belongs to another model (array {wrong!r} differs)"
                raise FederationError(f"{problem}: start with the model that it was saved with, or load no state")
