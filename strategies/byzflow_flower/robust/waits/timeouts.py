"""The timeouts that each node has missed in a row, which make it hung."""

from collections import Counter
from collections.abc import Collection
from numbers import Integral
from typing import Any

from byzflow.errors import ArgumentError, SpecError

HUNG_TIMEOUTS = 2


def parse_hung_timeouts(count: Any) -> int | None:
    """Return the argument of `Robust`. Raises SpecError if it is out of range, and ArgumentError for a wrong type."""
    if count is None:
        return None
    if isinstance(count, bool) or not isinstance(count, Integral):
        raise ArgumentError(f"hung_timeouts must be an integer, or None to always wait, got {count!r:.80}")
    if int(count) < 1:
        raise SpecError(f"hung_timeouts must be at least 1, got {count}: pass None to always wait")
    return int(count)


class TimeoutCounts:
    """The counts of one kind of step, or of all steps.

    A step is an outage if several nodes miss it, and at least half of those asked. While an outage keeps reaching
    further nodes, it makes none of them hung.
    """

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.counts = Counter[int]()
        self._outage_counts = Counter[int]()  # void once one of these nodes answers
        self._is_outage_spreading = False

    def add_step(self, silent: Collection[int], asked: int) -> None:
        self.counts.update(silent)
        self._is_outage_spreading = False
        if len(silent) > 1 and 2 * len(silent) >= asked:
            self._outage_counts.update(silent)
            self._is_outage_spreading = any(self.counts[node] < self.limit for node in silent)

    def record_answer(self, node: int) -> None:
        if node in self._outage_counts:
            self.counts -= self._outage_counts
            self._outage_counts.clear()
        self.counts.pop(node, None)

    def is_hung(self, node: int) -> bool:
        count = self.counts[node]
        if self._is_outage_spreading:
            count -= self._outage_counts[node]
        return count >= self.limit
