"""`tcp://host:port`: workers on other machines, served by `byzflow actor-server`.

Functions and classes are never sent, only their names, such as "module:name". The server must allow each name, by an
entry point of the group `byzflow.remote` or by its argument `allow`. Unless the address is on this host, links use TLS,
and both sides check the other's certificate.
"""

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, ClassVar, Self

from byzflow.actors.allowlist import get_import_name, get_remote_methods, import_by_name
from byzflow.actors.data_folders import resolve_data_folders
from byzflow.actors.host import Route
from byzflow.actors.peer_process import PeerLimits, PeerProcess
from byzflow.actors.remote import LinkBackend
from byzflow.actors.rpc import Rpc
from byzflow.common import system
from byzflow.errors import ActorError, WorkerDied, WorkerGone
from byzflow.transport import socket_link
from byzflow.transport.address import is_loopback, parse_address, resolve_keys
from byzflow.transport.hub import DIAL_ATTEMPTS, HANDSHAKE_TIMEOUT_S, MIN_BACKOFF_S, Hub
from byzflow.transport.link import Link
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits

log = logging.getLogger("byzflow")
LEAVE_TIMEOUT_S = 1.0
UCX_PURPOSE = "actors:ucx"  # the purpose of the control link for workers of the plugin byzflow_ucx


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
        return cls(*parse_address(url, cls.scheme), **options)

    def __init__(
        self,
        host: str,
        port: int,
        *,
        keys: str | Path | None = None,
        plain: bool = False,
        timeout: float = HANDSHAKE_TIMEOUT_S,
        keep: float = 0.0,
        limits: Limits | None = None,
        peer: str = "",
    ) -> None:
        """`peer` is the server's name in trusted/. By default the first trusted server that answers is kept."""
        super().__init__()
        self.where, self.timeout, self.keep, self.peer = f"tcp://{host}:{port}", timeout, keep, peer
        self._token, self._gone_reason = "", ""  # the token of the session; why the worker is gone for good
        self._reconnect_done = asyncio.Event()  # set when a lost link was replaced, or given up
        self._reconnect_task: asyncio.Task[None] | None = None
        self.hub = Hub(keys=resolve_keys(host, keys, plain), plain=plain, purpose=self.purpose, limits=limits)

    async def connect(self, name: str) -> Link:
        """Connect to the server, in several attempts with growing pauses. Raises ActorError."""
        return await self.dial_server(name)

    async def dial_server(self, name: str) -> SocketLink:
        link = await self._dial_same_server(name, DIAL_ATTEMPTS)
        self.ahead = link.skew
        return link

    async def start(self, name: str, route: Route | None = None) -> None:
        """Connect, and begin a session if `keep` is set."""
        await super().start(name, route)
        if self.keep:
            try:
                token = await self._send_request("keep")
                if not isinstance(token, str) or not token:
                    raise self._make_malformed_answer_error("keep", token)
                self._token = token
            except BaseException:
                await self.close()
                raise
            self._reconnect_task = asyncio.create_task(self._reconnect_when_lost())

    async def close(self) -> None:
        if self._reconnect_task is not None and self._rpc is not None:
            self._reconnect_task.cancel()
            await asyncio.wait([self._reconnect_task])
            leave_request = asyncio.create_task(self._rpc.request("leave"))
            await asyncio.wait([leave_request], timeout=LEAVE_TIMEOUT_S)
            await super().close()
            await asyncio.gather(leave_request, return_exceptions=True)
            self._mark_gone("the worker was closed")
        await super().close()

    async def _send_request(self, kind: str, *arguments: Any, on_late: Callable[[Any], object] | None = None) -> Any:
        while self._token and not self._gone_reason and self._rpc is not None and self._rpc.has_ended:
            self._reconnect_done.clear()
            await self._reconnect_done.wait()
        if self._gone_reason:
            raise WorkerGone(self._gone_reason)
        return await super()._send_request(kind, *arguments, on_late=on_late)

    async def _reconnect_when_lost(self) -> None:
        """Replace each lost link within `keep` seconds."""
        while not self._gone_reason:
            assert self._running is not None
            await asyncio.wait([self._running])
            try:
                async with asyncio.timeout(self.keep):
                    while not await self._try_rejoin():
                        await asyncio.sleep(MIN_BACKOFF_S)
            except TimeoutError:
                self._mark_gone(f"{self.where} was lost, and not reached again within {self.keep:g} s")
            except ActorError as error:
                self._mark_gone(f"{self.where} was lost: {error}")
            self._reconnect_done.set()

    async def _dial_same_server(self, name: str, attempts: int) -> SocketLink:
        """Return a link to the same server as before. No other trusted peer may take its place."""
        link = await self.hub.dial(self.where, name, timeout=self.timeout, attempts=attempts)
        if self.hub.keys is not None:
            self.peer = self.peer or link.peer
            if link.peer != self.peer:
                await link.close()
                raise ActorError(f"{self.where} is answered by {link.peer}, expected {self.peer}")
        return link

    async def _try_rejoin(self) -> bool:
        """Return whether a new link reached the same worker. Raises ActorError if the worker is gone."""
        link = await self._dial_same_server(self._name, sys.maxsize)
        rpc = Rpc(link, self._handle_worker_request)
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

    def _mark_gone(self, reason: str) -> None:
        self._gone_reason = self._gone_reason or reason
        self._reconnect_done.set()

    def named(self, fn: Any) -> Any:
        """Return the name of a function or class. A name is returned as it is."""
        return fn if isinstance(fn, str) else get_import_name(fn)


def _load_ucx_server_class() -> Any:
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
    data_folders : the only folders from which the runs of peers may read; `[]` for none. Default: the working
        directory.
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
        data_folders: Iterable[str | Path] | None = None,
    ) -> None:
        system.require_unix("an actor server")
        super().__init__(
            url,
            self._serve_link,
            keys=keys,
            plain=plain,
            purpose=TcpBackend.purpose,
            also=(UCX_PURPOSE,),
            connections=connections,
            each=each,
            limits=limits,
        )
        memory = system.get_total_memory() // 4 if memory is None else memory
        if min(memory, call_seconds) <= 0:
            raise ActorError(f"a peer needs memory > 0 and call_seconds > 0, got {memory} and {call_seconds:g}")
        names = tuple(map(_get_importable_name, allow))
        beat = socket_link.HEARTBEAT_INTERVAL_S
        folders = resolve_data_folders(os.curdir if data_folders is None else data_folders)
        self._peer_limits = PeerLimits(names, self.limits, self.budget, memory, call_seconds, keep, each, beat, folders)
        self._processes: dict[str, PeerProcess] = {}
        self.ucx: Any = (
            _load_ucx_server_class()(is_loopback(self.host), trusted_fabric, self._peer_limits) if ucx else None
        )

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        if self.ucx is not None:  # ucxx takes a port for its listener, but no address
            log.warning(
                "each UCX worker listens on a free port of all addresses, whatever --listen says: use a firewall"
            )
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        exit_tasks = [process.kill() for process in self._processes.values()]
        await super().__aexit__(*exc_info)
        await asyncio.gather(*exit_tasks)

    async def _serve_link(self, link: SocketLink) -> None:
        if link.purpose == UCX_PURPOSE:
            if self.ucx is None:
                raise ActorError("this server has no UCX: start it with --ucx --trusted-fabric")
            await self.ucx.serve(link, link.said, self.count)
            return
        peer = "" if self.keys is None else link.peer
        process = self._processes.get(peer)
        if process is None or process.has_ended:
            if process is not None:
                process.kill()  # closes its socket and timer
            process = self._processes[peer] = PeerProcess(self._peer_limits)
        await process.serve(link, link.said)


def _get_importable_name(value: Any) -> str:
    """Return the name by which another process can import a function or class. Raises ActorError if it has none."""
    name = get_import_name(value)
    if import_by_name(name) is not value:
        raise ActorError(f"{name!r} is another object when a new process imports it: put it into a module")
    if isinstance(value, type):
        get_remote_methods(value)
    return name
