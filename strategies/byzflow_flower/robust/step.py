"""One robust update from the replies of a round, with the share of each client."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from logging import DEBUG, INFO, getLogger
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np
from flwr.app import ArrayRecord
from numpy.typing import NDArray
from torch import Tensor

import byzflow
from byzflow.aggregation import state as memory
from byzflow.aggregation import suspects
from byzflow.aggregation.model_arrays import find_counters, find_statistics, find_variances
from byzflow.aggregation.participation import aggregate_round, find_common_rejection
from byzflow.aggregation.round_runner import RoundRunner
from byzflow.aggregation.running_statistics import RunningStatistics
from byzflow.aggregation.server_loss import SERVER_LOSS
from byzflow.engine.result import Aggregation
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import FederationError, NotEnoughSenders, RowsError
from byzflow.registry.auto import skip_filters
from byzflow_flower.arrays.buffers import CLIPPED_MEAN, add_changes
from byzflow_flower.arrays.npy import BadArray
from byzflow_flower.arrays.sent_model import INITIAL_MODEL_ADVICE, OTHER_MODEL, Arrays, SentModel, describe_non_finite
from byzflow_flower.audit.names import insert_names
from byzflow_flower.audit.round_audit import Rejection, RoundAudit
from byzflow_flower.robust.client_loss import Result, Validators
from byzflow_flower.robust.differences import ReplyReader
from byzflow_flower.robust.observation import add_claims, observe_replies
from byzflow_flower.robust.participants import DROPOUT_REASONS, Participants
from byzflow_flower.robust.parts import SERVER, aggregate_parts
from byzflow_flower.robust.privacy import ServerNoise
from byzflow_flower.robust.replies import NO_REPLY, Reply
from byzflow_flower.robust.round_settings import RoundSettings
from byzflow_flower.robust.server_model import ServerModel
from byzflow_flower.robust.update_loss import ServerLoss, choose_array_f, make_update_loss

if TYPE_CHECKING:
    from byzflow.actors.round_pool import RoundPool

logger = getLogger("flwr")  # Flower's own
UNKNOWN_STEP = (
    "server_loss adds updates to the model, and the replies look like gradients or differences: for differences, pass "
    "differences='*'; for gradients, remove server_loss"
)


class AggregatorSettings(Protocol):
    """The attributes of `Robust` that its parts use. An app may set them between rounds."""

    operator: byzflow.Operator
    f: int
    examples_cap: float | None
    buffers: Literal["median", "server"]
    rule: RoundSettings
    state: Mapping[str, Any]

    @property
    def _buffer_rule(self) -> str: ...


@dataclass(frozen=True)
class RoundResult:
    """The accepted replies, their robust update, and the audit."""

    replies: list[Reply]
    update: dict[str, NDArray[Any]]
    audit: RoundAudit
    has_changes: bool = True
    """False if all clients returned the model that they received. The update may still hold rounding errors."""
    statistics: Arrays = field(default_factory=dict)
    """The values that replace the median of these buffers."""


@dataclass
class RoundAggregator(RoundRunner):
    """Turns the valid replies of a round into one robust update.

    `check_missing_votes` raises RowsError if missing clients cannot vote for no change beside these replies.
    """

    model: ServerModel
    participants: Participants
    noise: ServerNoise | None
    server_update: Callable[[ArrayRecord], ArrayRecord] | None
    needs_audit: bool
    check_missing_votes: Callable[[Sequence[Reply]], None]
    server_loss: ServerLoss | None = None
    reader: ReplyReader = field(default_factory=lambda: ReplyReader(None))
    pool: RoundPool | None = None
    _log_levels = INFO, DEBUG

    @property
    def evidence(self) -> Mapping[Any, Any]:
        """The monitor's evidence. It is no part of `state` here, which apps read and set as `Robust.state`."""
        return self._evidence

    @evidence.setter
    def evidence(self, evidence: Mapping[Any, Any]) -> None:
        self._evidence = evidence

    @property
    def validators(self) -> Validators | None:
        return self.server_loss if isinstance(self.server_loss, Validators) else None

    def __post_init__(self) -> None:
        super().__init__(byzflow.Operator())  # each round brings its own aggregator
        self.evidence = {}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.reader = ReplyReader(None)  # earlier releases had no reader, and no state here
        self.__post_init__()
        vars(self).update(state)
        self.evidence = self.state.get(suspects.STATE_KEY, self.evidence)  # as version 0.6 kept it

    def aggregate_replies(
        self, number: int, replies: list[Reply], rejected: list[Rejection], settings: AggregatorSettings, is_first: bool
    ) -> RoundResult:
        """Return the result of round `number`. Raises FederationError if all clients fail in the first round.

        If no update can be computed, the result has no replies and an empty update, and keeps the aggregator's state.
        """
        self.operator = settings.operator
        self.f = settings.f
        self.round_index = number - 1
        self.record_sampling(len(self.participants.asked["train"]), self.participants.population)
        nodes = [reply.node_id for reply in replies]
        if self.validators is not None:  # these have had their timeout
            self.validators.absent |= {entry.node_id: NO_REPLY for entry in rejected if entry.reason == NO_REPLY}
        try:
            step, statistics = self._run_aggregator(replies, nodes, settings)
        except (NotEnoughSenders, RowsError) as error:
            faults = self._reject_non_finite(replies)
            if is_first:
                self._raise_if_all_failed(len(replies) - len(faults), rejected + faults, self.f)
            reason = str(error) if self.noise is None else ""  # a model without noise would reveal that all failed
            return RoundResult([], {}, self._make_audit(number, rejected + faults, kept_model=reason))
        faults = [Rejection(nodes[index], self._describe_fault(replies[index].arrays)) for index in step.rejected]
        if is_first:
            self._raise_if_all_failed(len(replies) - len(faults), rejected + faults, self.f)
        accepted = [reply for index, reply in enumerate(replies) if index not in step.rejected]
        updates = observe_replies(self.model.origin, accepted, self.participants) if self.needs_audit else None
        self.finish_round(step, nodes, updates)
        update = dict(step.value)
        if any(type(stage).remember is not byzflow.Operator.remember for stage in self.operator.parts):
            update = {name: values.copy() for name, values in update.items()}  # the state may hold these arrays
        weights = _sum_by_node(nodes, step.weights, step.rejected)
        distances = _sum_by_node(nodes, step.distances, step.rejected)
        audit = self._make_audit(number, rejected + faults, weights, distances=distances, votes=step.votes)
        buffers = {}
        if statistics is not None:
            unused = {*self.list_exclusions(nodes), *(fault.node_id for fault in faults)}
            buffers = add_changes(self.model.origin, statistics.finish_round(unused, update, self.is_outvoted))
        if updates is None:
            return RoundResult(accepted, update, audit, statistics=buffers)
        audit = add_claims(replace(audit, sizes=self._find_sizes(accepted, settings.examples_cap)), accepted)
        has_changes = bool(updates.sample.any()) or any(distances.values())
        return RoundResult(accepted, update, audit, has_changes, buffers)

    def _make_audit(
        self, number: int, rejected: Sequence[Rejection], weights: Mapping[int, float] | None = None, **more: Any
    ) -> RoundAudit:
        findings = self.judge_nodes()
        more |= {"exclusions": findings.excluded, "suspects": findings.suspects, "unusual": findings.unusual}
        more |= {"validation": findings.validation, "basis": findings.basis}
        if self.validators is not None:
            more["validation"] = findings.validation or self.validators.problem
        return RoundAudit(
            number, str(self.operator), weights or {}, tuple(rejected), trusted=self.list_trusted(), **more
        )

    def _log(self, level: int, line: str) -> None:
        logger.log(level, "aggregate_train: %s", insert_names(line, self.participants.names))

    def _describe_fault(self, arrays: Arrays) -> str:
        """Return where the update of these arrays has NaN or Inf, or "" if it is finite."""
        return self.model.origin.describe_non_finite_update(arrays)

    def _reject_non_finite(self, replies: Sequence[Reply]) -> list[Rejection]:
        rejections = []
        for reply in replies:
            fault = self._describe_fault(reply.arrays)
            if fault:
                rejections.append(Rejection(reply.node_id, fault))
        return rejections

    def _find_sizes(self, replies: Sequence[Reply], examples_cap: float | None) -> dict[int, float]:
        """Return each node's number of examples for the audit: its capped claim, or its declared size; else {}."""
        nodes = [reply.node_id for reply in replies]
        if examples_cap is not None:
            return {reply.node_id: min(reply.examples, examples_cap) for reply in replies}
        return dict(zip(nodes, self.participants.list_declared_sizes(nodes) or (), strict=False))

    def _read_statistics(
        self, replies: Sequence[Reply], f: int, settings: AggregatorSettings
    ) -> RunningStatistics | None:
        """Return the replies' statistics, except those that may be either values or differences; None without any."""
        sent = self.model.sent.arrays
        origin = self.model.origin.arrays
        known = set(self.model.sent.buffers) - (self.model.open_buffers - self.model.differences)
        counters = find_counters(sent)
        names = [name for name in find_statistics(sent) if name in known and name not in counters]
        if not names or not replies:
            return None
        changes = []
        for reply in replies:
            returned = [name for name in (*names, *known.intersection(counters)) if name in reply.arrays]
            changes.append({name: np.subtract(reply.arrays[name], origin[name], dtype=float) for name in returned})
        nodes = [reply.node_id for reply in replies]
        sizes = self._find_sizes(replies, settings.examples_cap)
        weights = [sizes[node] for node in nodes if node in sizes]
        start = {name: sent[name].astype(float) for name in names}
        return RunningStatistics(
            nodes,
            changes,
            weights,
            start,
            counters,
            find_variances(sent),
            f,
            self.trusted,
            settings.rule.tolerates_minority,
            total_size=self.participants.compute_total_size(nodes),
            examples=[reply.examples for reply in replies],
            may_be_outvoted=self.may_be_outvoted,
        )

    def _validate_statistics(self, statistics: RunningStatistics, excluded: Collection[int], loss: Any) -> None:
        extras: dict[str, Any] = {SERVER_LOSS: lambda changes: loss.with_statistics(changes)({})}
        self._call_consistently(lambda: statistics.validate_mean(excluded, extras[SERVER_LOSS]), extras)

    def _call_consistently(self, call: Callable[[], Result], extras: dict[str, Any]) -> Result:
        return call() if self.validators is None else self.validators.repeat_until_consistent(call, extras)

    def _run_aggregator(
        self, replies: list[Reply], nodes: list[int], settings: AggregatorSettings
    ) -> tuple[Aggregation, RunningStatistics | None]:
        """Return the robust update of the replies, which may hold weights or differences, and their statistics.

        The model and the reader keep which of both it was. Raises RowsError or NotEnoughSenders without an update.
        """
        sent = self.model.sent
        extras = self.collect_extras(nodes)
        array_f = choose_array_f(settings.operator, settings.f, len(replies))
        reading = self.reader.read_replies(sent, replies, array_f)
        keeps_buffers = settings.buffers == "server"
        self.reader.mark_differences(self.model, reading, replies, self.f, keeps_buffers)
        statistics = None
        if settings._buffer_rule == CLIPPED_MEAN:
            statistics = self._read_statistics(replies, array_f, settings)
        if settings.examples_cap is not None:
            examples = np.array([reply.examples for reply in replies])
            extras["sample_weights"] = np.minimum(examples / settings.examples_cap, 1)
        if getattr(skip_filters(self.operator), "_uses_reported_examples", False):
            extras["reported_examples"] = [float(reply.examples) for reply in replies]
        if self.server_update is not None:
            extras[SERVER] = _compute_server_update(self.server_update, self.model.record, sent)
        if self.server_loss is not None and replies:
            if reading == "differences" and isinstance(settings.operator.parts[-1], ScreenedMixing):
                raise FederationError(UNKNOWN_STEP)
            loss = make_update_loss(self.server_loss, self.model, replies, array_f, keeps_buffers)
            if statistics is not None:
                excluded = self.list_exclusions(nodes)
                self._validate_statistics(statistics, excluded, loss)
                loss = loss.with_statistics(statistics.average_changes(excluded))
            extras[SERVER_LOSS] = self._loss_check.wrap_loss(loss, self.operator)

        def aggregate() -> Aggregation:
            run_round = aggregate_round if self.pool is None else self.pool.aggregate_round
            return aggregate_parts(
                self.model.origin,
                replies,
                self.participants,
                self.operator,
                self.f,
                extras,
                self.needs_audit,
                run_round,
            )

        aggregate_consistently = partial(self._call_consistently, aggregate, extras)
        step = aggregate_consistently()
        if step.votes and self.reader.patterns is None:  # missing clients have voted for no change
            self.check_missing_votes(replies)
        if reading == "doubt":
            step, reading = self.reader.choose_safe_reading(self.model, replies, step, aggregate_consistently)
        self.reader.record_result(sent, step.value, reading)
        if self.noise is not None:
            step = self.noise.divide_by_sampled(step, len(replies))
        return step, statistics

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
            if not isinstance(entry, Mapping):
                continue
            differing = (key for key, array in entry.items() if np.shape(array) != shapes.get(key))
            wrong = next(differing, "")
            if wrong:
                problem = f"the {name} that load_state read belongs to another model (array {wrong!r} differs)"
                raise FederationError(f"{problem}: start with the model that it was saved with, or load no state")


def _sum_by_node(nodes: Sequence[int], values: Tensor | None, rejected: Collection[int]) -> dict[int, float]:
    """Return the weights or distances of a step by node. A node that was asked twice gets the sum."""
    totals: dict[int, float] = {}
    for index, node in enumerate(nodes):
        if values is not None and index not in rejected:
            totals[node] = totals.get(node, 0.0) + float(values[index])
    return totals
