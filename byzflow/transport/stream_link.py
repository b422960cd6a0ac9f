"""A link between a process and its child where they share no memory: arrays are copied into the socket.

A frame is the number of its parts, their sizes, and the parts: the pickled value, and its large buffers.
"""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Iterator
from typing import Self, cast

from byzflow.errors import LinkClosed
from byzflow.transport.buffers import BufferPool
from byzflow.transport.link import Frame, Link
from byzflow.transport.objects import pickle_frame, unpickle_frame

COUNT, SIZE = struct.Struct("=I"), struct.Struct("=Q")
BUFFERS = BufferPool()
MAX_QUEUED_FRAMES = 8  # then this end stops reading


class StreamLink(Link, asyncio.BufferedProtocol):
    trusted = True
    uses_pickle_frame = True

    def __init__(self, peer: str) -> None:
        super().__init__()
        self.peer = peer
        self._transport: asyncio.Transport | None = None
        self._close_reason = ""
        self._sending = asyncio.Lock()
        self._writable, self._frame_arrived = asyncio.Event(), asyncio.Event()
        self._writable.set()
        self._frames: deque[list[memoryview]] = deque()
        self._buffers = self._iter_receive_buffers()
        self._buffer, self._filled = next(self._buffers), 0

    @classmethod
    async def from_socket(cls, control: socket.socket, peer: str) -> Self:
        _, link = await asyncio.get_running_loop().create_connection(lambda: cls(peer), sock=control)
        return link

    async def send(self, frame: Frame) -> None:
        """Send a frame. Raises TypeError for a value that cannot be pickled."""
        head, buffers = pickle_frame(frame)
        parts = [memoryview(head), *buffers]
        sizes = (SIZE.pack(part.nbytes) for part in parts)
        async with self._sending:
            await self._yield_to_event_loop()
            await self._writable.wait()  # a cancellation here has sent nothing
            if self._close_reason or self._transport is None:
                raise LinkClosed(self._close_reason)
            self._transport.write(b"".join((COUNT.pack(len(parts)), *sizes, *parts)))
        self.bytes_out += sum(part.nbytes for part in buffers)

    async def recv(self) -> Frame:
        """Return the next frame. This end stops reading while too many frames wait."""
        await self._yield_to_event_loop()
        while not self._frames:
            if self._close_reason:
                raise LinkClosed(self._close_reason)
            self._frame_arrived.clear()
            await self._frame_arrived.wait()
        head, *buffers = self._frames.popleft()
        if self._transport is not None and not self._close_reason:
            self._transport.resume_reading()
        self.frames_in += 1
        self.bytes_in += sum(part.nbytes for part in buffers)
        return unpickle_frame(head, buffers)

    async def close(self) -> None:
        self._abort_link("this link was closed")

    # ------------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are no subclasses

    def get_buffer(self, hint: int) -> memoryview:
        return self._buffer[self._filled :]

    def buffer_updated(self, count: int) -> None:
        self._filled += count
        if self._filled == len(self._buffer):
            self._buffer, self._filled = next(self._buffers), 0

    def connection_lost(self, error: Exception | None) -> None:
        self._abort_link(f"{self.peer} is gone")

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def _iter_receive_buffers(self) -> Iterator[memoryview]:
        """Yield the memory of each piece that arrives, and put whole frames into the queue."""
        while True:
            count = bytearray(COUNT.size)
            yield memoryview(count)
            sizes = bytearray(SIZE.size * COUNT.unpack(count)[0])
            yield memoryview(sizes)
            parts = [BUFFERS.take(size).data for (size,) in SIZE.iter_unpack(sizes)]
            yield from filter(len, parts)
            self._frames.append(parts)
            self._frame_arrived.set()
            if self._transport is not None and len(self._frames) >= MAX_QUEUED_FRAMES:
                self._transport.pause_reading()

    def _abort_link(self, reason: str) -> None:
        self._close_reason = self._close_reason or reason
        self._frame_arrived.set()
        self._writable.set()
        if self._transport is not None:
            self._transport.abort()
