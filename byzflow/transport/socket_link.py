"""A link over a socket, encrypted or plain. Arrays go between the socket and their own memory without a copy."""

import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

import numpy as np

from byzflow.errors import LinkClosed, WireError
from byzflow.transport.buffers import BufferPool
from byzflow.transport.keys import compute_fingerprint, describe_invalid_dates
from byzflow.transport.link import Frame, Link
from byzflow.transport.quota import Budget
from byzflow.transport.wire import (
    PREFIX,
    Header,
    Limits,
    decode_frame,
    encode_frame,
    pad_arrays,
    read_header,
    read_lengths,
)

CHUNK_BYTES = 120 << 10  # given to the socket at a time: the fastest of 64 KiB to 1 MiB
MAX_QUEUED_FRAMES = 8  # received frames that may wait; then this end stops reading
HEARTBEAT_INTERVAL_S = 5.0
SILENCE_TIMEOUT_S = 15.0
MIN_BYTES_PER_S = 1 << 16  # a peer must reach this rate within a frame
MIN_MEASURED_S = 1e-3
LAST_HEARTBEAT = 1  # the number of a heartbeat that asks the other end to close the link
BUFFERS = BufferPool()


def shut_down_socket(endpoint: Any) -> None:
    """End a socket also in forked processes, such as a DataLoader's workers, which would keep it open."""
    if endpoint is not None:
        with suppress(OSError), socket.fromfd(endpoint.fileno(), endpoint.family, endpoint.type) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)  # uvloop's own object refuses this call


class SocketLink(Link, asyncio.BufferedProtocol):
    """One end of a link to a peer that is not trusted. All its bytes are checked; the first fault ends the link."""

    said: str = ""
    """The name that the peer claims. Use `peer` where links are encrypted: it is proven."""
    purpose: str = ""
    """The purpose of an incoming link, such as "actors"."""
    skew: float = 0.0
    """Seconds by which the peer's clock is ahead of this one, as the peer claims."""
    where: tuple[Any, ...] = ("", 0)
    """The peer's IP address and port."""
    certificate_error: str = ""
    """Why the peer's certificate is not valid now: it has expired, or its time has not come."""
    slow: bool = False
    """Whether the link ended because the peer was silent, too slow, or gone within a frame."""
    _frame_timeout_s: float = 0.0
    """The time that any frame may take while its bytes keep arriving. Set it once the peer is known."""

    def __init__(
        self,
        limits: Limits,
        names: dict[str, str] | None,
        on_connect: Callable[[SocketLink], Budget],
        on_close: Callable[[SocketLink], None],
    ) -> None:
        """`names` gives the name for each trusted fingerprint. None is for links without encryption.

        `on_connect` is called once the peer is identified, and returns its budget. `on_close` is called at the end.
        """
        super().__init__()
        self.limits, self._names, self._on_connect, self._on_close = limits, names, on_connect, on_close
        self._budget: Budget | None = None
        self._held_bytes = 0  # bytes of the budget in use by this link
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._sending = asyncio.Lock()
        self._writable = asyncio.Event()
        self._frames: deque[tuple[Frame, int]] = deque()  # each with the bytes of its arrays
        self._frame_arrived = asyncio.Event()
        self._close_reason, self._closed = "", asyncio.Event()
        self._sent = self._taken = 0  # sequence numbers
        self._prefix = bytearray(PREFIX.size)
        self._header: Header | None = None
        self._body: np.ndarray[Any, Any] | None = None
        self._buffer, self._filled = memoryview(self._prefix), 0
        self._stage, self._body_length = "prefix", 0
        self._awaits_budget = self._paused = False
        self._last_byte_at = self._frame_started_at = self._heartbeat_due = self._loop.time()
        self._watch: asyncio.TimerHandle | None = None

    @property
    def open(self) -> bool:
        return not self._close_reason

    @property
    def address(self) -> str:
        return str(self.where[0])

    def refuse(self, message: str) -> None:
        self._abort_link(message)

    # ------------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the peer by its certificate."""
        self._transport = transport = cast(asyncio.Transport, transport)  # uvloop's are no subclasses
        self.where = transport.get_extra_info("peername") or self.where
        transport.set_write_buffer_limits(high=2 * CHUNK_BYTES)
        self._writable.set()
        session: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        if self._names is None:
            self.peer = f"{self.where}"
        else:
            certificate = None if session is None else session.getpeercert(binary_form=True)
            name = None if certificate is None else self._names.get(compute_fingerprint(certificate))
            if session is None or name is None:
                self._abort_link("a peer whose certificate is not trusted")
                return
            self.peer, self.certificate_error = name, describe_invalid_dates(session)
        self._budget = self._on_connect(self)
        self._heartbeat_due = self._loop.time()
        self._send_heartbeat()

    def get_buffer(self, hint: int) -> memoryview:
        """Return the memory for the next bytes: the prefix, the header, or the arrays themselves."""
        return self._buffer[self._filled :] if self._filled < len(self._buffer) else memoryview(bytearray(1))

    def buffer_updated(self, count: int) -> None:
        self._last_byte_at = self._loop.time()
        self.bytes_in += count
        if self._stage == "prefix" and not self._filled:
            self._frame_started_at = self._last_byte_at
        self._filled += count
        try:
            while not self._close_reason and not self._awaits_budget and self._filled == len(self._buffer):
                self._advance_stage()
        except WireError as fault:
            self._close_for_fault(str(fault), f"{self.peer or 'the peer'} sent an invalid frame: {fault}")
        except MemoryError:
            self._close_for_fault("no memory", f"no memory for the {self._body_length} bytes that {self.peer} sends")

    def eof_received(self) -> None:
        self._handle_disconnect(f"{self.peer} closed the connection")

    def connection_lost(self, error: Exception | None) -> None:
        self._handle_disconnect(f"{self.peer or 'the peer'} is gone" + (f": {error}" if error else ""))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # ------------------------------------------------------------------ the link

    async def send(self, frame: Frame) -> None:
        """Send a frame. Raises WireError for a value that cannot be sent. Cancelling it midway ends the link."""
        async with self._sending:
            await self._wait_until_writable()  # a cancellation here has sent nothing
            head, bodies, offsets = encode_frame(frame, self._sent, self.limits)
            self._sent += 1
            end = PREFIX.unpack(head[: PREFIX.size])[2]
            complete = False
            try:
                self._write_chunk(memoryview(head))
                for piece in pad_arrays(bodies, offsets, end):
                    for offset in range(0, piece.nbytes, CHUNK_BYTES):
                        await self._wait_until_writable()
                        self._write_chunk(piece[offset : offset + CHUNK_BYTES])
                complete = True
            finally:
                if not complete:
                    self._abort_link("a frame was cut off")

    async def recv(self) -> Frame:
        """Return the next frame. This end stops reading while too many frames wait."""
        frame, release = await self.lease()
        release()
        return frame

    async def lease(self) -> tuple[Frame, Callable[[], None]]:
        """Return the next frame and a function that releases its arrays, as `Link.lease` does."""
        while not self._frames:
            if self._close_reason:
                raise LinkClosed(self._close_reason)
            self._frame_arrived.clear()
            await self._frame_arrived.wait()
        frame, size = self._frames.popleft()
        if self._close_reason or self._budget is None:  # the link returned its whole room when it ended
            return frame, lambda: None
        self._held_bytes -= size
        self._resume_reading()
        return frame, partial(self._budget.release, size)

    async def close(self) -> None:
        self._abort_link("this link was closed")
        await asyncio.sleep(0)

    async def _close_after_delivery(self) -> None:
        """Wait until the peer has received all frames, and has closed the link. The caller must limit the time.

        `close` alone drops the bytes that still wait in the buffers of this process and of the system.
        """
        with suppress(LinkClosed):
            await self.send(Frame("", LAST_HEARTBEAT))
        await self._closed.wait()

    async def _wait_until_writable(self) -> None:
        await self._yield_to_event_loop()
        await self._writable.wait()
        if self._transport is not None and self._transport.is_closing():
            await self._closed.wait()  # after a failed write, asyncio gives the reason in its next turn

    def _write_chunk(self, piece: memoryview) -> None:
        if self._close_reason or self._transport is None:
            raise LinkClosed(self._close_reason or "this link is not open")
        self._transport.write(piece)
        self.bytes_out += piece.nbytes

    def _advance_stage(self) -> None:
        if self._stage == "prefix":
            size, self._body_length = read_lengths(self._prefix, self.limits)
            self._begin_stage("header", memoryview(bytearray(size)))
        elif self._stage == "header":
            self._header = read_header(bytes(self._buffer), self._body_length, self.limits)
            if self._header.sequence != self._taken:
                raise WireError(f"got frame {self._header.sequence}, expected {self._taken}: replayed or lost")
            self._taken += 1
            assert self._budget is not None
            if self._budget.acquire(self._body_length, self._on_budget_granted):
                self._begin_body()
            else:
                self._awaits_budget = True
                self._pause_reading()
        else:
            header, body = self._header, self._body
            assert header is not None
            assert body is not None
            self._header = self._body = None
            self._begin_stage("prefix", memoryview(self._prefix))
            if header.kind:  # an empty kind is a heartbeat
                self._enqueue_frame(decode_frame(header, body), body.nbytes)
            else:
                self._release_budget(body.nbytes)
                if header.number == LAST_HEARTBEAT:
                    assert self._transport is not None
                    shut_down_socket(self._transport.get_extra_info("socket"))
                    self.eof_received()

    def _begin_body(self) -> None:
        self._held_bytes += self._body_length
        self._body = BUFFERS.take(self._body_length)
        self._begin_stage("body", self._body.data)

    def _on_budget_granted(self) -> None:
        """Receive the body that waited for room in the budget."""
        self._awaits_budget = False
        self._begin_body()
        self._resume_reading()

    def _release_budget(self, size: int) -> None:
        self._held_bytes -= size
        if self._budget is not None:
            self._budget.release(size)

    def _pause_reading(self) -> None:
        if self._transport is not None:
            self._paused = True
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        """Resume reading if there is room. Time without reading does not count against the peer."""
        has_room = not self._awaits_budget and len(self._frames) < MAX_QUEUED_FRAMES
        if self._paused and has_room and self._transport is not None:
            self._paused = False
            self._last_byte_at = self._frame_started_at = self._loop.time()
            self._transport.resume_reading()

    def _begin_stage(self, stage: str, buffer: memoryview) -> None:
        self._stage, self._buffer, self._filled = stage, buffer, 0

    def _enqueue_frame(self, frame: Frame, size: int) -> None:
        self.frames_in += 1
        self._frames.append((frame, size))
        self._frame_arrived.set()
        if len(self._frames) >= MAX_QUEUED_FRAMES:
            self._pause_reading()

    def _send_heartbeat(self) -> None:
        """Send a heartbeat, and check that the peer still sends."""
        if self._close_reason:
            return
        now = self._loop.time()
        loop_delay = max(0.0, now - self._heartbeat_due)  # a busy event loop could not hear the peer either
        self._last_byte_at = min(now, self._last_byte_at + loop_delay)
        self._frame_started_at = min(now, self._frame_started_at + loop_delay)
        reading = not self._paused
        allowed_s = SILENCE_TIMEOUT_S + (self._body_length / MIN_BYTES_PER_S if self._stage == "body" else 0)
        allowed_s = max(allowed_s, self._frame_timeout_s)
        if reading and now - self._last_byte_at > SILENCE_TIMEOUT_S:
            self._close_as_too_slow("silent", f"{self.peer} has been silent for {SILENCE_TIMEOUT_S:g} s")
        elif reading and (self._stage != "prefix" or self._filled) and now - self._frame_started_at > allowed_s:
            self._close_as_too_slow("too slow", f"{self.peer} sends slower than {MIN_BYTES_PER_S} bytes a second")
        else:
            if not self._sending.locked() and self._writable.is_set() and self._transport is not None:
                head, _, _ = encode_frame(Frame("", 0), self._sent, self.limits)
                self._sent += 1
                self._transport.write(head)
            self._heartbeat_due = now + HEARTBEAT_INTERVAL_S
            self._watch = self._loop.call_at(self._heartbeat_due, self._send_heartbeat)

    def _close_as_too_slow(self, reason: str, message: str) -> None:
        self.slow = self.slow or not self._close_reason
        self._close_for_fault(reason, message)

    def _close_for_fault(self, reason: str, message: str) -> None:
        if not self._close_reason:
            self.refused[reason] += 1
        self._abort_link(message)

    def _handle_disconnect(self, message: str) -> None:
        if (self._stage != "prefix" or self._filled) and not self._paused:
            self._close_as_too_slow("the connection ended within a frame", message)
        else:
            self._abort_link(message)

    def _abort_link(self, message: str) -> None:
        if self._close_reason:
            return
        self._close_reason = message
        self._closed.set()
        self._frame_arrived.set()
        self._writable.set()
        if self._watch is not None:
            self._watch.cancel()
        if self._transport is not None:
            self._transport.abort()
        if self._budget is not None:
            self._budget.cancel_request(self._on_budget_granted)
            self._release_budget(self._held_bytes)
        self._on_close(self)


def describe_arrival(link: SocketLink) -> str:
    """Return the progress and the speed of the arrays that are arriving, or ""."""
    if link._stage != "body" or not link._body_length:
        return ""
    seconds = max(link._loop.time() - link._frame_started_at, MIN_MEASURED_S)
    progress = f"{link._filled / link._body_length:.0%} of {link._body_length / 1e6:.3g} MB"
    return f"{progress} at {8e-6 * link._filled / seconds:.3g} Mbit/s"


def allow_slow_frames(link: SocketLink, seconds: float) -> None:
    """Let each frame of a known peer take this long, however low its rate is."""
    link._frame_timeout_s = seconds
