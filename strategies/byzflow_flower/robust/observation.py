"""What the monitor and the audit see of the accepted replies."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation import suspects
from byzflow.aggregation.monitor import Observation
from byzflow.verdicts.evaluations import EXAMPLES
from byzflow_flower.arrays.sent_model import Arrays, SentModel
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.robust.participants import Participants
from byzflow_flower.robust.parts import group_weights_by_senders
from byzflow_flower.robust.replies import REPORTED, Reply

LOSS_METRICS = ("train_loss", "train-loss", "loss")
MIN_CHANGED_SHARE = 0.05


def observe_replies(origin: SentModel, replies: Sequence[Reply], participants: Participants) -> Observation:
    """Return the updates of the part with the most senders, one for each node."""
    once = list({reply.node_id: reply for reply in replies}.values())
    parts = group_weights_by_senders(origin, once)
    indices = max(parts, key=len)
    compared = [once[index] for index in indices]
    senders = [reply.node_id for reply in compared]
    models = [reply.arrays for reply in compared]
    sample, checksums = _sample_changed_arrays(origin, models, parts[indices])
    sizes = participants.list_declared_sizes(senders) or [reply.examples for reply in compared]
    losses = [_read_loss(reply) for reply in compared]
    view_rows = partial(origin.view_updates, models, parts[indices])
    return Observation(senders, sample, view_rows, sizes[: len(senders)], losses, checksums)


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


def add_claims(audit: RoundAudit, replies: Sequence[Reply]) -> RoundAudit:
    """Return the audit with the number of examples and the finite loss that each client reports."""
    losses = {}
    for reply in replies:
        loss = _read_loss(reply)
        if math.isfinite(loss):
            losses[reply.node_id] = loss
    return replace(audit, losses=losses, examples={reply.node_id: reply.examples for reply in replies})


def read_evaluation(reply: Reply, weighted_by: str) -> dict[str, Any]:
    """Return a client's number of examples and its other metrics, in either of Flower's APIs."""
    metrics = {**reply.metrics, **reply.message.content.config_records.get(REPORTED, {})}
    others = {name: value for name, value in metrics.items() if name not in (weighted_by, EXAMPLES)}
    return {EXAMPLES: reply.examples, **others}
