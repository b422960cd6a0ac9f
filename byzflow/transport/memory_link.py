"""A link between a process and its child: messages go over a socket pair, arrays through shared memory."""

import asyncio
import os
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from byzflow.errors import LinkClosed
from byzflow.transport.arena import Arena, Mirror
from byzflow.transport.buffers import compute_aligned_offsets
from byzflow.transport.link import Frame, Link
from byzflow.transport.objects import pickle_frame, unpickle_frame
from byzflow.transport.stream_link import MAX_QUEUED_FRAMES, StreamLink

MAX_MESSAGE_BYTES = 1 << 15  # a longer message goes through shared memory
SMALL, SHARED, LONG, DONE, FORGET = range(5)
HEADER = struct.Struct("=BqQ")  # kind, slot, number of buffers
SIZE = struct.Struct("=Q")
FD = struct.Struct("i")
SMALL_HEADER = HEADER.pack(SMALL, 0, 0)


async def open_process_link(control: socket.socket, peer: str) -> Link:
    """Return the fastest link that a socket between two processes allows."""
    if control.type == socket.SOCK_SEQPACKET:
        return ProcessLink(control, peer)
    return await StreamLink.from_socket(control, peer)


class ProcessLink(Link):
    """One end of the link. Large buffers are copied once, into shared memory, where the receiver uses them."""

    trusted = True
    uses_pickle_frame = True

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
        self._messages: deque[tuple[bytes, int | None]] = deque()  # each with the descriptor of a new slot
        self._is_reading = False
        self._gone_reason = ""
        self._readable: asyncio.Future[None] | None = None
        self._writable: asyncio.Future[None] | None = None
        self._closed = False
        self.bypass: Callable[[Frame, bytes], bool] = lambda frame, head: False
        """Gets each small frame with its pickle, and returns True if it has sent it another way."""

    async def send(self, frame: Frame) -> None:
        """Send a frame. Raises TypeError for a value that cannot be pickled."""
        head, buffers = pickle_frame(frame)
        if not _is_small(head, buffers) or not self.bypass(frame, head):
            await self._send_pickled(head, buffers)

    def send_from_thread(self, frame: Frame) -> None:
        """Send a frame, if possible without waking the event loop. It may pass frames that wait there."""
        head, buffers = pickle_frame(frame)
        if _is_small(head, buffers):
            with suppress(OSError):  # the socket is full, or the other end is gone
                self._socket.send(SMALL_HEADER + head)
                return
        asyncio.run_coroutine_threadsafe(self._send_pickled(head, buffers), self._loop).result()

    async def _send_pickled(self, head: bytes, buffers: list[memoryview]) -> None:
        async with self._sending:
            await self._flush_notices()
            if _is_small(head, buffers):
                await self._write_message(SMALL_HEADER + head)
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
            await self._yield_to_event_loop()
            while not self._messages:
                await self._wait_for_message()
            message, fd = self._messages.popleft()
            kind, slot, count = HEADER.unpack_from(message)
            if kind == DONE:
                self._free_slot(slot)
                self._try_flush_notices()
            elif kind == FORGET:
                self._mirror.forget_slot(slot)
            else:
                self.frames_in += 1
                if fd is not None:
                    self._mirror.map_slot(slot, fd)
                return self._read_frame(kind, slot, count, message[HEADER.size :])

    def read_bypassed(self, head: bytes) -> Frame:
        return unpickle_frame(head, ())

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
        _wake_waiter(self._readable)
        _wake_waiter(self._writable)
        while self._messages:
            if (fd := self._messages.pop()[1]) is not None:
                os.close(fd)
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
                await self._wait_until_writable()
            except OSError as error:
                raise LinkClosed(f"{self.peer} is gone: {error.strerror}") from None
        raise LinkClosed("this link was closed")

    async def _wait_for_message(self) -> None:
        if self._closed or self._gone_reason:
            raise LinkClosed("this link was closed" if self._closed else self._gone_reason)
        if not self._is_reading:  # it stays so between messages, because each change costs as much as a small call
            self._loop.add_reader(self._socket.fileno(), self._read_message)
            self._is_reading = True
        self._readable = self._loop.create_future()
        await self._readable

    def _read_message(self) -> None:
        try:
            message, fds, _, _ = self._socket.recvmsg(2 * MAX_MESSAGE_BYTES, socket.CMSG_LEN(FD.size))
        except BlockingIOError:
            return
        except OSError as error:
            self._gone_reason = f"{self.peer} is gone: {error.strerror}"
        else:
            if message:
                self._messages.append((message, FD.unpack(fds[0][2])[0] if fds else None))
            else:
                self._gone_reason = f"{self.peer} is gone"
        if self._gone_reason or len(self._messages) >= MAX_QUEUED_FRAMES:
            self._loop.remove_reader(self._socket.fileno())
            self._is_reading = False
        _wake_waiter(self._readable)

    async def _wait_until_writable(self) -> None:
        """Wait until the socket can be written, or until this end is closed."""
        self._writable = self._loop.create_future()
        self._loop.add_writer(self._socket.fileno(), _wake_waiter, self._writable)
        try:
            await self._writable
        finally:
            if not self._closed:
                self._loop.remove_writer(self._socket.fileno())


def _is_small(head: bytes, buffers: list[memoryview]) -> bool:
    return not buffers and len(head) <= MAX_MESSAGE_BYTES


def _wake_waiter(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
