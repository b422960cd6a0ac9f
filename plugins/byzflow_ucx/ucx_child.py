"""The process of one UCX worker: it listens, accepts the peer with the token, and serves it until the end."""

from __future__ import annotations

import asyncio
import hmac
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from byzflow import __version__
from byzflow.actors.offers import Offers
from byzflow.actors.peer_process import Clock
from byzflow.actors.remote import Worker, serve
from byzflow.common.system import limit_memory
from byzflow.transport.handshake import OPENING, WIRE
from byzflow.transport.hub import HANDSHAKE
from byzflow.transport.link import Frame
from byzflow.transport.quota import Budget
from byzflow_ucx.ucx_link import CONNECT, UcxLink, library
from byzflow_ucx.ucx_server import TOKEN, Job, Report

ATTEMPTS = 16  # connections without the token; then the process ends


def main(control: socket.socket) -> None:
    """Serve as the job says that the server's socket brings."""
    asyncio.run(_main(control))


async def _main(control: socket.socket) -> None:
    reader, writer = await asyncio.open_connection(sock=control)
    job = msgspec.json.decode(await reader.readline(), type=Job)

    def tell(report: Report) -> None:
        writer.write(msgspec.json.encode(report) + b"\n")

    def refuse(reason: str) -> None:
        tell(Report(refused=reason))

    gone = asyncio.create_task(reader.read())  # done when the owner has closed the socket
    door = Door(job.token, refuse)
    listener = (await library()).create_listener(door.arrived, 0, connect_timeout=CONNECT)
    tell(Report(port=listener.port))
    await asyncio.wait({gone, door.opened}, timeout=CONNECT, return_when=asyncio.FIRST_COMPLETED)
    door.opened.cancel()
    if not door.opened.cancelled():
        terms = job.terms
        limit_memory(terms.memory)
        link = UcxLink(door.opened.result(), terms.limits, job.peer, Budget(terms.budget))
        await link.send(Frame(OPENING, WIRE, [__version__]))
        serving = asyncio.create_task(serve(link, Worker(job.name, Offers(terms.allow), Clock(terms.seconds))))
        await asyncio.wait({gone, serving}, return_when=asyncio.FIRST_COMPLETED)
        await link.close()
        for reason, times in link.refused.items():
            for _ in range(times):
                refuse(reason)
    elif not gone.done():
        refuse("nobody came with the token in time")
    await door.empty.wait()
    listener.close()  # not earlier: the port stays open as long as an endpoint from it, and must answer until then
    with suppress(ConnectionError):  # the owner was killed
        await writer.drain()


class Door:
    """Check of new connections: the first message must be the token, which works once.

    `opened` is the endpoint that showed the token. If it is cancelled, no peer is accepted any more. `empty` is set
    while no connection is being checked.
    """

    def __init__(self, token: bytes, refuse: Callable[[str], None]) -> None:
        self.opened: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._token, self._refuse, self._attempts = token, refuse, ATTEMPTS
        self._inside = 0
        self.empty = asyncio.Event()
        self.empty.set()

    async def arrived(self, endpoint: Any) -> None:
        """Check a new connection. This is UCX's callback."""
        self._inside += 1
        self.empty.clear()
        try:
            await self._ask(endpoint)
        finally:
            self._inside -= 1
            if not self._inside:
                self.empty.set()

    async def _ask(self, endpoint: Any) -> None:
        shown = bytearray(TOKEN)
        late = asyncio.get_running_loop().call_later(HANDSHAKE, endpoint.abort)
        try:
            await endpoint.recv(shown)
        except Exception as error:
            error.__traceback__ = None  # see UcxLink
            why = "no token"
        else:
            why = "" if hmac.compare_digest(shown, self._token) else "a wrong token"
            why = "a token that was used" if not why and self.opened.done() else why
        finally:
            late.cancel()
        if not why:
            self.opened.set_result(endpoint)
            return
        self._refuse(why)
        await endpoint.close()
        self._attempts -= 1
        if not self._attempts:
            self.opened.cancel()  # without effect if a peer was accepted
