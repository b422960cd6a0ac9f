"""An actor server on loopback that allows the functions of the conformance checks."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from byzflow.actors.tcp import ActorServer
from tests.campaigns.fuzz import ALLOWLIST


@asynccontextmanager
async def run_actor_server(**options: Any) -> AsyncIterator[ActorServer]:
    async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST, **options) as server:
        yield server
