"""What the monitor and the audit see of the replies. Only the reports read the ids that clients give themselves."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from flwr.app import ConfigRecord, Message, MetricRecord

from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.verdicts.evaluations import EXAMPLES
from byzflow.verdicts.participants import format_examples
from byzflow_flower.arrays.records import select_records
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.sizes import NodeSizes
from byzflow_flower.robust.replies.claims import as_float
from byzflow_flower.robust.replies.parts import group_weights_by_senders
from byzflow_flower.robust.replies.validation import Reply

LOSS_METRICS = ("train_loss", "train-loss", "loss")
OWNERS = "client|site|partition|node|host|hospital|clinic|center|centre|device|user|worker|silo|shard"
IDENTITY_KEY = re.compile(rf"(?ai)({OWNERS})([-_ ]?(id|name|index|idx|number))?|[cp]?id|name")
MAX_CLAIM_CHARS = 40


def observe_replies(origin: SentModel, replies: Sequence[Reply], participants: Participants) -> Observation:
    """Return the updates of the part with the most senders, one for each node."""
    once = list({reply.node_id: reply for reply in replies}.values())
    parts = group_weights_by_senders(origin, once)
    indices = max(parts, key=len)
    compared = [once[index] for index in indices]
    senders = [reply.node_id for reply in compared]
    models = [reply.arrays for reply in compared]
    first, *trained = ([arrays[name] for name in parts[indices]] for arrays in (origin.arrays, *models))
    sample, sampled_models = sample_updates(trained, first)
    sizes = [reply.examples for reply in compared]  # as weights, reported ones may be capped or outdated
    if isinstance(participants.sizes, NodeSizes):
        sizes = participants.list_declared_sizes(senders) or sizes
    losses = [read_loss(reply) for reply in compared]
    reported = participants.test_losses
    test_losses = [reported.get(node, math.nan) for node in senders] if reported else []
    view_rows = partial(origin.view_updates, models, parts[indices])
    return Observation(senders, sample, view_rows, sizes[: len(senders)], losses, sampled_models, test_losses)


def read_loss(reply: Reply) -> float:
    """Return the loss that a client reports with its update, or NaN."""
    for name in LOSS_METRICS:
        loss = reply.values.get(name)
        if isinstance(loss, float):
            return loss
    return math.nan


def read_scores(reply: Reply, weighted_by: str) -> dict[str, Any]:
    """Return a client's metrics without its number of examples."""
    return {name: value for name, value in reply.values.items() if name != weighted_by}


def read_evaluation(reply: Reply, weighted_by: str) -> dict[str, Any]:
    """Return a client's number of examples and its scores, for the audit."""
    return omit_identities(read_scores(reply, weighted_by)) | {EXAMPLES: reply.examples}


def read_identities(replies: Iterable[Message], weighted_by: str) -> tuple[dict[int, str], dict[int, str]]:
    """Return each node's name or partition, under the key that tells most nodes apart, and its number of examples."""
    by_key = defaultdict[str, dict[int, str]](dict)
    examples = {}
    for reply in filter(Message.has_content, replies):
        node = reply.metadata.src_node_id
        records: list[Mapping[str, object]] = [*select_records(reply.content, MetricRecord).values()]
        records += select_records(reply.content, ConfigRecord).values()
        for record in records:
            for key, value in record.items():
                if key == weighted_by and isinstance(value, int | float):
                    examples[node] = format_examples(as_float(value))
                elif IDENTITY_KEY.fullmatch(key) and (text := _format_value(value)):
                    by_key[key][node] = f"{key}={text}"
    counts = {key: len(set(claims.values())) for key, claims in sorted(by_key.items())}
    best = max(counts, key=counts.__getitem__, default="")
    return by_key[best] if counts.get(best, 0) > 1 else {}, examples


def omit_identities(metrics: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metrics.items() if not IDENTITY_KEY.fullmatch(name)}


def _format_value(value: object) -> str:
    """Return a quoted text, or a short number. A long one is Flower's random id, which tells the author nothing."""
    if isinstance(value, str):
        return repr(value[:MAX_CLAIM_CHARS])
    if isinstance(value, int | float) and abs(value) < 2**32:
        return f"{value:.12g}"
    return ""
