"""Limits on the time that a round loses to metrics and digests, at the server and at a slow worker."""

from __future__ import annotations

import math
from collections.abc import Collection

from byzflow.peers.network.local import DELAY_MEMORY_DEADLINES
from byzflow.peers.network.messages import NodeId


class WaitBudget:
    """The seconds that the server may still wait for the last sites, under the rule that it keeps for updates.

    Each of the `slowest` last sites may cost one deadline in `DELAY_MEMORY_DEADLINES` * `slowest`.
    """

    def __init__(self, slowest: int, deadline: float) -> None:
        self._slowest, self._deadline = slowest, deadline
        self._delays: dict[NodeId, tuple[float, float]] = {}  # seconds, and when they are forgotten

    def compute_wait(self, pending: Collection[NodeId], now: float) -> float:
        """Return how long the server may wait for these sites. For more than the slowest, there is no limit."""
        if len(pending) > self._slowest:
            return math.inf
        self._delays = {node: delay for node, delay in self._delays.items() if delay[1] > now}
        return max((self._deadline - self._delays.get(node, (0.0,))[0] for node in pending), default=0.0)

    def add_wait(self, pending: Collection[NodeId], began: float, ended: float) -> None:
        """Count a wait for these sites, if they were the slowest."""
        if len(pending) <= self._slowest:
            first = 0.0, began + DELAY_MEMORY_DEADLINES * self._slowest * self._deadline
            for node in pending:
                seconds, expires_at = self._delays.get(node, first)
                self._delays[node] = seconds + ended - began, expires_at


def compute_test_pause(seconds: float) -> float:
    """Return how long a worker does not test, after a test of so many seconds has made it miss a round."""
    return (DELAY_MEMORY_DEADLINES - 1) * seconds
