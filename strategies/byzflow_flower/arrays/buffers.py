"""New values for buffers, the arrays that are no weights: counters, and statistics such as BatchNorm's."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

import byzflow
from byzflow.common.arrays.numerics import select_lower_median
from byzflow_flower.arrays.sent_model import Arrays, SentModel

CLIPPED_MEAN = "clipped mean"
"""The rule of `byzflow.aggregation.round.running_statistics`, with the median for all other buffers."""


def add_changes(sent: SentModel, changes: Arrays) -> dict[str, NDArray[Any]]:
    """Return the changed buffers, in the dtype sent."""
    return {name: np.asarray(sent.arrays[name] + change, sent.arrays[name].dtype) for name, change in changes.items()}


def compute_median_buffers(sent: SentModel, replies: Sequence[Arrays], f: int = 0) -> dict[str, NDArray[Any]]:
    """Return the median of each buffer over the replies that hold it, element by element, in the dtype sent.

    If fewer than 2f + 1 replies hold it, the value that was sent fills their places, so f clients cannot choose it. For
    integers, booleans and buffers with Inf it is the lower of two middle values, so nothing is rounded or overflows.
    """
    buffers = dict(sent.buffer_values)
    for name, sent_values in buffers.items():
        values = [_read_buffer(sent, reply, name) for reply in replies if name in reply]
        values += [sent_values] * (2 * f + 1 - len(values)) if values else []
        if values and sent_values.dtype.kind == "f" and np.isfinite(sent_values).all():
            buffers[name] = byzflow.aggregate("median", values)
        elif values:
            buffers[name] = select_lower_median(np.stack(values))
    return buffers


def compute_mean_buffers(
    sent: SentModel, replies: Sequence[Arrays], weights: Sequence[float]
) -> dict[str, NDArray[Any]]:
    """Return the weighted mean of each floating-point buffer, as Flower does, and the median of all others."""
    buffers = compute_median_buffers(sent, replies)
    for name, median in buffers.items():
        senders = [index for index, reply in enumerate(replies) if name in reply]
        if senders and median.dtype.kind == "f":
            shares = np.array([weights[index] for index in senders]) / max(weights[index] for index in senders)
            values = [_read_buffer(sent, replies[index], name) for index in senders]
            terms = (share * array for share, array in zip(shares / shares.sum(), values, strict=True))
            buffers[name] = np.asarray(sum(terms), median.dtype)
    return buffers


def _read_buffer(sent: SentModel, reply: Arrays, name: str) -> NDArray[Any]:
    """A valid reply has NaN or Inf only where the model has Inf. They mean no change."""
    values = reply[name]
    is_finite = np.isfinite(values)
    return values if is_finite.all() else np.where(is_finite, values, sent.arrays[name])
