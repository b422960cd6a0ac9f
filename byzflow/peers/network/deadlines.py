"""The senders that have missed a deadline, and for which a receiver therefore does not wait."""

from collections import Counter
from collections.abc import Iterable

from byzflow.peers.network.messages import NodeId

PAUSE_DEADLINES = 10  # so a hung sender makes a run at most 10 % longer


class MissedDeadlines:
    """A sender that misses a deadline is not waited for during a pause. It still counts whenever it is in time.

    Its late answer ends the first pause. Later ones last, or a sender that is always too slow would cost each deadline.
    """

    def __init__(self) -> None:
        self._misses = Counter[NodeId]()  # in a row
        self._paused_until: dict[NodeId, float] = {}

    def select_awaited(self, senders: Iterable[NodeId], now: float) -> list[NodeId]:
        return [sender for sender in senders if self._paused_until.get(sender, now) <= now]

    def add_misses(self, senders: Iterable[NodeId], now: float, deadline: float, f: int) -> None:
        """Record senders for which a whole deadline was spent. Each of f senders may cost its own."""
        for sender in senders:
            self._misses[sender] += 1
            self._paused_until[sender] = now + PAUSE_DEADLINES * max(1, f) * deadline

    def add_late_answer(self, sender: NodeId) -> None:
        if self._misses[sender] == 1:
            self._paused_until.pop(sender, None)

    def forget(self, senders: Iterable[NodeId]) -> None:
        for sender in self._misses.keys() & senders:
            del self._misses[sender]
            self._paused_until.pop(sender, None)
