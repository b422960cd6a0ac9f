"""New connections before their peer has proven its identity."""

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, cast

from byzflow.transport.quota import UNTRUSTED

MAX_PENDING_HANDSHAKES = 256
MAX_EARLY_BYTES = 1 << 16


class PendingHandshakes:
    """Connections with an unfinished handshake: at most `limit`, and at most half of these from one address.

    A further connection replaces the oldest. Honest peers lose nothing, because their handshake is short.
    """

    def __init__(self, limit: int, count_refusal: Callable[[str, str], None]) -> None:
        """`count_refusal(address, reason)` is called for each connection that is dropped."""
        self.limit, self._count_refusal = limit, count_refusal
        self._waiting: dict[str, tuple[str, Callable[[], object]]] = {}  # by address and port, the oldest first

    def add_connection(self, address: tuple[Any, ...], abort: Callable[[], object]) -> None:
        host = str(address[0])
        same_host = [key for key, (other_host, _) in self._waiting.items() if other_host == host]
        if len(same_host) >= max(1, self.limit // 2) or len(self._waiting) >= self.limit:
            oldest = same_host[0] if len(same_host) >= max(1, self.limit // 2) else next(iter(self._waiting))
            other_host, abort_oldest = self._waiting.pop(oldest)
            self._count_refusal(other_host, "too many unfinished handshakes")
            abort_oldest()
        self._waiting[str(address)] = host, abort

    def remove_connection(self, address: tuple[Any, ...]) -> bool:
        """Remove a connection whose handshake has ended. Return False if it was dropped before."""
        return self._waiting.pop(str(address), None) is not None

    def abort_all(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for _, abort in waiting.values():
            abort()


class IncomingHandshake(asyncio.Protocol):
    """The TLS handshake of one connection that comes in.

    asyncio's own TLS listener drops failed handshakes without a report. Here `count_refusal(address, reason)` is
    called for each. After the handshake, `make_link` returns the protocol that takes over.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        timeout_s: float,
        make_link: Callable[[], asyncio.BufferedProtocol],
        pending: PendingHandshakes,
        count_refusal: Callable[[str, str], None],
    ) -> None:
        self._context, self._timeout, self._make_link = context, timeout_s, make_link
        self._pending, self._count_refusal = pending, count_refusal
        self._task: asyncio.Task[None] | None = None
        self._early_data = b""
        self._lost: tuple[Exception | None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake. The second call comes from the encrypted transport, and does nothing."""
        if self._task is None:
            transport = cast(asyncio.Transport, transport)  # uvloop's are no subclasses
            transport.pause_reading()
            self._pending.add_connection(transport.get_extra_info("peername"), transport.abort)
            self._task = asyncio.get_running_loop().create_task(self._run_handshake(transport))

    def data_received(self, data: bytes) -> None:
        """Keep bytes that arrive together with the end of the handshake; with uvloop, also those before its start."""
        self._early_data += data

    def connection_lost(self, error: Exception | None) -> None:
        self._lost = (error,)

    async def _run_handshake(self, tcp_transport: asyncio.Transport) -> None:
        address = tcp_transport.get_extra_info("peername")
        if tcp_transport.is_closing():  # dropped before this task began
            return
        failure: Exception | None = None
        hello, self._early_data = self._early_data, b""
        if hello:  # by then, `start_tls` has set its protocol, and has read nothing
            asyncio.get_running_loop().call_soon(_pass_bytes, hello, tcp_transport)
        try:
            transport = await asyncio.get_running_loop().start_tls(
                tcp_transport, self, self._context, server_side=True, ssl_handshake_timeout=self._timeout
            )
        except (OSError, TimeoutError) as error:  # ssl.SSLError is an OSError
            failure, transport = error, None
        in_time = self._pending.remove_connection(address)
        if transport is None or not in_time:
            if in_time:
                reason = f"no handshake: {getattr(failure, 'reason', None) or type(failure).__name__}"
                is_untrusted = isinstance(failure, ssl.SSLCertVerificationError)
                self._count_refusal(str(address), UNTRUSTED if is_untrusted else reason)
            tcp_transport.abort()
            return
        link = self._make_link()
        transport.set_protocol(link)
        link.connection_made(transport)
        _pass_bytes(self._early_data, transport)
        if self._lost is not None:
            link.connection_lost(*self._lost)


def _pass_bytes(data: bytes, transport: asyncio.Transport) -> None:
    """Give a transport's protocol the bytes that its former protocol has received."""
    rest = memoryview(data[:MAX_EARLY_BYTES])
    while rest and not transport.is_closing():
        protocol = cast(asyncio.BufferedProtocol, transport.get_protocol())
        buffer = memoryview(protocol.get_buffer(len(rest)))
        size = min(len(buffer), len(rest))
        buffer[:size], rest = rest[:size], rest[size:]
        protocol.buffer_updated(size)
