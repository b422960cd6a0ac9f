"""The process of one UCX worker: it listens, accepts the peer with the token, and serves it until the end."""

import asyncio
import hmac
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from byzflow import __version__
from byzflow.actors.backend_api import WIRE_VERSION, Budget, Frame, serve_link
from byzflow_ucx.ucx_link import CONNECT_TIMEOUT_S, UcxLink, load_ucxx
from byzflow_ucx.ucx_server import TOKEN_BYTES, Job, Report

TOKEN_TIMEOUT_S = 5.0
MAX_FAILED_CONNECTIONS = 16


def main(control: socket.socket) -> None:
    """Read a `Job` from the server's socket, and run its worker."""
    asyncio.run(_listen_and_serve(control))


async def _listen_and_serve(control: socket.socket) -> None:
    reader, writer = await asyncio.open_connection(sock=control)
    job = msgspec.json.decode(await reader.readline(), type=Job)

    def send_report(report: Report) -> None:
        writer.write(msgspec.json.encode(report) + b"\n")

    def report_refusal(reason: str) -> None:
        send_report(Report(refused=reason))

    owner_closed = asyncio.create_task(reader.read())  # done when the owner has closed the socket
    gate = TokenGate(job.token, report_refusal)
    listener = (await load_ucxx()).create_listener(gate.handle_connection, 0, connect_timeout=CONNECT_TIMEOUT_S)
    send_report(Report(port=listener.port))
    await asyncio.wait({owner_closed, gate.accepted}, timeout=CONNECT_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
    gate.accepted.cancel()
    if not gate.accepted.cancelled():
        peer_limits = job.terms
        peer_limits.limit_memory()
        link = UcxLink(gate.accepted.result(), peer_limits.limits, job.peer, Budget(peer_limits.budget))
        await link.send(Frame("handshake", WIRE_VERSION, [__version__]))
        serving = asyncio.create_task(serve_link(link, peer_limits.make_worker(job.name)))
        await asyncio.wait({owner_closed, serving}, return_when=asyncio.FIRST_COMPLETED)
        await link.close()
        for reason, times in link.refused.items():
            for _ in range(times):
                report_refusal(reason)
    elif not owner_closed.done():
        report_refusal("nobody came with the token in time")
    await gate.idle.wait()
    listener.close()  # not earlier: the port stays open as long as an endpoint from it, and must answer until then
    with suppress(ConnectionError):  # the owner was killed
        await writer.drain()


class TokenGate:
    """Check of new connections: the first message must be the token, which works once.

    `accepted` is the endpoint that showed the token. If it is cancelled, no peer is accepted any more. `idle` is set
    while no connection is being checked.
    """

    def __init__(self, token: bytes, report_refusal: Callable[[str], None]) -> None:
        self.accepted: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._token, self._report_refusal, self._attempts_left = token, report_refusal, MAX_FAILED_CONNECTIONS
        self._checks_running = 0
        self.idle = asyncio.Event()
        self.idle.set()

    async def handle_connection(self, endpoint: Any) -> None:
        """Check a new connection. This is UCX's callback."""
        self._checks_running += 1
        self.idle.clear()
        try:
            await self._verify_token(endpoint)
        finally:
            self._checks_running -= 1
            if not self._checks_running:
                self.idle.set()

    async def _verify_token(self, endpoint: Any) -> None:
        token = bytearray(TOKEN_BYTES)
        timer = asyncio.get_running_loop().call_later(TOKEN_TIMEOUT_S, endpoint.abort)
        try:
            await endpoint.recv(token)
        except Exception as error:
            error.__traceback__ = None  # see UcxLink
            reason = "no token"
        else:
            reason = "" if hmac.compare_digest(token, self._token) else "a wrong token"
            reason = "a token that was used" if not reason and self.accepted.done() else reason
        finally:
            timer.cancel()
        if not reason:
            self.accepted.set_result(endpoint)
            return
        self._report_refusal(reason)
        await endpoint.close()
        self._attempts_left -= 1
        if not self._attempts_left:
            self.accepted.cancel()  # without effect if a peer was accepted
