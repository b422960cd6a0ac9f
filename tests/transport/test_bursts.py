"""While a link sends or receives a burst, the event loop serves others too: events are counted, not seconds."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import SimpleNamespace

import pytest
import torch

from byzflow.transport.hub import Hub
from byzflow.transport.link import STEPS_PER_YIELD, Frame, Link
from byzflow.transport.socket_link import CHUNK_BYTES

COUNT = 10 * STEPS_PER_YIELD  # small frames: a socket takes all of them before anybody reads


@asynccontextmanager
async def over_tcp() -> AsyncIterator[tuple[Link, Link]]:
    came: asyncio.Future[Link] = asyncio.get_running_loop().create_future()

    async def serve(link: Link) -> None:
        came.set_result(link)
        await asyncio.Event().wait()

    async with Hub("tcp://127.0.0.1:0", serve) as hub, Hub() as dialler:
        yield await dialler.dial(hub.url), await came


@asynccontextmanager
async def over_a_socket_pair() -> AsyncIterator[tuple[Link, Link]]:
    from byzflow.transport.memory_link import ProcessLink

    here, there = (
        ProcessLink(each, "the other end") for each in socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    )
    try:
        yield here, there
    finally:
        await here.close()
        await there.close()


class Others:
    """Counts the turns that the event loop gives to somebody else."""

    def __init__(self) -> None:
        self.turns = 0

    async def run(self) -> None:
        while True:
            self.turns += 1
            await asyncio.sleep(0)


@pytest.mark.parametrize("linked", [over_tcp, over_a_socket_pair])
def test_a_burst_leaves_the_event_loop_to_others(
    linked: Callable[[], AbstractAsyncContextManager[tuple[Link, Link]]],
) -> None:
    if linked is over_a_socket_pair and sys.platform != "linux":
        pytest.skip("workers in processes need Linux")

    async def main() -> None:
        async with linked() as (here, there):
            others = Others()
            running = asyncio.create_task(others.run())
            for number in range(COUNT):
                await here.send(Frame("message", number))
            sending, others.turns = others.turns, 0
            for number in range(COUNT):
                assert (await there.recv()).number == number
            running.cancel()
            assert sending >= COUNT // STEPS_PER_YIELD - 1
            assert others.turns >= COUNT // STEPS_PER_YIELD - 1

    asyncio.run(main())


def test_a_large_tensor_leaves_the_event_loop_to_others() -> None:
    async def main() -> None:
        async with over_tcp() as (here, _):
            transport = here._transport  # type: ignore[attr-defined]
            here._transport = SimpleNamespace(write=len, abort=transport.abort)  # type: ignore[attr-defined]
            others = Others()
            running = asyncio.create_task(others.run())
            await here.send(Frame("message", 1, torch.ones(10 * STEPS_PER_YIELD * CHUNK_BYTES // 4)))
            running.cancel()
            assert others.turns >= 9

    asyncio.run(main())


def test_a_request_that_is_cancelled_before_its_first_byte_leaves_the_link_alone() -> None:
    async def main() -> None:
        async with over_tcp() as (here, there):
            here.pause_writing()  # type: ignore[attr-defined]
            sending = asyncio.create_task(here.send(Frame("never", 0)))
            await asyncio.sleep(0)
            sending.cancel()
            await asyncio.wait([sending])
            here.resume_writing()  # type: ignore[attr-defined]
            await here.send(Frame("message", 1))
            assert (await there.recv()).kind == "message"

    asyncio.run(main())
