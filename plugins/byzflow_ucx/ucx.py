"""Workers of `ucx://host:port`, over a fast, trusted network, behind `byzflow actor-server --ucx`.

The address is that of the server's TLS side, where both sides authenticate. There the client gets the port of a UCX
listener, and a token. The listener runs in its own process for this client alone. The token must be the first message
on UCX.
"""

import asyncio
from pathlib import Path

from byzflow.actors.backend_api import (
    REFUSED,
    UCX_PURPOSE,
    Budget,
    Frame,
    Limits,
    Link,
    SocketLink,
    TcpBackend,
    is_loopback,
)
from byzflow.errors import ActorError, LinkClosed, sanitize_text
from byzflow_ucx.ucx_link import CONNECT_TIMEOUT_S, UcxLink, check_ucx_requirements, load_ucxx
from byzflow_ucx.ucx_server import UcxWorkers


class UcxBackend(TcpBackend):
    """Worker in its own process at another address. It ends with the connection.

    Both sides need `trusted_fabric=True`, because UCX has neither encryption nor authentication. Tensors on a GPU go
    through the host's memory.
    """

    scheme = "ucx"
    purpose = UCX_PURPOSE
    workers = UcxWorkers
    """The server's side, for an `ActorServer`."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        trusted_fabric: bool = False,
        keys: str | Path | None = None,
        plain: bool = False,
        timeout: float = CONNECT_TIMEOUT_S,
        limits: Limits | None = None,
        peer: str = "",
    ) -> None:
        """Create the backend, with the arguments of `tcp://`.

        `timeout`, in seconds, holds for each of three steps: the TLS connection, the start of the process, and the UCX
        connection.
        """
        check_ucx_requirements(is_loopback(host), trusted_fabric)
        super().__init__(host, port, keys=keys, plain=plain, timeout=timeout, limits=limits, peer=peer)

    async def connect(self, name: str) -> Link:
        """Authenticate to the server, then open UCX with the server's token."""
        control = await self.dial_server(name)
        try:
            return await self._open_ucx_link(control, *await self.receive_port_and_token(control))
        except BaseException:
            await control.close()
            raise

    async def receive_port_and_token(self, control: Link) -> tuple[int, bytes]:
        """Return the port and the token once the server has started the process. Raises ActorError."""
        try:
            async with asyncio.timeout(self.timeout):
                answer = await control.recv()
        except (LinkClosed, TimeoutError) as error:
            raise ActorError(f"{self.where} did not start a UCX worker: {error or 'no answer'}") from None
        match answer:
            case Frame(kind, 1, [int(port), bytes(token)]) if kind == UCX_PURPOSE and 0 < port < 1 << 16:
                return port, token
            case Frame(kind=kind, body=str(reason)) if kind == REFUSED:
                raise ActorError(f"{self.where} refused: {sanitize_text(reason, 500)}")
        raise ActorError(f"{self.where} answered in another wire format")

    async def _open_ucx_link(self, control: SocketLink, port: int, token: bytes) -> Link:
        ucxx = await load_ucxx()
        try:
            try:
                endpoint = await ucxx.create_endpoint(control.address, port, connect_timeout=self.timeout)
            except ucxx.exceptions.UCXTimedOutError:  # UCX's thread was busy for 9 s, such as with the end of a link
                endpoint = await ucxx.create_endpoint(control.address, port, connect_timeout=self.timeout)
            await endpoint.send(token)
        except Exception as error:  # UCX raises errors of many types
            error.__traceback__ = None  # see UcxLink
            raise ActorError(f"{self.where} cannot be reached by UCX: {error}; is it on UCX_NET_DEVICES?") from None
        link = UcxLink(endpoint, self.hub.limits, control.peer, Budget(self.hub.budget), control)
        try:
            async with asyncio.timeout(self.timeout):
                answer = await link.recv()
        except (LinkClosed, TimeoutError) as error:
            await link.close()
            raise ActorError(f"{self.where} ended the connection over UCX: {error or 'no answer'}") from None
        match answer:
            case Frame(kind="handshake", number=1):
                return link
        await link.close()
        raise ActorError(f"{self.where} answered in another wire format")
