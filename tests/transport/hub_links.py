"""Record the links that a hub on loopback accepts, and wait for changes of their state."""

from __future__ import annotations

import asyncio
from typing import Any

from byzflow.transport.socket_link import SocketLink

HERE = "tcp://127.0.0.1:0"


class Seen:
    """Links that a hub was to serve; each is held until the hub ends it."""

    def __init__(self) -> None:
        self.links: dict[str, SocketLink] = {}
        self.came = asyncio.Event()

    async def __call__(self, link: SocketLink) -> None:
        self.links[link.said] = link
        self.came.set()
        while link.open:
            await asyncio.sleep(0.01)


async def until(true: Any, seconds: float = 300) -> None:
    async with asyncio.timeout(seconds):
        while not true():
            await asyncio.sleep(0.01)
