"""New values for buffers, the arrays that are no weights: counters, and statistics such as BatchNorm's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

import byzflow
from byzflow_flower.arrays.sent_model import Arrays, SentModel


class HasArrays(Protocol):
    """A reply or a neighbour's model, with arrays."""

    @property
    def arrays(self) -> Arrays:
        """The arrays by name."""
        ...


def median_buffers(sent: SentModel, replies: Sequence[HasArrays], f: int = 0) -> dict[str, NDArray[Any]]:
    """Return the median of each buffer over the replies that hold it, element by element, in the dtype sent.

    If fewer than 2f + 1 replies hold it, the value that was sent fills their places, so f clients cannot choose it. For
    integers and booleans it is the lower of two middle values, so nothing is rounded and nothing overflows.
    """
    new = dict(sent.kept_buffers)
    for name, before in new.items():
        values = [each.arrays[name] for each in replies if name in each.arrays]
        values += [before] * (2 * f + 1 - len(values)) if values else []
        if values and before.dtype.kind == "f":
            new[name] = byzflow.aggregate("median", values)
        elif values:
            new[name] = np.sort(np.stack(values), axis=0)[(len(values) - 1) // 2]
    return new


def mean_buffers(sent: SentModel, replies: Sequence[HasArrays], weights: Sequence[float]) -> dict[str, NDArray[Any]]:
    """Return the weighted mean of each floating-point buffer, as Flower does, and the median of all others."""
    new = median_buffers(sent, replies)
    for name, median in new.items():
        senders = [place for place, reply in enumerate(replies) if name in reply.arrays]
        if senders and median.dtype.kind == "f":
            shares = np.array([weights[place] for place in senders]) / max(weights[place] for place in senders)
            terms = (share * replies[i].arrays[name] for share, i in zip(shares / shares.sum(), senders, strict=True))
            new[name] = np.asarray(sum(terms), median.dtype)
    return new
