"""A connection between two ends that passes frames, whole and in order."""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

from byzflow.errors import LinkClosed

REFUSED = "refused"  # the kind of a frame with the reason why the other end closes the connection
STEPS_PER_YIELD = 16  # messages or pieces before the event loop runs other tasks: a few milliseconds at most


@dataclass(frozen=True)
class Frame:
    """One message between two ends: its kind, the number of its request, and a value."""

    kind: str
    number: int
    body: Any = None


@dataclass(frozen=True)
class Unreadable:
    """The body of a complete frame whose value could not be unpickled in this process."""

    reason: str


class Link(ABC):
    """One end of a link. Several tasks may send; one task receives."""

    trusted: ClassVar[bool] = False
    """Whether the other end belongs to the same owner. Only then may values be any objects, functions included."""
    uses_pickle_frame: ClassVar[bool] = False
    """Whether it can send any error. If not, one that cannot be copied is sent as its type's name and its message."""
    peer: str = ""
    """The name of the other end, as the connection itself proves it."""

    def __init__(self) -> None:
        self.frames_in = self.bytes_in = self.bytes_out = 0
        self.refused = Counter[str]()
        """The number of rejected frames, by reason."""
        self._step_count = 0

    async def _yield_to_event_loop(self) -> None:
        """Let the event loop run other tasks now and then, which a socket that is always ready would prevent."""
        self._step_count += 1
        if self._step_count % STEPS_PER_YIELD == 0:
            await asyncio.sleep(0)

    @abstractmethod
    async def send(self, frame: Frame) -> None:
        """Send a frame. Waits while the other end is slow. Raises LinkClosed."""

    @abstractmethod
    async def recv(self) -> Frame:
        """Return the next frame. Raises LinkClosed once the other end is gone."""

    async def lease(self) -> tuple[Frame, Callable[[], None]]:
        """Return the next frame and a function that releases its arrays.

        The arrays count against the peer's budget until that call. `recv` releases them at once.
        """
        return await self.recv(), lambda: None

    @abstractmethod
    async def close(self) -> None:
        """Close the connection at both ends. A second call does nothing."""


class MemoryLink(Link):
    """A link between two tasks of one event loop, over queues."""

    trusted = True

    def __init__(self, inbox: asyncio.Queue[Frame | None], outbox: asyncio.Queue[Frame | None]) -> None:
        super().__init__()
        self._inbox, self._outbox, self._closed = inbox, outbox, False

    @classmethod
    def pair(cls, limit: int = 16) -> tuple[MemoryLink, MemoryLink]:
        one: asyncio.Queue[Frame | None] = asyncio.Queue(limit)
        other: asyncio.Queue[Frame | None] = asyncio.Queue(limit)
        return cls(one, other), cls(other, one)

    async def send(self, frame: Frame) -> None:
        if self._closed:
            raise LinkClosed("this link was closed")
        await self._outbox.put(frame)

    async def recv(self) -> Frame:
        frame = None if self._closed else await self._inbox.get()
        if frame is None:
            self._closed = True
            raise LinkClosed("the other end closed this link")
        self.frames_in += 1
        return frame

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            for queue in (self._outbox, self._inbox):
                while queue.full():
                    queue.get_nowait()
                queue.put_nowait(None)
