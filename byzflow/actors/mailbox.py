"""A mailbox in which each message is taken exactly once."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.actors.deprecated import DeprecatedMessage
from byzflow.common.deprecation import accept_old_arguments
from byzflow.errors import MailboxFull, MessageTimeout, Stopped


@accept_old_arguments(message_type="type", payload="value")
@dataclass(frozen=True)
class Message(DeprecatedMessage):
    """A value on its way between two workers or nodes.

    The connection proves the `sender`, which is never read from the message. It is empty if unknown. Nodes of a
    federation also set the `round`, which is None outside of rounds, and the `version` of the sender's graph.
    """

    type: str
    value: Any
    sender: str | int = ""
    round: int | None = None
    version: int = 0


Fits = Callable[[Message], bool]
STOPPED = "the run was stopped"
EACH = 64  # bytes that any value takes at least


def nbytes(value: Any) -> int:
    """Return the approximate size of plain data, arrays and tensors in bytes. Other objects count as 64 bytes."""
    total, rest, seen = 0, [value], set[int]()
    while rest:
        each = rest.pop()
        total += EACH
        if isinstance(each, Tensor | np.ndarray):
            total += each.nbytes
        elif isinstance(each, str | bytes):
            total += len(each)
        elif isinstance(each, Mapping | list | tuple) and id(each) not in seen:
            seen.add(id(each))
            rest += [*each.keys(), *each.values()] if isinstance(each, Mapping) else each
    return total


class Mailbox:
    """Messages in the order of their arrival. Each is taken once. The mailbox belongs to one event loop.

    A message is rejected if `limit` messages wait, or `room` bytes if given. With `each`, both bounds hold for each
    sender. Then one sender cannot block the messages of others, provided that senders are proven.
    """

    def __init__(self, limit: int = 1024, room: int | None = None, each: bool = False) -> None:
        self.limit, self.room, self._each = limit, room, each
        self._kept: deque[tuple[Message, int]] = deque()
        self._count: Counter[Any] = Counter()  # by sender, or all under None
        self._bytes: Counter[Any] = Counter()
        self._waiting: list[tuple[Fits, asyncio.Future[Message]]] = []
        self._taken = asyncio.Event()
        self._stopped = False

    def __len__(self) -> int:
        """Return the number of messages that wait to be taken."""
        return len(self._kept)

    def put(self, message: Message) -> None:
        """Give the message to the call that has waited longest for it, or keep it. Raises MailboxFull."""
        if self._given(message):
            return
        if fault := self.fault(message.sender):
            raise MailboxFull(f"{fault}: {message.type!r} is refused; take messages, or raise the limit")
        self._keep(message, self._kept.append)

    @accept_old_arguments(message_type="type")
    async def take(
        self, type: str | None = None, timeout: float | None = None, fits: Fits = lambda message: True
    ) -> Message:
        """Wait for a message that fits, and return the oldest one. With `type` it must be of this type.

        Raises MessageTimeout after `timeout` seconds, and Stopped.
        """
        self._check()

        def wanted(message: Message) -> bool:
            return type in (None, message.type) and fits(message)

        for place, (message, size) in enumerate(self._kept):
            if wanted(message):
                del self._kept[place]  # by index, because values may not be comparable
                whose = message.sender if self._each else None
                self._count[whose] -= 1
                self._bytes[whose] -= size
                if not self._count[whose]:
                    del self._count[whose], self._bytes[whose]
                self._taken.set()
                return message
        future: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        waiting = wanted, future
        self._waiting.append(waiting)
        try:
            async with asyncio.timeout(timeout):
                return await future
        except BaseException as error:
            if future.done() and not future.cancelled() and future.exception() is None:
                self.put_back(future.result(), math.inf)  # the message came just before the timeout or the cancellation
            if isinstance(error, TimeoutError):
                raise MessageTimeout(f"no message {type or 'at all'!r} came within {timeout:g} s") from None
            raise
        finally:
            self._waiting.remove(waiting)

    def put_back(self, message: Message, times: float = 2) -> None:
        """Return a message to the mailbox for a call that was cancelled, so that the next call gets it.

        The mailbox may exceed its bounds, because other messages took the room. Raises MailboxFull at `times` the
        bounds.
        """
        if self._given(message):
            return
        if fault := self.fault(message.sender, times):
            raise MailboxFull(f"{fault}: {message.type!r} cannot be put back")
        self._keep(message, self._kept.appendleft)

    def fault(self, sender: Any, times: float = 1) -> str | None:
        """Return why a message of this sender would be rejected now, or None. `times` multiplies the bounds."""
        whose = sender if self._each else None
        by = "" if whose is None else f" of {whose}"
        if self._count[whose] >= times * self.limit:
            return f"{self._count[whose]} messages{by} wait and the limit is {self.limit}"
        if self.room is not None and self._bytes[whose] >= times * self.room:
            return f"messages{by} of {self._bytes[whose]} bytes wait and the limit is {self.room}"
        return None

    async def until_room(self, sender: Any, timeout: float | None = None) -> None:
        """Wait until a message of this sender fits. Raises MailboxFull after `timeout` seconds, and Stopped."""
        try:
            async with asyncio.timeout(timeout):
                while self.fault(sender):
                    self._check()
                    self._taken.clear()
                    await self._taken.wait()
        except TimeoutError:
            raise MailboxFull(f"{self.fault(sender)}; none was taken within {timeout:g} s") from None
        self._check()

    def stop(self) -> None:
        """End all waiting and later calls by Stopped."""
        self._stopped = True
        self._taken.set()
        for _, future in self._waiting:
            if not future.done():
                future.set_exception(Stopped(STOPPED))

    def _check(self) -> None:
        if self._stopped:
            raise Stopped(STOPPED)

    def _given(self, message: Message) -> bool:
        """Give the message to a call that waits for it. Return False if no call waits."""
        for wanted, future in self._waiting:
            if not future.done() and wanted(message):
                future.set_result(message)
                return True
        return False

    def _keep(self, message: Message, into: Callable[[tuple[Message, int]], None]) -> None:
        whose, size = message.sender if self._each else None, 0 if self.room is None else nbytes(message.value)
        into((message, size))
        self._count[whose] += 1
        self._bytes[whose] += size
