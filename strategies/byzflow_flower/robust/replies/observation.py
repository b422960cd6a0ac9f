"""What the monitor and the audit see of the accepted replies."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.verdicts.evaluations import EXAMPLES
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.sizes import NodeSizes
from byzflow_flower.robust.replies.identities import omit_identities
from byzflow_flower.robust.replies.parts import group_weights_by_senders
from byzflow_flower.robust.replies.validation import Reply

LOSS_METRICS = ("train_loss", "train-loss", "loss")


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
