"""A link between a process and its child: messages go over a socket pair, arrays through shared memory."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from byzflow.errors import LinkClosed
from byzflow.transport.arena import Arena, Mirror, compute_aligned_offsets
from byzflow.transport.link import Frame, Link
from byzflow.transport.objects import pickle_frame, unpickle_frame
from byzflow.transport.stream_link import StreamLink

MAX_MESSAGE_BYTES = 1 << 15  # a longer message goes through shared memory
SMALL, SHARED, LONG, DONE, FORGET = range(5)
HEADER = struct.Struct("=BqI")  # kind, slot, number of buffers
SIZE = struct.Struct("=Q")


async def open_process_link(control: socket.socket, peer: str) -> Link:
    """Return the fastest link that a socket between two processes allows."""
    if control.type == socket.SOCK_SEQPACKET:
        return ProcessLink(control, peer)
    return await StreamLink.from_socket(control, peer)


class ProcessLink(Link):
    """One end of the link. Large buffers are copied once, into shared memory, where the receiver uses them."""

    trusted = True

    def __init__(self, control: socket.socket, peer: str) -> None:
        """`control` is a SOCK_SEQPACKET socket, whose messages are whole frames. Needs a running event loop."""
        super().__init__()
        self.peer = peer
        self._socket = control
        self._socket.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._arena, self._mirror = Arena(), Mirror(self._report_slot_unused)
        self._sending = asyncio.Lock()
        self._notices: deque[bytes] = deque()  # messages about slots to release
        self._waiting: set[asyncio.Future[None]] = set()
        self._closed = False

    async def send(self, frame: Frame) -> None:
        """Send a frame. Raises TypeError for a value that cannot be pickled."""
        head, buffers = pickle_frame(frame)
        async with self._sending:
            await self._flush_notices()
            if not buffers and len(head) <= MAX_MESSAGE_BYTES:
                await self._write_message(HEADER.pack(SMALL, 0, 0) + head)
                return
            kind, count = SHARED, len(buffers)
            description = b"".join(SIZE.pack(buffer.nbytes) for buffer in buffers) + head
            if len(description) > MAX_MESSAGE_BYTES:  # it goes first into the slot, and the message has its size
                buffers = [memoryview(description), *buffers]
                kind, description = LONG, SIZE.pack(len(description))
            slot, _ = self._arena.copy_to_slot(buffers)
            message = HEADER.pack(kind, slot.number, count) + description
            try:
                await self._write_message(message, () if slot.fd is None else (slot.fd,))
            except BaseException:  # cancelled: the receiver does not know of the slot
                self._free_slot(slot.number)
                raise
            slot.close()
            self.bytes_out += sum(buffer.nbytes for buffer in buffers)
        self._try_flush_notices()

    async def recv(self) -> Frame:
        """Return the next frame. Its large arrays are in shared memory, which is reused once they are gone."""
        while True:
            message, fds = await self._read_message()
            kind, slot, count = HEADER.unpack_from(message)
            if kind == DONE:
                self._free_slot(slot)
                self._try_flush_notices()
                continue
            if kind == FORGET:
                self._mirror.forget_slot(slot)
                continue
            for fd in fds:
                self._mirror.map_slot(slot, fd)
            self.frames_in += 1
            return self._read_frame(kind, slot, count, message[HEADER.size :])

    def _read_frame(self, kind: int, slot: int, count: int, description: bytes) -> Frame:
        """`description` has the sizes of `count` buffers, and then the pickle."""
        if kind == SMALL:
            return unpickle_frame(description, ())
        sizes: list[int] = []
        if kind == LONG:
            sizes += SIZE.unpack(description)
            description = self._mirror.copy_start(slot, sizes[0])
        sizes += struct.unpack_from(f"={count}Q", description)
        spans = list(zip(compute_aligned_offsets(sizes)[0], sizes, strict=True))
        self.bytes_in += sum(sizes)
        views = self._mirror.get_views(slot, spans[len(spans) - count :])
        return unpickle_frame(memoryview(description)[SIZE.size * count :], views)

    async def close(self) -> None:
        """Close the socket. Memory that the other end still uses stays until it drops it."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._socket)
        self._loop.remove_writer(self._socket)
        for future in self._waiting:
            _wake_waiter(future)
        with suppress(OSError):  # the other end may have closed it first
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._arena.close()
        self._mirror.close()

    def _free_slot(self, slot: int) -> None:
        if not self._closed and self._arena.free_slot(slot):
            self._notices.append(HEADER.pack(FORGET, slot, 0))

    def _report_slot_unused(self, slot: int) -> None:
        """Tell the sender that a slot is free. Runs on the thread that collects the slot's last view."""
        self._notices.append(HEADER.pack(DONE, slot, 0))
        if not self._closed and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._try_flush_notices)

    def _try_flush_notices(self) -> None:
        """Send the waiting notices, unless a send is in progress: the next send takes them along."""
        while self._notices and not self._closed and not self._sending.locked():
            try:
                self._socket.send(self._notices[0])
                self._notices.popleft()
            except OSError:  # the socket is full, or the other end is gone
                return

    async def _flush_notices(self) -> None:
        while self._notices:
            await self._write_message(self._notices[0])
            self._notices.popleft()  # only now: the write may be cancelled

    async def _write_message(self, message: bytes, fds: tuple[int, ...] = ()) -> None:
        await self._yield_to_event_loop()
        while not self._closed:
            try:
                if fds:
                    socket.send_fds(self._socket, [message], fds)
                else:
                    self._socket.send(message)
                return
            except BlockingIOError:
                await self._wait_for_socket(self._loop.add_writer, self._loop.remove_writer)
            except OSError as error:
                raise LinkClosed(f"{self.peer} is gone: {error.strerror}") from None
        raise LinkClosed("this link was closed")

    async def _read_message(self) -> tuple[bytes, list[int]]:
        await self._yield_to_event_loop()
        while not self._closed:
            try:
                message, fds, _, _ = socket.recv_fds(self._socket, 2 * MAX_MESSAGE_BYTES, 1)
            except BlockingIOError:
                await self._wait_for_socket(self._loop.add_reader, self._loop.remove_reader)
                continue
            except OSError as error:
                raise LinkClosed(f"{self.peer} is gone: {error.strerror}") from None
            if not message:
                for fd in fds:
                    os.close(fd)
                break
            return message, fds
        raise LinkClosed(f"{self.peer} is gone" if not self._closed else "this link was closed")

    async def _wait_for_socket(self, add_watcher: Callable[..., object], remove_watcher: Callable[..., object]) -> None:
        """Wait until the socket can be read or written, or until this end is closed."""
        future = self._loop.create_future()
        self._waiting.add(future)
        add_watcher(self._socket.fileno(), _wake_waiter, future)  # for a socket, asyncio would format an error
        try:
            await future
        finally:
            self._waiting.discard(future)
            if not self._closed:
                remove_watcher(self._socket.fileno())


def _wake_waiter(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
