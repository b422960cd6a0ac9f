"""The process that runs all calls of one peer of an actor server.

The server only passes frames on, and runs no code for a peer. So a peer's calls can only exhaust the memory and time of
its own process, which can be killed at any moment.

    server    takes the peer's links, and passes the frames of each to the process over a socket pair
    process   serves each link by a fresh worker, or by an earlier one that waited for its peer
"""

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

from byzflow.actors.allowlist import Allowlist
from byzflow.actors.calls import await_shielded
from byzflow.actors.child_process import start_child
from byzflow.actors.data_folders import set_data_folders
from byzflow.actors.remote import LinkWorker
from byzflow.actors.rpc import Rpc
from byzflow.actors.sessions import Sessions
from byzflow.common import system
from byzflow.errors import ActorError, LinkClosed, sanitize_text
from byzflow.transport import socket_link
from byzflow.transport.handshake import WIRE_VERSION
from byzflow.transport.link import REFUSED, Frame, Link
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

MAIN = "byzflow.actors.peer_process:main"
START_TIMEOUT_S = 120.0
IDLE_TIMEOUT_S = 10.0  # a process without a link waits for the next one, because starting takes long
WORKER_NAME_KIND = "worker"  # the kind of the first frame to the process, which holds the worker's name


class PeerLimits(msgspec.Struct, frozen=True):
    """The limits of one peer of an actor server, which the peer's process enforces."""

    allow: tuple[str, ...]  # "module:name" of functions and classes, besides the entry points
    limits: Limits
    budget: int  # bytes of arrays of calls that wait or run
    memory: int  # bytes that the process may take for these, and for its objects
    seconds: float  # limit for one call of a plain function
    keep: float  # seconds that a worker without a link waits for its peer
    each: int  # workers that may wait
    beat: float  # seconds between heartbeats, the same at both ends
    data_folders: tuple[str, ...] = ()  # from which runs may read

    def limit_memory(self) -> None:
        """Limit the memory of the calling process."""
        system.limit_memory(self.memory)

    def make_worker(self, name: str) -> LinkWorker:
        """Return a worker that runs allowed names only, and ends this process if a call takes too long."""
        set_data_folders(self.data_folders)
        return LinkWorker(name, Allowlist(self.allow), CallWatchdog(self.seconds))


class PeerProcess:
    """The process of one peer, as the server sees it."""

    def __init__(self, peer_limits: PeerLimits) -> None:
        """Start the process. Raises ActorError."""
        self._peer_limits, self._link_count = peer_limits, 0
        try:
            self._process, self._control = start_child(MAIN, [msgspec.json.encode(peer_limits).decode()])
        except OSError as error:
            raise ActorError(f"this server cannot start a process for its peer: {error.strerror}") from None
        self._control.setblocking(False)
        self._budget = Budget(peer_limits.budget)  # of answers on their way to the peer
        self._startup = asyncio.create_task(self._wait_until_started())
        self._passing_socket = asyncio.Lock()  # held while a socket is on its way to the process
        self._idle_timer: asyncio.TimerHandle | None = None
        self._exit_task: asyncio.Task[int] | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the process accepts no more links."""
        return self._exit_task is not None or self._process.poll() is not None

    async def serve(self, link: SocketLink, name: str) -> None:
        """Serve a link by a new worker, until either ends. Raises ActorError if the process caused the end."""
        self._link_count += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            if not await await_shielded(self._startup):
                raise ActorError("the process for this peer did not start on the server")
            process_link = await self._open_link()
            try:
                await process_link.send(Frame(WORKER_NAME_KIND, WIRE_VERSION, name))
                await _relay_both_ways(link, process_link)
            finally:
                await process_link.close()
            if link.open:
                raise ActorError(await self._diagnose_link_end(process_link.slow))
        finally:
            self._link_count -= 1
            if not self._link_count and self._exit_task is None:
                idle_s = max(IDLE_TIMEOUT_S, self._peer_limits.keep)
                self._idle_timer = asyncio.get_running_loop().call_later(idle_s, self.kill)

    def kill(self) -> asyncio.Task[int]:
        """Kill the process. The returned task is done when it has ended."""
        if self._exit_task is None:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            self._process.kill()
            self._startup.cancel()
            self._exit_task = asyncio.create_task(self._wait_for_exit())
        return self._exit_task

    async def _wait_for_exit(self) -> int:
        code = await asyncio.to_thread(self._process.wait)
        async with self._passing_socket:  # until then a task may wait for the socket, which ends with the process
            self._control.close()
        return code

    async def _wait_until_started(self) -> bool:
        """Wait for the first byte of the process. Return False if it does not come in time."""
        with suppress(OSError, TimeoutError):
            async with asyncio.timeout(START_TIMEOUT_S):
                return bool(await asyncio.get_running_loop().sock_recv(self._control, 1))
        return False

    async def _open_link(self) -> SocketLink:
        server_end, child_end = socket.socketpair()
        passing = asyncio.create_task(self._pass_socket(child_end))
        try:
            await await_shielded(passing)
            link = await _wrap_socket(server_end, self._peer_limits.limits, self._budget)
        except BaseException:
            server_end.close()
            raise
        link.peer = "the process of this peer"
        return link

    async def _pass_socket(self, sock: socket.socket) -> None:
        """Pass a socket to the process. Raises ActorError if the process has ended, or does not answer."""
        timed_out = False
        with sock:  # until the process has answered: macOS loses a socket that is closed on its way
            async with self._passing_socket:
                try:
                    socket.send_fds(self._control, [b"+"], [sock.fileno()])
                    async with asyncio.timeout(socket_link.SILENCE_TIMEOUT_S):
                        if await asyncio.get_running_loop().sock_recv(self._control, 1):
                            return
                except TimeoutError:  # a call blocks the interpreter
                    timed_out = True
                except OSError:
                    pass
        raise ActorError(await self._diagnose_link_end(timed_out))

    async def _diagnose_link_end(self, timed_out: bool) -> str:
        """Return why the link to the process ended before the link to the peer."""
        if timed_out:
            self.kill()
            return "the process of this peer did not answer any more, and was killed"
        try:
            code = await asyncio.to_thread(self._process.wait, 1.0)
        except TimeoutError:
            return "the worker ended the connection"
        if code == system.OUT_OF_MEMORY_EXIT_CODE:
            return "a call used more memory than this server's limit (--memory)"
        if code == -signal.SIGALRM:
            seconds = self._peer_limits.seconds
            return f"a call ran for more than {seconds:g} s, which is this server's limit (--call-seconds)"
        return f"the process of this peer ended with code {code}, and all its objects with it"


async def _wrap_socket(sock: socket.socket, limits: Limits, budget: Budget) -> SocketLink:
    _, link = await asyncio.get_running_loop().create_connection(
        lambda: SocketLink(limits, None, lambda _: budget, lambda _: None), sock=sock
    )
    return link


async def _relay_both_ways(first: Link, second: Link) -> None:
    """Pass frames on in both directions, until either link ends. Raises ActorError if the process rejects its peer."""
    tasks = [asyncio.create_task(_forward_frames(*links)) for links in ((first, second), (second, first))]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in done:
        with suppress(LinkClosed):
            await task


async def _forward_frames(source: Link, target: Link) -> None:
    while True:
        frame, release = await source.lease()
        try:
            if frame.kind == REFUSED:
                raise ActorError(sanitize_text(str(frame.body), 500))
            await target.send(frame)
        finally:
            release()


# ------------------------------------------------------------------------------------------ inside the process


def main(control: socket.socket, limits_json: str) -> None:
    """Serve the links that arrive at the server's socket."""
    peer_limits = msgspec.json.decode(limits_json, type=PeerLimits)
    socket_link.HEARTBEAT_INTERVAL_S = peer_limits.beat
    peer_limits.limit_memory()
    set_data_folders(peer_limits.data_folders)
    asyncio.run(_accept_links(control, peer_limits))


async def _accept_links(control: socket.socket, peer_limits: PeerLimits) -> None:
    workers = _PeerWorkers(peer_limits)
    tasks = set[asyncio.Task[None]]()
    with suppress(BrokenPipeError):  # the server has ended already
        control.send(b"+")
    while True:
        message, (*ends,), _, _ = await asyncio.to_thread(socket.recv_fds, control, 1, 1)
        if not message:
            os._exit(0)  # a plain function that still runs in its thread would block a normal exit
        control.send(b"+")
        task = asyncio.create_task(workers.serve(socket.socket(fileno=ends[0])))
        tasks.add(task)
        task.add_done_callback(tasks.discard)


class _PeerWorkers:
    def __init__(self, peer_limits: PeerLimits) -> None:
        self._peer_limits = peer_limits
        self._allowlist, self._watchdog = Allowlist(peer_limits.allow), CallWatchdog(peer_limits.seconds)
        self._budget = Budget(peer_limits.budget)
        self._sessions = Sessions(peer_limits.keep, peer_limits.each)

    async def serve(self, sock: socket.socket) -> None:
        """Serve a link by a new worker, or by an earlier one of the peer."""
        link = await _wrap_socket(sock, self._peer_limits.limits, self._budget)
        try:
            name = str((await link.recv()).body)
        except LinkClosed:  # the peer has gone already
            return
        worker = LinkWorker(name, self._allowlist, self._watchdog)
        sessions = self._sessions

        @asynccontextmanager
        async def answer(kind: str, arguments: list[Any]) -> AsyncIterator[Any]:
            nonlocal worker
            match kind, arguments:
                case "keep", []:
                    yield sessions.begin_session(worker, link)
                case "rejoin", [str(token)]:
                    unused, (worker, old_link) = worker, sessions.rejoin(token, rpc)
                    sessions.handle_link_end(unused, link)
                    if old_link is not link:
                        await old_link.close()
                    yield
                case "leave", []:
                    sessions.end_session(worker)
                    yield
                case _:
                    async with worker.handle_request(kind, arguments) as result:
                        yield result

        worker.rpc = rpc = Rpc(link, answer)
        try:
            await rpc.run()
        finally:
            sessions.handle_link_end(worker, link)


class CallWatchdog:
    """Runs functions, and ends this process if one takes too long, even if it blocks the interpreter."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._deadlines: dict[object, float] = {}  # in the order in which the calls are due
        self._lock = Lock()

    def __call__(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        call = object()
        with self._lock:
            self._deadlines[call] = time.monotonic() + self._seconds
            self._set_alarm()
        try:
            return fn(*args, **kwargs)
        finally:
            with self._lock:
                del self._deadlines[call]
                self._set_alarm()

    def _set_alarm(self) -> None:
        earliest = next(iter(self._deadlines.values()), None)
        remaining_s = 0.0 if earliest is None else max(1e-3, earliest - time.monotonic())  # 0 stops the timer
        signal.setitimer(signal.ITIMER_REAL, remaining_s)
