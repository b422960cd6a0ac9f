"""The process that runs all calls of one peer of an actor server.

The server only passes frames on, and runs no code for a peer. So a peer's calls can only exhaust the memory and time of
its own process, which can be killed at any moment.

    server    takes the peer's links, and passes the frames of each to the process over a socket pair
    process   serves each link by a fresh worker, or by an earlier one that waited for its peer
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from threading import Lock
from typing import Any

import msgspec

from byzflow.actors.child_process import start
from byzflow.actors.offers import Offers
from byzflow.actors.remote import Worker
from byzflow.actors.rpc import Rpc
from byzflow.actors.sessions import Sessions
from byzflow.common import system
from byzflow.errors import ActorError, LinkClosed, legible
from byzflow.transport import socket_link
from byzflow.transport.handshake import WIRE
from byzflow.transport.link import REFUSED, Frame, Link
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

MAIN = "byzflow.actors.peer_process:main"
START = 120.0  # seconds for a process to start
IDLE = 10.0  # seconds that a process without a link waits for the next one, because starting takes long
NAME = "worker"  # the kind of the first frame to the process, which holds the worker's name


class Terms(msgspec.Struct, frozen=True):
    """The rights of a peer, for its process."""

    allow: tuple[str, ...]
    limits: Limits
    budget: int  # bytes of arrays of calls that wait or run
    memory: int  # bytes that the process may take for these, and for its objects
    seconds: float  # limit for one call of a plain function
    keep: float  # seconds that a worker without a link waits for its peer
    each: int  # workers that may wait
    beat: float  # seconds between signs of life, the same at both ends


class PeerProcess:
    """The process of one peer, as the server sees it."""

    def __init__(self, terms: Terms) -> None:
        """Start the process. Raises ActorError."""
        self._terms, self._links = terms, 0
        try:
            self._process, self._control = start(MAIN, [msgspec.json.encode(terms).decode()])
        except OSError as error:
            raise ActorError(f"this server cannot start a process for its peer: {error.strerror}") from None
        self._control.setblocking(False)
        self._budget = Budget(terms.budget)  # of answers on their way to the peer
        self._up = asyncio.create_task(self._came_up())
        self._giving = asyncio.Lock()  # held while a socket is on its way to the process
        self._idle: asyncio.TimerHandle | None = None
        self._ended: asyncio.Task[int] | None = None

    @property
    def ended(self) -> bool:
        """Whether the process accepts no more links."""
        return self._ended is not None or self._process.poll() is not None

    async def serve(self, link: SocketLink, name: str) -> None:
        """Serve a link by a new worker, until either ends. Raises ActorError if the process caused the end."""
        self._links += 1
        if self._idle is not None:
            self._idle.cancel()
        try:
            if not await asyncio.shield(self._up):
                raise ActorError("the process for this peer did not come up on the server")
            inside = await self._connected()
            try:
                await inside.send(Frame(NAME, WIRE, name))
                await _relayed(link, inside)
            finally:
                await inside.close()
            if link.open:
                raise ActorError(await self._blame(inside.slow))
        finally:
            self._links -= 1
            if not self._links and self._ended is None:
                self._idle = asyncio.get_running_loop().call_later(max(IDLE, self._terms.keep), self.end)

    def end(self) -> asyncio.Task[int]:
        """Kill the process. The returned task is done when it has ended."""
        if self._ended is None:
            if self._idle is not None:
                self._idle.cancel()
            self._process.kill()
            self._up.cancel()
            self._ended = asyncio.create_task(self._over())
        return self._ended

    async def _over(self) -> int:
        code = await asyncio.to_thread(self._process.wait)
        async with self._giving:  # until then somebody may wait for the socket, which ends with the process
            self._control.close()
        return code

    async def _came_up(self) -> bool:
        """Wait for the first byte of the process. Return False if it does not come in time."""
        with suppress(OSError, TimeoutError):
            async with asyncio.timeout(START):
                return bool(await asyncio.get_running_loop().sock_recv(self._control, 1))
        return False

    async def _connected(self) -> SocketLink:
        """Return a new link to the process."""
        here, there = socket.socketpair()
        try:
            await asyncio.shield(self._give(there))
            link = await _linked(here, self._terms.limits, self._budget)
        except BaseException:
            here.close()
            raise
        link.peer = "the process of this peer"
        return link

    async def _give(self, end: socket.socket) -> None:
        """Pass a socket to the process. Raises ActorError if the process has ended, or does not answer."""
        silent = False
        with end:  # until the process has answered: macOS loses a socket that is closed on its way
            async with self._giving:
                try:
                    socket.send_fds(self._control, [b"+"], [end.fileno()])
                    async with asyncio.timeout(socket_link.DEAD):
                        if await asyncio.get_running_loop().sock_recv(self._control, 1):
                            return
                except TimeoutError:  # a call blocks the interpreter
                    silent = True
                except OSError:
                    pass
        raise ActorError(await self._blame(silent))

    async def _blame(self, silent: bool) -> str:
        """Return why the link to the process ended before the link to the peer."""
        if silent:
            self.end()
            return "the process of this peer did not answer any more, and was killed"
        try:
            code = await asyncio.to_thread(self._process.wait, 1.0)
        except TimeoutError:
            return "the worker ended the connection"
        if code == system.TOO_LARGE:
            return "a call took more memory than this server's limit (--memory)"
        if code == -signal.SIGALRM:
            return f"a call ran for more than {self._terms.seconds:g} s, which is this server's limit (--call-seconds)"
        return f"the process of this peer ended with code {code}, and all its objects with it"


async def _linked(end: socket.socket, limits: Limits, budget: Budget) -> SocketLink:
    _, link = await asyncio.get_running_loop().create_connection(
        lambda: SocketLink(limits, None, lambda _: budget, lambda _: None), sock=end
    )
    return link


async def _relayed(outside: Link, inside: Link) -> None:
    """Pass frames on in both directions, until either link ends. Raises ActorError if the process rejects its peer."""
    ways = [asyncio.create_task(_passed(outside, inside)), asyncio.create_task(_passed(inside, outside))]
    try:
        done, _ = await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for way in ways:
            way.cancel()
        await asyncio.wait(ways)
    for way in done:
        with suppress(LinkClosed):
            await way


async def _passed(source: Link, to: Link) -> None:
    while True:
        frame, release = await source.lease()
        try:
            if frame.kind == REFUSED:
                raise ActorError(legible(str(frame.body), 500))
            await to.send(frame)
        finally:
            release()


# ------------------------------------------------------------------------------------------ inside the process


def main(control: socket.socket, rights: str) -> None:
    """Serve the links that arrive at the server's socket. `rights` are the terms as JSON."""
    terms = msgspec.json.decode(rights, type=Terms)
    socket_link.BEAT = terms.beat
    system.limit_memory(terms.memory)
    asyncio.run(_main(control, terms))


async def _main(control: socket.socket, terms: Terms) -> None:
    inside = _Inside(terms)
    serving = set[asyncio.Task[None]]()
    with suppress(BrokenPipeError):  # the server has ended already
        control.send(b"+")
    while True:
        message, (*ends,), _, _ = await asyncio.to_thread(socket.recv_fds, control, 1, 1)
        if not message:
            os._exit(0)  # a plain function that still runs in its thread would block a normal exit
        control.send(b"+")
        task = asyncio.create_task(inside.serve(socket.socket(fileno=ends[0])))
        serving.add(task)
        task.add_done_callback(serving.discard)


class _Inside:
    """All workers of one peer."""

    def __init__(self, terms: Terms) -> None:
        self._terms, self._offers, self._clock = terms, Offers(terms.allow), Clock(terms.seconds)
        self._budget = Budget(terms.budget)
        self._sessions = Sessions(terms.keep, terms.each)

    async def serve(self, end: socket.socket) -> None:
        """Serve a link by a new worker, or by an earlier one of the peer."""
        link = await _linked(end, self._terms.limits, self._budget)
        try:
            name = str((await link.recv()).body)
        except LinkClosed:  # the peer has gone already
            return
        worker = Worker(name, self._offers, self._clock)
        sessions = self._sessions

        @asynccontextmanager
        async def answer(kind: str, arguments: list[Any]) -> AsyncIterator[Any]:
            nonlocal worker
            match kind, arguments:
                case "keep", []:
                    yield sessions.begin(worker, link)
                case "rejoin", [str(token)]:
                    unused, (worker, earlier) = worker, sessions.rejoin(token, rpc)
                    sessions.left(unused, link)
                    if earlier is not link:
                        await earlier.close()
                    yield
                case "leave", []:
                    sessions.forget(worker)
                    yield
                case _:
                    async with worker.answer(kind, arguments) as result:
                        yield result

        worker.rpc = rpc = Rpc(link, answer)
        try:
            await rpc.run()
        finally:
            sessions.left(worker, link)


class Clock:
    """Runs functions, and ends this process if one takes too long, even if it blocks the interpreter."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._due: dict[object, float] = {}  # in the order in which the calls are due
        self._lock = Lock()

    def __call__(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return fn(*args, **kwargs)."""
        call = object()
        with self._lock:
            self._due[call] = time.monotonic() + self._seconds
            self._set()
        try:
            return fn(*args, **kwargs)
        finally:
            with self._lock:
                del self._due[call]
                self._set()

    def _set(self) -> None:
        first = next(iter(self._due.values()), None)
        left = 0.0 if first is None else max(1e-3, first - time.monotonic())  # 0 stops the timer
        signal.setitimer(signal.ITIMER_REAL, left)
