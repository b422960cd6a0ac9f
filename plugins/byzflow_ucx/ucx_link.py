"""Link over UCX. Frames of `wire` are tagged messages, and bodies go straight into and out of the arrays' memory.

    head     prefix and the beginning of the header, filled up with zeros             512 bytes
    rest     the rest of a longer header
    body     one message for each array that is not empty

UCX neither encrypts nor authenticates, and malformed packets can end the process that reads them. This file checks only
the content of a peer's frames, as other links do.
"""

import asyncio
import importlib.util
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np

from byzflow.actors.backend_api import (
    MAX_QUEUED_FRAMES,
    MIN_BYTES_PER_S,
    PREFIX_BYTES,
    SILENCE_TIMEOUT_S,
    Budget,
    Frame,
    Limits,
    Link,
    decode_frame,
    encode_frame,
    read_header,
    read_lengths,
)
from byzflow.errors import ActorError, LinkClosed, WireError

HEAD_BYTES = 512  # most frames without arrays are one message
CONNECT_TIMEOUT_S = 30.0  # includes the start of the process
DEVICES_ENV = "UCX_NET_DEVICES"

_ucxx_by_loop: dict[asyncio.AbstractEventLoop, AsyncGenerator[Any]] = {}


def check_ucx_requirements(is_local: bool, trusted_fabric: bool) -> None:
    """Raise ActorError unless UCX is installed, and the network is declared trusted and named."""
    if not trusted_fabric:
        raise ActorError(
            "UCX has no encryption and no authentication: trusted_fabric=True says that nobody else is on its network "
            "(on the command line --trusted-fabric)"
        )
    if importlib.util.find_spec("ucxx") is None:
        raise ActorError("ucx: workers need ucxx, on Linux: pip install ucxx-cu13 (or ucxx-cu12)")
    if not is_local and not os.environ.get(DEVICES_ENV):
        raise ActorError(
            f"UCX would use every network of this host: set {DEVICES_ENV} to the trusted one, say mlx5_0:1"
        )


async def load_ucxx() -> Any:
    """Return the module ucxx, running for this event loop until the loop shuts down.

    Raises ActorError if another event loop uses it.
    """
    loop = asyncio.get_running_loop()
    if loop not in _ucxx_by_loop:
        running = _run_ucxx()
        module = await anext(running)
        _ucxx_by_loop[loop] = running  # an event loop closes its generators when it shuts down
        return module
    import ucxx

    return ucxx


async def _run_ucxx() -> AsyncGenerator[Any]:
    os.environ.setdefault("UCX_WARN_UNUSED_ENV_VARS", "n")  # ucxx sets variables that its own UCX does not know
    os.environ.setdefault("UCXX_LOG_LEVEL", "ERROR")  # ucxx warns when futures run short, and creates more
    import ucxx

    options = {} if os.environ.get(DEVICES_ENV) else {"NET_DEVICES": "lo"}
    try:
        ucxx.init(options=options, progress_mode="thread", enable_python_future=True, connect_timeout=CONNECT_TIMEOUT_S)
    except RuntimeError as error:
        raise ActorError(f"UCX serves one event loop of a process, and another has it: {error}") from None
    loop = asyncio.get_running_loop()
    try:
        yield ucxx
    finally:
        _ucxx_by_loop.pop(loop, None)
        with suppress(ucxx.exceptions.UCXError):  # an error of ucxx is still referenced, with its stack frames
            ucxx.reset()


class UcxLink(Link):
    """One end of a link. The first invalid frame of the peer ends the link and is counted.

    `control` is the link over which both sides authenticated. When one of the two links ends, the other ends too.
    `control` also carries the heartbeats.
    """

    def __init__(self, endpoint: Any, limits: Limits, peer: str, budget: Budget, control: Link | None = None) -> None:
        """Start to read. `budget` is the peer's: a body is received only when the budget has room for it."""
        super().__init__()
        self.peer, self._endpoint, self._limits, self._control = peer, endpoint, limits, control
        self._budget, self._held_bytes, self._requested_bytes = budget, 0, 0
        self._budget_granted = asyncio.Event()
        self._close_reason = ""
        self._sent = self._taken = 0  # sequence numbers
        self._sending = asyncio.Lock()
        self._send_tasks: set[asyncio.Task[None]] = set()
        self._frames = asyncio.Queue[tuple[Frame, int] | None](MAX_QUEUED_FRAMES)  # with the bytes of their arrays
        self._reading = asyncio.create_task(self._receive_frames())
        self._watching = None if control is None else asyncio.create_task(self._watch_control_link(control))

    async def send(self, frame: Frame) -> None:
        """Send a frame, even if cancelled, because UCX holds its memory. Raises WireError for unsupported data."""
        task = asyncio.create_task(self._send_frame(frame))
        self._send_tasks.add(task)
        task.add_done_callback(self._forget_send_task)
        await asyncio.wait([task])  # a shield would log an error after a cancellation
        task.result()

    async def recv(self) -> Frame:
        """Return the next frame. While several wait, no more are received."""
        frame, release = await self.lease()
        release()
        return frame

    async def lease(self) -> tuple[Frame, Callable[[], None]]:
        """Return the next frame and a function that releases its memory. See `Link.lease`."""
        entry = None if self._close_reason and self._frames.empty() else await self._frames.get()
        if entry is None:
            raise LinkClosed(self._close_reason)
        frame, size = entry
        if self._close_reason:  # the link has released its memory already
            return frame, lambda: None
        self._held_bytes -= size
        return frame, partial(self._budget.release, size)

    async def close(self) -> None:
        """Close the link, and wait until UCX has released all memory."""
        self._abort_link("this link was closed")
        while not self._frames.empty():  # makes room for a reader that waits to add one more
            self._frames.get_nowait()
        waiting = {self._reading, *self._send_tasks} - {asyncio.current_task()}
        await asyncio.wait(waiting)
        if self._watching is not None:
            self._watching.cancel()
        if self._control is not None:
            await self._control.close()

    async def _send_frame(self, frame: Frame) -> None:
        async with self._sending:
            if self._close_reason:
                raise LinkClosed(self._close_reason)
            head, bodies, _ = encode_frame(frame, self._sent, self._limits)
            self._sent += 1
            for piece in (head[:HEAD_BYTES].ljust(HEAD_BYTES, b"\0"), head[HEAD_BYTES:], *bodies):
                if len(piece):
                    await self._await_request(self._endpoint.send(piece))
                    self.bytes_out += len(piece)

    def _forget_send_task(self, task: asyncio.Task[None]) -> None:
        self._send_tasks.discard(task)
        if not task.cancelled():
            task.exception()  # marks the error as seen, even if no caller waits

    async def _receive_frames(self) -> None:
        """Receive frames until the end. Only the endpoint may end this: UCX may be writing into the memory."""
        try:
            while not self._close_reason:
                await self._frames.put(await self._receive_frame())
                self.frames_in += 1
        except WireError as fault:
            self.refused[str(fault)] += 1
            self._abort_link(f"{self.peer} sent an invalid frame: {fault}")
        except LinkClosed as error:
            self._abort_link(str(error))
        finally:
            self._abort_link("the event loop ended")
            with suppress(asyncio.QueueFull):
                self._frames.put_nowait(None)

    async def _receive_frame(self) -> tuple[Frame, int]:
        head = bytearray(HEAD_BYTES)
        await self._receive_into(head)
        size, body = read_lengths(head[:PREFIX_BYTES], self._limits)
        with self._limit_receive_time(size):
            rest = bytearray(max(0, PREFIX_BYTES + size - HEAD_BYTES))
            await self._receive_into(rest)
        header = read_header(bytes(head + rest)[PREFIX_BYTES : PREFIX_BYTES + size], body, self._limits)
        if header.sequence != self._taken:
            raise WireError(f"got frame {header.sequence}, expected {self._taken}: replayed or lost")
        self._taken += 1
        await self._acquire_budget(body)
        with self._limit_receive_time(body):
            memory = np.zeros(body, np.uint8)  # zeros: a message that is too short must not show old memory
            for span in header.array_slices:
                await self._receive_into(memory[span])
        return decode_frame(header, memory), body

    @contextmanager
    def _limit_receive_time(self, size: int) -> Iterator[None]:
        """End the link if it takes too long to receive `size` bytes."""
        allowed = SILENCE_TIMEOUT_S + size / MIN_BYTES_PER_S
        reason = f"{self.peer} sends slower than {MIN_BYTES_PER_S} bytes a second"
        timer = asyncio.get_running_loop().call_later(allowed, self._abort_link, reason)
        try:
            yield
        finally:
            timer.cancel()

    async def _acquire_budget(self, size: int) -> None:
        """Wait for room in the budget. This time does not count against the peer."""
        self._budget_granted.clear()
        self._requested_bytes = size
        if self._budget.acquire(size, self._on_budget_granted):
            self._held_bytes += size
            return
        await self._budget_granted.wait()
        if self._close_reason:
            raise LinkClosed(self._close_reason)

    def _on_budget_granted(self) -> None:
        self._held_bytes += self._requested_bytes
        self._budget_granted.set()

    async def _receive_into(self, memory: Any) -> None:
        if len(memory):
            await self._await_request(self._endpoint.recv(memory))
            self.bytes_in += len(memory)

    async def _await_request(self, request: Any) -> None:
        """Await a request to UCX. Raises LinkClosed for every error."""
        try:
            await request
        except asyncio.CancelledError:
            self._abort_link("a frame was cut off")  # while the memory still exists
            raise
        except Exception as error:
            error.__traceback__ = None  # ucxx keeps the error, and its traceback would keep the endpoint
            self._abort_link(f"{self.peer} is gone: {error}")
            raise LinkClosed(self._close_reason) from None

    async def _watch_control_link(self, control: Link) -> None:
        try:
            frame = await control.recv()
            self._abort_link(f"{self.peer} sent a frame of kind {frame.kind[:20]!r} beside UCX")
        except LinkClosed as error:
            self._abort_link(str(error))

    def _abort_link(self, reason: str) -> None:
        if not self._close_reason:
            self._close_reason = reason
            self._endpoint.abort()  # ends all waiting requests, with an error
            self._budget.cancel_request(self._on_budget_granted)
            held_bytes, self._held_bytes = self._held_bytes, 0
            self._budget.release(held_bytes)
            self._budget_granted.set()
