"""Agreement of ranks on numbers, although up to f ranks may send anything and others nothing."""

import math
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from functools import cache, partial

import torch
import torch.distributed as dist

from byzflow.aggregation.participation import count_neutral_votes, resolve_aggregator
from byzflow_lightning.reducer.messages import exchange_messages

Numbers = dict[str, float]
_make_trimmed_mean = cache(partial(resolve_aggregator, "trimmed_mean"))


class Topic(IntEnum):
    """The subject of a rank's message. A lower topic is settled first, while ranks with a higher one wait."""

    METRIC = 0  # the state of a metric of torchmetrics, which this rank computes
    EVALUATION_STEP = 1  # values of a validation or test step; ranks may make different numbers of them
    ALL = 2  # anything at a point that every rank reaches


class Agreement:
    """Exchange of numbers between ranks that need not all ask for it at the same time.

    A rank whose step has failed skips the collective operations within that step. It joins them at its next exchange,
    so that no rank waits for ever. `serve_metric(name)` is called on all ranks when any rank asks for a metric.
    """

    def __init__(
        self, f: int, group: dist.ProcessGroup, device: torch.device, serve_metric: Callable[[str], None]
    ) -> None:
        self.f, self.group, self.device, self._serve_metric = f, group, device, serve_metric

    def exchange(self, numbers: Mapping[str, float], topic: Topic = Topic.ALL, metric: str = "") -> list[Numbers]:
        """Return the numbers of each rank, {} for a rank that has none on this topic or sends a malformed message."""
        while True:
            schema = tuple[Topic, str, Numbers]
            messages = exchange_messages((topic, metric, numbers), schema, self.f, self.group, self.device)
            messages = [message or (Topic.ALL, "", {}) for message in messages]
            first = min(message[:2] for message in messages)
            if first[0] == Topic.METRIC:
                self._serve_metric(first[1])
            if first >= (topic, metric):
                return [message[2] if message[:2] == first else {} for message in messages]

    def gather_counts(self, number: int) -> list[int]:
        """Return a count of each rank, 0 for a rank that sends no count. Every rank must call this."""
        values = [numbers.get("", 0.0) for numbers in self.exchange({"": float(number)})]
        return [int(value) if math.isfinite(value) else 0 for value in values]


def combine_robustly(
    values: Sequence[float], n: int, f: int, reduction: str = "mean", last: float | None = None
) -> float:
    """Return one number for the values of n ranks, within the range of the honest values and the last agreed one.

    The f largest and the f smallest values are ignored, and so are NaN and Inf. If n - f values or more are NaN or Inf,
    the model has diverged, and the result is NaN, or their common infinity.
    """
    finite = [value for value in values if math.isfinite(value)]
    if len(values) - len(finite) >= max(1, n - f):
        infinite = max((math.inf, -math.inf), key=values.count)
        return infinite if values.count(infinite) > max(f, sum(map(math.isnan, values))) else math.nan
    if last is not None:
        finite += count_neutral_votes(_make_trimmed_mean(f), f, len(finite), n - len(finite)) * [last]
    if not finite:
        return math.nan
    finite.sort()
    k = min(f, (len(finite) - 1) // 2)
    if reduction in ("max", "min"):
        return finite[-1 - k] if reduction == "max" else finite[k]
    trimmed = finite[k : len(finite) - k]
    return math.fsum(trimmed) / len(trimmed) * (n if reduction == "sum" else 1)
