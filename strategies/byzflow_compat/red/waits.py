"""The nodes that wait for a message, and the end of waits that a dead node has made endless."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from byzflow.actors.mailbox import Message, MessageFilter
from byzflow.peers.network.messages import NodeId


@dataclass(eq=False)
class _Wait:
    node: NodeId
    round: int | None
    is_endless: bool
    timeout: asyncio.Timeout


class Waits:
    """Once a node has died: if all running programs wait, the one in the earliest round gets no message, and goes on.

    A wait with a timeout ends early only once for each dead neighbour. All methods belong to one event loop.
    """

    def __init__(self) -> None:
        self.running: set[NodeId] = set()
        self.has_seen_death = False
        self.neighbours_of_lost: set[NodeId] = set()
        self._waits: list[_Wait] = []

    async def wait_for_message(
        self, node: NodeId, round: int | None, is_endless: bool, take: Callable[[MessageFilter], Awaitable[Message]]
    ) -> Message:
        """Return the message of this round that `take` returns. Raises TimeoutError if the wait is ended."""
        async with asyncio.timeout(None) as timeout:
            wait = _Wait(node, round, is_endless, timeout)

            def fits(queued: Message) -> bool:
                if round not in (None, queued.value.round):
                    return False
                self._forget(wait)  # now, and not when its task runs again
                return True

            self._waits.append(wait)
            asyncio.get_running_loop().call_soon(self.end_deadlock)
            try:
                return await take(fits)
            finally:
                self._forget(wait)

    def end_waits_of(self, node: NodeId) -> None:
        self.has_seen_death = True
        for wait in [wait for wait in self._waits if wait.node == node]:
            self._end(wait)

    def end_program(self, node: NodeId) -> None:
        self.running.discard(node)
        self.end_deadlock()

    def end_deadlock(self) -> None:
        if not self.has_seen_death or not self.running <= {wait.node for wait in self._waits}:
            return
        waits = [wait for wait in self._waits if wait.node in self.running]
        if not all(wait.is_endless for wait in waits):
            waits = [wait for wait in waits if wait.node in self.neighbours_of_lost]
        if waits:
            earliest = min(waits, key=lambda wait: (wait.round or 0, wait.node not in self.neighbours_of_lost))
            self.neighbours_of_lost.discard(earliest.node)
            self._end(earliest)

    def _end(self, wait: _Wait) -> None:
        self._forget(wait)
        wait.timeout.reschedule(0)

    def _forget(self, wait: _Wait) -> None:
        if wait in self._waits:
            self._waits.remove(wait)
