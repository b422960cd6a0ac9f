"""Validation of the replies of a round. Invalid ones are rejected, with the node and the reason.

Arrays are compared with those that were sent. Of the metrics, only the number of examples is checked.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from logging import getLogger
from statistics import mode
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from numpy.typing import NDArray

import byzflow
from byzflow.aggregation.participation import find_common_rejection
from byzflow.aggregation.sender_history import HISTORY
from byzflow.common.arrays.partial_state import FROZEN_KEY
from byzflow.common.text.name_lists import join_names
from byzflow.engine.declared_state import get_sender_state
from byzflow.registry.auto import list_server_state
from byzflow.verdicts.rounds import ERROR_PREFIX, MAX_NAMES
from byzflow_flower.arrays.npy import BadArray
from byzflow_flower.arrays.records import select_records
from byzflow_flower.arrays.sent_model import SentModel, describe_non_finite
from byzflow_flower.audit.round_audit import NO_REPLY as NO_REPLY
from byzflow_flower.audit.round_audit import Rejection
from byzflow_flower.internals import NODE_UNAVAILABLE
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.sizes import ReportedSizes
from byzflow_flower.robust.replies.claims import as_float
from byzflow_flower.robust.replies.server_model import ServerModel

logger = getLogger("flwr")  # Flower's own
REPORTED = "reported"  # the record with the metrics of a client of the older API
MAX_TRACEBACK_CHARS = 100_000
MAX_FROZEN_CHARS = 170_000  # the checksums of 10,000 arrays
RAY_ERROR_PREFIX = "Exception ClientAppException occurred. Message: "


class BadReply(ValueError):
    """Raised when a reply cannot be used. The message gives the reason."""


class NoExamples(BadReply):
    """Raised for a reply with no examples, or without their number. Honest clients with too little data send such."""


@dataclass(frozen=True)
class Reply:
    """An accepted reply. `arrays` are views of the received bytes, and empty for an evaluation."""

    message: Message
    metrics_name: str
    metrics: MetricRecord
    examples: float  # the client's claim, finite and > 0
    arrays_name: str = ""
    arrays: dict[str, NDArray[Any]] = field(default_factory=dict)

    @cached_property
    def node_id(self) -> int:
        return self.message.metadata.src_node_id

    @cached_property
    def values(self) -> dict[str, Any]:
        """The client's metrics, in either of Flower's APIs."""
        older: Any = select_records(self.message.content, ConfigRecord).get(REPORTED, {})
        return dict(chain(older.items(), self.metrics.items()))

    def release_arrays(self) -> None:
        """Free the memory of the client's model, also in its message."""
        if self.arrays:
            self.arrays.clear()
            self.message.content = self.message.content.copy()
            self.message.content.pop(self.arrays_name, None)


@dataclass(frozen=True)
class ReplyValidator:
    """Compares the replies of a round with its requests. Returns the accepted ones and the rejected nodes."""

    model: ServerModel
    participants: Participants
    has_server_noise: bool

    def validate_training(
        self, messages: Iterable[Message], weighted_by: str, operator: byzflow.Operator, f: int
    ) -> tuple[list[Reply], list[Rejection]]:
        sent = self.model.sent
        replies, rejected = _parse_replies(messages, self.participants.asked["train"], weighted_by, sent)
        self.participants.record_replies("train", rejected)
        if isinstance(self.participants.sizes, ReportedSizes):
            for reply in replies:
                self.participants.sizes.record_claim(reply.node_id, reply.examples)
        if self.has_server_noise:  # each part would be clipped by itself
            required = [name for name in sent.weights if name not in self.model.ties.leaders]
            replies, others = _select_complete_replies(replies, required)
            return replies, rejected + others
        majority, others = _select_majority_part(replies)
        is_stateful = any(type(stage).remember is not byzflow.Operator.remember for stage in operator.parts)
        # A remembered vector has one set of arrays. Directions of small parts say little, so f clients make none.
        if is_stateful or (0 < len(others) <= f and (operator.vector_names or keeps_client_vectors(operator))):
            return majority, rejected + others
        return replies, rejected

    def is_usable(self, weighted_by: str, step: str, message: Message) -> bool:
        """Return whether a reply passes the checks that need no other reply."""
        if message.has_error():
            return False
        sent = self.model.sent if step == "train" else None
        try:
            reply = _parse_reply(message, weighted_by, sent)
        except BadReply, BadArray:
            return False
        return sent is None or not sent.describe_non_finite_update(reply.arrays)

    def validate_evaluation(
        self, messages: Iterable[Message], weighted_by: str, f: int
    ) -> tuple[list[Reply], list[Rejection]]:
        replies, rejected = _parse_replies(messages, self.participants.asked["evaluate"], weighted_by, None)
        self.participants.record_replies("evaluate", rejected)
        if not replies and (fault := find_common_rejection([rejection.reason for rejection in rejected], f)):
            logger.warning("aggregate_evaluate: all clients failed alike: %s", fault)
        return replies, rejected


def _parse_replies(
    messages: Iterable[Message], asked: Sequence[int], weighted_by: str, sent: SentModel | None
) -> tuple[list[Reply], list[Rejection]]:
    """Return the accepted replies, sorted by node id, and the rejected nodes.

    `asked` has the node of each message that was sent. `weighted_by` is the name of the metric with the number of
    examples. `sent` is None for an evaluation, whose arrays do not matter.
    """
    replies: list[Reply] = []
    rejected: list[Rejection] = []
    unanswered = Counter(asked)
    for message in messages:
        node = message.metadata.src_node_id
        if message.has_error() and (node not in unanswered or message.error.code == NODE_UNAVAILABLE):
            continue  # Flower's own error for a lost node, which gets "no reply" below
        if not unanswered[node]:
            # Not malformed, because f counts one reply per request: repeated replies must not use it up.
            rejected.append(Rejection(node, "it was not asked, or has answered already", malformed=False))
            continue
        unanswered[node] -= 1
        if message.has_error():
            rejected.append(Rejection(node, describe_error(message), malformed=False))
            continue
        try:
            replies.append(_parse_reply(message, weighted_by, sent))
        except (BadReply, BadArray) as error:
            rejected.append(Rejection(node, str(error), malformed=not isinstance(error, NoExamples)))
    rejected += [Rejection(node, NO_REPLY, malformed=False) for node in unanswered.elements()]
    replies.sort(key=lambda reply: reply.node_id)  # peers can choose the order of arrival, so it must not matter
    return replies, sorted(rejected, key=lambda rejection: rejection.node_id)


def keeps_client_vectors(operator: byzflow.Operator) -> bool:
    """Return whether the aggregator keeps a vector for each client that may not suit another part of the model."""
    if operator.needs_server_loss:  # it gets whole models
        return False
    vectors = {name for name, part in get_sender_state(operator).items() if part.is_vector}
    return bool(vectors - list_server_state() - {HISTORY})  # these suit any part


def _select_majority_part(replies: Sequence[Reply]) -> tuple[list[Reply], list[Rejection]]:
    """Return the replies that hold the most common part of the model, and reject the others."""
    usual = mode(tuple(reply.arrays) for reply in replies) if replies else ()
    majority, rejected = [], []
    for reply in replies:
        if tuple(reply.arrays) == usual:
            majority.append(reply)
        else:
            differing = join_names(sorted(reply.arrays.keys() ^ usual), MAX_NAMES)
            reason = f"it holds another part of the model than most replies: they differ in {differing}"
            rejected.append(Rejection(reply.node_id, reason, by_comparison=True))
    return majority, rejected


def _select_complete_replies(replies: Sequence[Reply], names: Sequence[str]) -> tuple[list[Reply], list[Rejection]]:
    """Return the replies that hold all these arrays, with no other arrays, and reject the others."""
    complete, rejected = [], []
    for reply in replies:
        if missing := [name for name in names if name not in reply.arrays]:
            reason = f"it lacks array {missing[0]!r}: with noise at the server, each reply needs all of trained="
            rejected.append(Rejection(reply.node_id, reason))
        else:
            complete.append(replace(reply, arrays={name: reply.arrays[name] for name in names}))
    return complete, rejected


def find_common_checksums(replies: Sequence[Reply]) -> str:
    """Return the checksums of frozen parameters that most of these nodes report, in any record."""
    by_node: dict[int, set[str]] = {reply.node_id: set() for reply in replies}
    for reply in replies:
        for record in select_records(reply.message.content, ConfigRecord).values():
            if isinstance(claim := record.get(FROZEN_KEY), str):
                by_node[reply.node_id] = set(claim[:MAX_FROZEN_CHARS].split())
    counts = Counter(chain.from_iterable(by_node.values()))
    return " ".join(sorted(text for text, count in counts.items() if 2 * count > len(by_node)))


def describe_error(reply: Message) -> str:
    """Return the reason of a client's error. Of several lines, such as Ray's traceback, this is the last one."""
    reason = reply.error.reason or ""
    end = reason[-MAX_TRACEBACK_CHARS:].strip().removesuffix("'>").strip()  # Flower puts the error into <'...'>
    if "\n" in end:
        reason = end.splitlines()[-1].removeprefix(RAY_ERROR_PREFIX)
    return f"{ERROR_PREFIX}{reply.error.code}: {reason}"


def _parse_reply(message: Message, weighted_by: str, sent: SentModel | None) -> Reply:
    metric_records = select_records(message.content, MetricRecord)
    weighted = [(name, record) for name, record in metric_records.items() if weighted_by in record]
    metrics_name, metrics = weighted[0] if weighted else get_only_record(message, MetricRecord)
    if weighted_by not in metrics:
        raise NoExamples(f"metric {weighted_by!r} is missing")
    claim = metrics[weighted_by]
    examples = math.nan if isinstance(claim, list) else as_float(claim)
    if examples == 0:
        raise NoExamples("it has no examples")
    if not (math.isfinite(examples) and examples > 0):
        value = "a list" if isinstance(claim, list) else f"{examples:g}"
        raise BadReply(f"metric {weighted_by!r} is {value}, must be a finite number > 0")
    if sent is None:
        return Reply(message, metrics_name, metrics, examples)
    arrays_name, record = get_only_record(message, ArrayRecord)
    arrays = sent.read_arrays(record, allow_partial=True)
    if fault := describe_non_finite({name: arrays[name] for name in sent.buffers if name in arrays}, sent.arrays):
        raise BadReply(fault)  # weights are checked later, when they are aggregated
    return Reply(message, metrics_name, metrics, examples, arrays_name, arrays)


def get_only_record[Record: (ArrayRecord, MetricRecord)](message: Message, kind: type[Record]) -> tuple[str, Record]:
    """Return the only record of this kind in the message, with its name. Raises BadReply for none or several."""
    records = list(select_records(message.content, kind).items())
    if len(records) != 1:
        raise BadReply(f"it holds {len(records)} {kind.__name__}s, must be 1")
    return records[0]
