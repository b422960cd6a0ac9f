"""One robust update from the replies of a round, with the share of each client.

Clients may send different parts of the model, such as the layers that they train. Each array is then aggregated over
the clients that sent it, and each withstands f malicious ones. If the aggregator needs more clients, the others vote
for no change. An aggregator that judges whole models by the server's loss runs once, and a missing array is unchanged.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from logging import DEBUG, INFO, getLogger
from random import SystemRandom
from typing import Any, Literal, Protocol

import numpy as np
import torch
from flwr.app import ArrayRecord
from numpy.typing import NDArray
from torch import Tensor

import byzflow
from byzflow.aggregation import state as memory
from byzflow.aggregation import suspects
from byzflow.aggregation.monitor import Observation
from byzflow.aggregation.participation import aggregate_round, find_common_rejection
from byzflow.aggregation.round_runner import RoundRunner
from byzflow.aggregation.server_loss import SERVER_LOSS
from byzflow.engine.declared_state import get_sender_state
from byzflow.engine.extras import expand_state, select_extras_with_votes
from byzflow.engine.result import Aggregation, renumber_frozen
from byzflow.engine.row_audit import measure_distances
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import FederationError, NotEnoughSenders, RowsError
from byzflow.layout import Span
from byzflow.rows import Rows, Shifted
from byzflow_flower.arrays.npy import BadArray
from byzflow_flower.arrays.sent_model import INITIAL_MODEL_ADVICE, OTHER_MODEL, Arrays, SentModel, describe_non_finite
from byzflow_flower.audit.names import insert_names
from byzflow_flower.audit.round_audit import Rejection, RoundAudit
from byzflow_flower.robust.differences import Reading, ReplyReader
from byzflow_flower.robust.participants import Participants
from byzflow_flower.robust.privacy import ServerNoise
from byzflow_flower.robust.replies import NO_REPLY, REPORTED, Reply
from byzflow_flower.robust.server_model import ServerModel
from byzflow_flower.robust.update_loss import ServerLoss, choose_array_f, make_update_loss

logger = getLogger("flwr")  # Flower's own
SERVER = "server"
"""The argument of aggregators for the server's own update."""
LOSS_METRICS = ("train_loss", "train-loss", "loss")  # as Flower's examples name it
UNKNOWN_STEP = (
    "server_loss adds updates to the model, and the replies look like gradients or differences: for differences, pass "
    "differences='*'; for gradients, remove server_loss"
)
MIN_CHANGED_SHARE = 0.05  # of a sample; with less, too few coordinates are left to compare
SAMPLED_SPANS = 64  # the distances in a large model are estimated from so many spans
SPAN_WIDTH = 1 << 11  # coordinates


class AggregatorSettings(Protocol):
    """The public attributes of `Robust` that an aggregation reads. An app may set them between rounds."""

    operator: byzflow.Operator
    f: int
    state: Mapping[str, Any]
    examples_cap: float | None
    buffers: Literal["median", "server"]


@dataclass(frozen=True)
class RoundResult:
    """The accepted replies, their robust update, the aggregator's next state, and the audit."""

    replies: list[Reply]
    update: dict[str, NDArray[Any]]
    state: Mapping[str, Any]
    audit: RoundAudit
    has_changes: bool = True
    """False if all clients returned the model that they received. The update may still hold rounding errors."""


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
    _log_levels = INFO, DEBUG

    def __post_init__(self) -> None:
        super().__init__(byzflow.Operator())  # each round brings its own aggregator

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.reader = ReplyReader(None)  # earlier releases had no reader, and no state here
        self.__post_init__()
        vars(self).update(state)

    def aggregate_replies(
        self, number: int, replies: list[Reply], rejected: list[Rejection], settings: AggregatorSettings, is_first: bool
    ) -> RoundResult:
        """Return the result of round `number`. Raises FederationError if all clients fail in the first round.

        If no update can be computed, the result has no replies and an empty update, and keeps the aggregator's state.
        """
        self.operator = settings.operator
        self.f = settings.f
        self.state = {**settings.state, suspects.STATE_KEY: self.evidence}
        self.round_index = number - 1
        nodes = [reply.node_id for reply in replies]
        try:
            step = self._run_aggregator(replies, nodes, settings)
        except (NotEnoughSenders, RowsError) as error:
            faults = self._reject_non_finite(replies)
            if is_first:
                self._raise_if_all_failed(len(replies) - len(faults), rejected + faults, self.f)
            reason = str(error) if self.noise is None else ""  # a model without noise would reveal that all failed
            return RoundResult([], {}, settings.state, self._make_audit(number, rejected + faults, kept_model=reason))
        faults = [Rejection(nodes[index], self._describe_fault(replies[index].arrays)) for index in step.rejected]
        if is_first:
            self._raise_if_all_failed(len(replies) - len(faults), rejected + faults, self.f)
        accepted = [reply for index, reply in enumerate(replies) if index not in step.rejected]
        updates = self._observe(accepted) if self.needs_audit else None
        self.finish_round(step, nodes, updates)
        update = dict(step.value)
        if any(type(stage).remember is not byzflow.Operator.remember for stage in self.operator.parts):
            update = {name: values.copy() for name, values in update.items()}  # the state may hold these arrays
        weights = _sum_by_node(nodes, step.weights, step.rejected)
        distances = _sum_by_node(nodes, step.distances, step.rejected)
        audit = self._make_audit(number, rejected + faults, weights, distances=distances, votes=step.votes)
        if updates is None:
            return RoundResult(accepted, update, self.operator_state, audit)
        audit = _add_claims(replace(audit, sizes=self._find_sizes(accepted, settings.examples_cap)), accepted)
        has_changes = bool(updates.sample.any()) or any(distances.values())
        return RoundResult(accepted, update, self.operator_state, audit, has_changes)

    def _make_audit(
        self, number: int, rejected: Sequence[Rejection], weights: Mapping[int, float] | None = None, **more: Any
    ) -> RoundAudit:
        findings = self.judge_nodes()
        more |= {"exclusions": findings.excluded, "suspects": findings.suspects, "unusual": findings.unusual}
        more["validation"] = findings.validation
        return RoundAudit(
            number, str(self.operator), weights or {}, tuple(rejected), trusted=self.list_trusted(), **more
        )

    def _observe(self, replies: Sequence[Reply]) -> Observation:
        compared, names = self._select_compared_part(replies)
        senders = [reply.node_id for reply in compared]
        models = [reply.arrays for reply in compared]
        sample, checksums = _sample_changed_arrays(self.model.origin, models, names)
        sizes = self.participants.list_declared_sizes(senders) or [reply.examples for reply in compared]
        losses = [_read_loss(reply) for reply in compared]
        view_rows = partial(self.model.origin.view_updates, models, names)
        return Observation(senders, sample, view_rows, sizes[: len(senders)], losses, checksums)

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

    def _select_compared_part(self, replies: Sequence[Reply]) -> tuple[list[Reply], list[str]]:
        """Return one reply of each node that sent the part with the most senders, and the names of its arrays."""
        once = list({reply.node_id: reply for reply in replies}.values())
        parts = _group_weights_by_senders(self.model.origin, once)
        indices = max(parts, key=len)
        return [once[index] for index in indices], parts[indices]

    def _find_sizes(self, replies: Sequence[Reply], examples_cap: float | None) -> dict[int, float]:
        """Return each node's number of examples for the audit: its capped claim, or its declared size; else {}."""
        nodes = [reply.node_id for reply in replies]
        if examples_cap is not None:
            return {reply.node_id: min(reply.examples, examples_cap) for reply in replies}
        return dict(zip(nodes, self.participants.list_declared_sizes(nodes) or (), strict=False))

    def _run_aggregator(self, replies: list[Reply], nodes: list[int], settings: AggregatorSettings) -> Aggregation:
        """Return the robust update of the replies, which may hold weights or differences.

        The model and the reader keep which of both it was. Raises RowsError or NotEnoughSenders without an update.
        """
        sent = self.model.sent
        extras = self.collect_extras(nodes)
        array_f = choose_array_f(settings.operator, settings.f, len(replies))
        reading = self.reader.read_replies(sent, replies, array_f)
        self._mark_differences(reading, replies, settings)
        if settings.examples_cap is not None:
            examples = np.array([reply.examples for reply in replies])
            extras["sample_weights"] = np.minimum(examples / settings.examples_cap, 1)
        if self.server_update is not None:
            extras[SERVER] = _compute_server_update(self.server_update, self.model.record, sent)
        if self.server_loss is not None and replies:
            if reading == "differences" and isinstance(settings.operator.parts[-1], ScreenedMixing):
                raise FederationError(UNKNOWN_STEP)
            keeps_buffers = settings.buffers == "server"
            extras[SERVER_LOSS] = self._loss_check.wrap_loss(
                make_update_loss(self.server_loss, self.model, replies, array_f, keeps_buffers)
            )
        step = self._aggregate_parts(replies, extras, settings.operator, settings.f)
        if step.votes and self.reader.patterns is None:  # missing clients have voted for no change
            self.check_missing_votes(replies)
        if reading == "doubt":
            step, reading = self._choose_safe_reading(step, replies, extras, settings)
        self.reader.record_result(sent, step.value, reading)
        return step if self.noise is None else self.noise.divide_by_sampled(step, len(replies))

    def _mark_differences(self, reading: Reading, replies: Sequence[Reply], settings: AggregatorSettings) -> None:
        """Set `model.differences` and `model.open_buffers` for this round.

        The former are the arrays whose replies hold differences. The latter are the buffers whose next values the
        strategy makes itself, from the median of the replies.
        """
        sent = self.model.sent
        differences = self.reader.select_named_arrays(sent)
        open_buffers = differences.intersection(sent.buffers)
        if reading == "differences":
            differences = frozenset(sent.weights)
        if reading != "weights":
            self.reader.read_buffers(sent, replies, settings.f)
        takes_median = self.reader.fixes_buffers and not self.reader.has_buffer_differences
        if reading != "weights" and not takes_median:  # only the strategy knows what a buffer's reply is
            senders = Counter(name for reply in replies for name in reply.arrays)
            open_buffers = frozenset(name for name in sent.buffers if senders[name] > 2 * settings.f)
        self.model.differences = differences
        self.model.open_buffers = frozenset() if settings.buffers == "server" else open_buffers

    def _choose_safe_reading(
        self, step: Aggregation, replies: Sequence[Reply], extras: Mapping[str, Any], settings: AggregatorSettings
    ) -> tuple[Aggregation, Reading]:
        """Aggregate the replies again as differences, and return one of both results with its reading.

        `step` has read them as weights. It is returned if both results agree, and else the new one. `model.differences`
        is set to match.
        """
        sent = self.model.sent
        self.model.differences = frozenset(sent.weights)
        as_differences = self._aggregate_parts(replies, extras, settings.operator, settings.f)
        if not self.reader.do_results_agree(sent, replies, step.value, as_differences.value):
            return as_differences, "differences"
        self.model.differences = frozenset()
        return step, "weights"

    def _aggregate_parts(
        self, replies: Sequence[Reply], extras: Mapping[str, Any], operator: byzflow.Operator, f: int
    ) -> Aggregation:
        """Return the update of the arrays that any client sent. With the audit, it always has distances.

        A part is a set of arrays with the same senders, and is aggregated by itself.

        Raises RowsError if no reply can be used, and NotEnoughSenders if the round was too small for the aggregator.
        """
        if not replies:
            raise RowsError("no reply can be used")
        origin = self.model.origin
        audit = self.needs_audit
        missing = self.participants.max_sampled - len(replies)
        sizes = self.participants.list_declared_sizes([reply.node_id for reply in replies])
        parts = _group_weights_by_senders(origin, replies)
        models = [reply.arrays for reply in replies]
        if operator.needs_server_loss:  # or a client could have a part to itself, where it is the majority
            parts = {tuple(range(len(replies))): [name for names in parts.values() for name in names]}
            models = [{**origin.arrays, **arrays} for arrays in models]
        results: dict[tuple[int, ...], Aggregation] = {}
        failures: list[RowsError] = []
        for indices, names in parts.items():
            rows = origin.view_updates([models[index] for index in indices], names)
            part_extras = select_extras_with_votes(operator, extras, indices, len(replies))
            if SERVER in part_extras:
                part_extras[SERVER] = {name: part_extras[SERVER][name] for name in names}
            absent = missing + len(replies) - len(indices)  # the number of clients that did not send this part
            declared = None
            if sizes is not None:  # those of the senders come first
                others = sorted(set(range(len(replies) + missing)) - set(indices))
                declared = [sizes[index] for index in [*indices, *others]]
            try:
                result = aggregate_round(operator, rows, absent, f=f, audit=audit, extras=part_extras, sizes=declared)
            except RowsError as error:  # this part stays unchanged: its only sender must not stop the others
                failures.append(error)
                continue
            if audit and result.distances is None:
                result = replace(result, distances=_estimate_distances(rows, result.value))
            results[indices] = result
        if not results:
            raise failures[0]
        if len(parts) == 1 and len(indices) == len(replies):  # the usual case: all clients sent the same arrays
            return result
        faulty = set()
        if failures:
            faulty = {index for index, reply in enumerate(replies) if origin.describe_non_finite_update(reply.arrays)}
        joined = _join_parts(results, len(replies), faulty)
        if not get_sender_state(operator):
            return joined
        most = max(results, key=len)  # the part with the most senders gives the state
        return replace(joined, state=expand_state(operator, results[most].state, most, len(replies), extras))

    def _raise_if_all_failed(self, num_accepted: int, rejected: Sequence[Rejection], f: int) -> None:
        """Raise FederationError if all clients but f fail for one reason: the app is wrong.

        Reasons that differ only in the numbers within their text count as one.
        A missing reply is no such reason. Otherwise f malicious clients could end the run when others are silent.
        """
        reasons = [rejection.reason for rejection in rejected]
        fault = find_common_rejection(reasons + [""] * num_accepted, f)
        if fault in ("", NO_REPLY):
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


def _sample_changed_arrays(
    origin: SentModel, models: Sequence[Arrays], names: list[str]
) -> tuple[NDArray[Any], list[int]]:
    """Return k coordinates of each update, (n, k), and the checksum of each reply there.

    If nearly all sampled values are 0, the sample is taken again, from the arrays that most clients change.
    """

    def sample_arrays(names: list[str]) -> tuple[NDArray[Any], list[int]]:
        chosen = suspects.choose_coordinates(sum(origin.arrays[name].size for name in names))
        return origin.sample_replies(models, names, chosen.start, chosen.step)

    def is_changed(name: str) -> bool:
        sent = origin.arrays[name]
        probe = slice(None, None, sent.size // suspects.SAMPLE_COORDINATES | 1)
        values = sent.flat[probe]
        num_changed = sum(bool((model[name].flat[probe] != values).any()) for model in models)
        return 2 * num_changed > len(models)

    sample, checksums = sample_arrays(names)
    is_whole = sample.shape[1] == sum(origin.arrays[name].size for name in names)
    if is_whole or np.count_nonzero(sample) > MIN_CHANGED_SHARE * sample.size:
        return sample, checksums
    changed = [name for name in names if is_changed(name)]
    return sample_arrays(changed or names)


def _read_loss(reply: Reply) -> float:
    """Return the loss that a client reports with its update, or NaN."""
    older_metrics: Mapping[str, Any] = reply.message.content.get(REPORTED, {})
    for name in LOSS_METRICS:
        loss = reply.metrics.get(name, older_metrics.get(name))
        if isinstance(loss, float):
            return loss
    return math.nan


def _add_claims(audit: RoundAudit, replies: Sequence[Reply]) -> RoundAudit:
    """Return the audit with the number of examples and the finite loss that each client reports."""
    losses = {}
    for reply in replies:
        loss = _read_loss(reply)
        if math.isfinite(loss):
            losses[reply.node_id] = loss
    return replace(audit, losses=losses, examples={reply.node_id: reply.examples for reply in replies})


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


def _estimate_distances(rows: Shifted, value: Any) -> Tensor:
    """Return the distances of the updates to the result, (n,). In a large model, random spans give an estimate."""
    result = Rows.of([value])
    d = rows.layout.d
    if d <= 2 * SAMPLED_SPANS * SPAN_WIDTH:
        return measure_distances(rows, result)
    squares = torch.zeros(rows.n, dtype=torch.float64, device="cpu")
    coordinates = 0
    leaf_ends = np.cumsum([leaf.numel for leaf in rows.layout.leaves], dtype=np.int64)
    for _ in range(SAMPLED_SPANS):
        index = SystemRandom().randrange(d)  # numpy's generators take 3 MB to import
        leaf = int(np.searchsorted(leaf_ends, index, side="right"))
        leaf_size = rows.layout.leaves[leaf].numel
        start = index - int(leaf_ends[leaf]) + leaf_size  # the place of `index` within its leaf
        span = Span(leaf, min(start, max(0, leaf_size - SPAN_WIDTH)), min(start + SPAN_WIDTH, leaf_size))
        squares += measure_distances(rows.cut(span), result.cut(span)).square()
        coordinates += span.stop - span.start
    return (squares * d / coordinates).sqrt()


def _group_weights_by_senders(sent: SentModel, replies: Sequence[Reply]) -> dict[tuple[int, ...], list[str]]:
    """Return the parts of the model: for each tuple of indices of replies, the weights that exactly these hold."""
    parts: dict[tuple[int, ...], list[str]] = {}
    for name in sent.weights:
        indices = tuple(index for index, reply in enumerate(replies) if name in reply.arrays)
        if indices:
            parts.setdefault(indices, []).append(name)
    return parts


def _join_parts(results: Mapping[tuple[int, ...], Aggregation], n: int, faulty: Collection[int]) -> Aggregation:
    """Return one aggregation of n replies from those of its parts, which are keyed by the indices of their senders.

    Weights are means over all coordinates. Distances are scaled as if each client had sent all parts. `faulty` are the
    indices of further replies that count as rejected.
    """
    update: dict[str, NDArray[Any]] = {}
    weights, squares, sent_coordinates = (torch.zeros(n, dtype=torch.float64, device="cpu") for _ in range(3))
    rejected = set(faulty)
    for indices, result in results.items():
        size = sum(values.size for values in result.value.values())
        update |= result.value
        rows = list(indices)
        if result.weights is not None:
            weights[rows] += size * result.weights
        if result.distances is not None:
            squares[rows] += result.distances.square()
        sent_coordinates[rows] += size
        rejected |= {indices[row] for row in result.rejected}
    total = sum(values.size for values in update.values())
    mean_weights = distances = None
    if result.distances is not None:  # the round has an audit
        mean_weights = weights / total
        distances = (squares * total / sent_coordinates).sqrt()
    return replace(
        result,
        value=update,
        n=n - len(rejected),
        weights=mean_weights,
        distances=distances,
        rejected=tuple(sorted(rejected)),
        votes=max(part.votes for part in results.values()),
        frozen=tuple(array for rows, part in results.items() for array in renumber_frozen(part.frozen, rows)),
    )
