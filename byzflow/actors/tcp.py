"""`tcp://host:port`: workers on other machines, served by `byzflow actor-server`.

Functions and classes are never sent, only their names, such as "module:name". The server must allow each name, by an
entry point of the group `byzflow.remote` or by its argument `allow`. Unless the address is on this host, links use TLS,
and both sides check the other's certificate.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Self

from byzflow.actors.host import Route
from byzflow.actors.offers import declared, imported, name_of
from byzflow.actors.peer_process import PeerProcess, Terms
from byzflow.actors.remote import LinkBackend
from byzflow.actors.rpc import Rpc
from byzflow.common import system
from byzflow.errors import ActorError, WorkerDied, WorkerGone
from byzflow.transport import socket_link
from byzflow.transport.address import address, is_here, keys_for
from byzflow.transport.hub import ATTEMPTS, FIRST, HANDSHAKE, Hub
from byzflow.transport.link import Link
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

LEAVING = 1.0  # seconds for the goodbye
UCX = "actors:ucx"  # the purpose of the control link for workers of the plugin byzflow_ucx


class TcpBackend(LinkBackend):
    """A worker of a server at another address. It ends with the connection, or `keep` seconds later.

    With `keep` it connects again by itself. If the connection breaks during a call, the call raises WorkerDied, because
    it may have run. Later calls wait for the new connection, and find their objects.
    """

    scheme = "tcp"
    purpose: ClassVar[str] = "actors"
    """The purpose of its links."""
    trusted: ClassVar[bool] = False
    ahead: float = 0.0
    """Seconds by which the server's clock is ahead of this one, as the server claims."""

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        """Return a worker for tcp://host:port. The options are the keyword arguments of the class."""
        return cls(*address(url, cls.scheme), **options)

    def __init__(
        self,
        host: str,
        port: int,
        *,
        keys: str | Path | None = None,
        plain: bool = False,
        timeout: float = HANDSHAKE,
        keep: float = 0.0,
        limits: Limits | None = None,
        peer: str = "",
    ) -> None:
        """`peer` is the server's name in trusted/. By default the first trusted server that answers is kept."""
        super().__init__()
        self.where, self.timeout, self.keep, self.peer = f"tcp://{host}:{port}", timeout, keep, peer
        self._token, self._gone = "", ""  # the token of the session; why the worker is gone for good
        self._again = asyncio.Event()  # set when a lost link was replaced, or given up
        self._staying: asyncio.Task[None] | None = None
        self.hub = Hub(keys=keys_for(host, keys, plain), plain=plain, purpose=self.purpose, limits=limits)

    async def connect(self, name: str) -> Link:
        """Connect to the server, in several attempts with growing pauses. Raises ActorError."""
        return await self.enter(name)

    async def enter(self, name: str) -> SocketLink:
        """Return a link whose handshake is complete."""
        link = await self._reached(name, ATTEMPTS)
        self.ahead = link.skew
        return link

    async def start(self, name: str, route: Route | None = None) -> None:
        """Connect, and begin a session if `keep` is set."""
        await super().start(name, route)
        if self.keep:
            try:
                token = await self._ask("keep")
                if not isinstance(token, str) or not token:
                    raise self._no_answer("keep", token)
                self._token = token
            except BaseException:
                await self.close()
                raise
            self._staying = asyncio.create_task(self._stay())

    async def close(self) -> None:
        """End the worker and its objects."""
        if self._staying is not None and self._rpc is not None:
            self._staying.cancel()
            await asyncio.wait([self._staying])
            leaving = asyncio.create_task(self._rpc.request("leave"))
            await asyncio.wait([leaving], timeout=LEAVING)
            await super().close()
            await asyncio.gather(leaving, return_exceptions=True)
            self._end("the worker was closed")
        await super().close()

    async def _ask(self, kind: str, *arguments: Any, late: Callable[[Any], object] | None = None) -> Any:
        while self._token and not self._gone and self._rpc is not None and self._rpc.ended:
            self._again.clear()
            await self._again.wait()
        if self._gone:
            raise WorkerGone(self._gone)
        return await super()._ask(kind, *arguments, late=late)

    async def _stay(self) -> None:
        """Replace each lost link within `keep` seconds."""
        while not self._gone:
            assert self._running is not None
            await asyncio.wait([self._running])
            try:
                async with asyncio.timeout(self.keep):
                    while not await self._rejoined():
                        await asyncio.sleep(FIRST)
            except TimeoutError:
                self._end(f"{self.where} was lost, and not reached again within {self.keep:g} s")
            except ActorError as error:
                self._end(f"{self.where} was lost: {error}")
            self._again.set()

    async def _reached(self, name: str, attempts: int) -> SocketLink:
        """Return a link to the same server as before. No other trusted peer may take its place."""
        link = await self.hub.dial(self.where, name, timeout=self.timeout, attempts=attempts)
        if self.hub.keys is not None:
            self.peer = self.peer or link.peer
            if link.peer != self.peer:
                await link.close()
                raise ActorError(f"{self.where} is answered by {link.peer}, who is not {self.peer}")
        return link

    async def _rejoined(self) -> bool:
        """Return whether a new link reached the same worker. Raises ActorError if the worker is gone."""
        link = await self._reached(self._name, sys.maxsize)
        rpc = Rpc(link, self._asked)
        running = asyncio.create_task(rpc.run())
        try:
            await rpc.request("rejoin", self._token)
        except BaseException as error:
            await rpc.close()
            await asyncio.wait([running])
            if isinstance(error, WorkerDied):
                return False
            raise
        self._rpc, self._running = rpc, running
        return True

    def _end(self, why: str) -> None:
        self._gone = self._gone or why
        self._again.set()

    def named(self, fn: Any) -> Any:
        """Return the name of a function or class. A name is returned as it is."""
        return fn if isinstance(fn, str) else name_of(fn)


def _ucx_workers() -> Any:
    """Return the server side of `ucx://` from its plugin. Raises ActorError without the plugin."""
    from byzflow.registry.plugins import installed

    backend: Any = installed().backends.get("ucx")
    if backend is None:
        raise ActorError("ucx=True needs the plugin byzflow_ucx: it is disabled or not installed")
    return backend.workers


class ActorServer(Hub):
    """A server that gives each connection a new worker, whose objects end with the connection.

        async with ActorServer("tcp://0.0.0.0:7000", keys="keys"):
            await asyncio.sleep(3600)

    The calls of each peer run in a separate process. Without keys peers cannot be told apart, so all share one process.

    Parameters
    ----------
    url, keys, plain, connections, each, limits : as for `Hub`.
    keep : seconds for which a worker and its objects wait for the peer to connect again, if the peer asked for that.
    allow : functions and classes that peers may use, in addition to the entry points of the group `byzflow.remote`.
        Peers can only call the methods that a class lists in `remote_methods`.
    memory : bytes that the process of one peer may take, by default a quarter of this machine's memory.
    call_seconds : the limit for one call of a plain function. After that the process of the peer is killed.
    ucx : also serve `ucx://`, with a separate process for each worker.
    trusted_fabric : required for `ucx`. It confirms that only these hosts use the network of UCX_NET_DEVICES.
    """

    def __init__(
        self,
        url: str,
        *,
        keys: str | Path | None = None,
        plain: bool = False,
        allow: Iterable[Callable[..., Any]] = (),
        connections: int = 128,
        each: int = 32,
        keep: float = 0.0,
        limits: Limits | None = None,
        memory: int | None = None,
        call_seconds: float = 3600.0,
        ucx: bool = False,
        trusted_fabric: bool = False,
    ) -> None:
        system.require_unix("an actor server")
        super().__init__(
            url,
            self._work,
            keys=keys,
            plain=plain,
            purpose=TcpBackend.purpose,
            also=(UCX,),
            connections=connections,
            each=each,
            limits=limits,
        )
        memory = system.memory() // 4 if memory is None else memory
        if min(memory, call_seconds) <= 0:
            raise ActorError(f"a peer needs memory > 0 and call_seconds > 0, got {memory} and {call_seconds:g}")
        names = tuple(map(_importable, allow))
        self._terms = Terms(names, self.limits, self.budget, memory, call_seconds, keep, each, socket_link.BEAT)
        self._processes: dict[str, PeerProcess] = {}
        self.ucx: Any = _ucx_workers()(is_here(self.host), trusted_fabric, self._terms) if ucx else None

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        ending = [process.end() for process in self._processes.values()]
        await super().__aexit__(kind, error, at)
        await asyncio.gather(*ending)

    async def _work(self, link: SocketLink) -> None:
        if link.purpose == UCX:
            if self.ucx is None:
                raise ActorError("this server has no UCX: start it with --ucx --trusted-fabric")
            await self.ucx.serve(link, link.said, self.count)
            return
        peer = "" if self.keys is None else link.peer
        process = self._processes.get(peer)
        if process is None or process.ended:
            if process is not None:
                process.end()  # ends the rest of it
            process = self._processes[peer] = PeerProcess(self._terms)
        await process.serve(link, link.said)


def _importable(value: Any) -> str:
    """Return the name by which another process can import a function or class. Raises ActorError if it has none."""
    name = name_of(value)
    if imported(name) is not value:
        raise ActorError(f"{name!r} is something else where a process of its own imports it: put it into a module")
    if isinstance(value, type):
        declared(value)
    return name
