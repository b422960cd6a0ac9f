"""The connections of one node to those in other processes: who is there, waiting for them, and why one is absent."""

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from byzflow.aggregation.participation import LogBackoff
from byzflow.errors import FederationError
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.tcp import TcpNetwork

CONNECT_GRACE_S = 3.0
SHARED_SECRET_VARIABLES = ("BYZFLOW_SECRET", "BYZPY_HMAC_SECRET")
NEVER_CONNECTED = "never came"
TRAFFIC = ("received_bytes", "sent_bytes")
LineSink = Callable[[str], None]


@dataclass(frozen=True)
class Address:
    """The address of a node, and its name and folder of keys.

    The server of a star and all peers need `host` and `port`. Other nodes have the node's key under `name` in their
    `trusted` folder; if empty, it is a name such as "node-3". `keys` is the folder of the node's own keys.
    """

    host: str | None = None
    port: int | None = None
    bind_host: str = "0.0.0.0"
    name: str = ""
    keys: str | None = None


class LinkedNode:
    """A node that follows its connections. A subclass creates `network`, with `_on_connect` and `_on_disconnect`."""

    network: TcpNetwork

    def __init__(
        self,
        id: NodeId,
        nodes: Iterable[NodeId],
        addresses: Mapping[NodeId, Address],
        say: LineSink,
        warn: LineSink | None,
    ) -> None:
        self.id = id
        self.say = say
        self.warn = warn or (lambda line: self.say(line))
        self.changed = asyncio.Event()
        """Set whenever another node connects, leaves or sends something."""
        self._addresses = addresses
        self._since = {node: (NEVER_CONNECTED, time.monotonic()) for node in nodes if node != id}
        self._reported_refusals: dict[NodeId, dict[str, int]] = {}
        self._reported_bytes = (0, 0)
        self._dial_errors = LogBackoff()

    def _on_connect(self, node: NodeId) -> None:
        self._since[node] = ("", time.monotonic())
        self._dial_errors = LogBackoff()
        self.say(f"{node} is connected")
        self.changed.set()

    def _on_disconnect(self, node: NodeId, reason: str) -> None:
        self._since[node] = (reason, time.monotonic())
        if not self._has_finished(node):
            self.warn(f"{node} is gone: {reason}")
        self.changed.set()

    def _has_finished(self, node: NodeId) -> bool:
        """Return whether the work with a node is over, so that the end of its connection is no news."""
        return self.network.is_closing

    def _find_node(self, url: str) -> NodeId:
        """Return the node that this one dials at host:port."""
        addresses = self._addresses.items()
        return next((node for node, own in addresses if f"{own.host}:{own.port}".lower() == url.lower()), url)

    async def _wait_until(self, condition: Callable[[], Any], seconds: float | None) -> bool:
        """Wait until `condition()` holds, which other nodes change; return False if it does not within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                while not condition():
                    self.changed.clear()
                    await self.changed.wait()
        except TimeoutError:
            return False
        return True

    def _count_new_refusals(self) -> dict[NodeId, dict[str, int]]:
        new = {}
        for node, reasons in self.network.mailbox(self.id).refused.items():
            before = self._reported_refusals.get(node, {})
            if counts := {key: n - before.get(key, 0) for key, n in reasons.items() if n > before.get(key, 0)}:
                new[node] = counts
        return new

    def _pop_new_refusals(self) -> dict[NodeId, dict[str, int]]:
        new = self._count_new_refusals()
        refused = self.network.mailbox(self.id).refused
        self._reported_refusals = {node: dict(reasons) for node, reasons in refused.items()}
        return new

    def _explain_missing(self, missing: Iterable[NodeId]) -> dict[NodeId, str]:
        reasons, refused = {}, self._count_new_refusals()
        for node in missing:
            reason, since = self._since[node]
            age = f"{time.monotonic() - since:.0f} s"
            if node in self.network.lines and node in refused:
                reasons[node] = f"refused: {', '.join(refused[node])}"
            elif arrival := self.network.describe_arrival(node):
                reasons[node] = f"its model is still arriving: {arrival}"
            elif node in self.network.lines:
                reasons[node] = "connected, but silent or late"
            else:
                reasons[node] = f"{reason}, {age}" if reason == NEVER_CONNECTED else f"{reason or 'gone'}, {age} ago"
        return reasons

    def _measure_traffic(self) -> dict[str, int]:
        before, self._reported_bytes = self._reported_bytes, self.network.total_bytes
        return {name: now - then for name, now, then in zip(TRAFFIC, self._reported_bytes, before, strict=True)}


def resolve_key_folder(folder: str | Path | None) -> Path | None:
    """Return the folder of keys. Raises FederationError if there is no folder, but a secret that all nodes share."""
    if folder is None and (names := [name for name in SHARED_SECRET_VARIABLES if os.environ.get(name)]):
        raise FederationError(
            f"{names[0]} is set, but one secret for all lets each worker pose as any other: "
            "make a key for each node (byzflow keys new), pass --keys DIR, and unset it"
        )
    return None if folder is None else Path(folder)


def format_url(host: str, port: int) -> str:
    return f"tcp://{f'[{host}]' if ':' in host else host}:{port}"
