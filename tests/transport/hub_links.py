"""Record the links that a hub on loopback accepts, and wait for changes of their state."""

import asyncio
from typing import Any

from byzflow.transport.socket_link import SocketLink

LOOPBACK_URL = "tcp://127.0.0.1:0"


class LinkRecorder:
    """Links that a hub was to serve; each is held until the hub ends it."""

    def __init__(self) -> None:
        self.links: dict[str, SocketLink] = {}
        self.link_arrived = asyncio.Event()

    async def __call__(self, link: SocketLink) -> None:
        self.links[link.said] = link
        self.link_arrived.set()
        while link.open:
            await asyncio.sleep(0.01)


async def wait_until(condition: Any, seconds: float = 300) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)
