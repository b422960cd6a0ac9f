"""While a link sends or receives a burst, the event loop serves others too: events are counted, not seconds."""

import asyncio
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import SimpleNamespace

import pytest
import torch

from byzflow.errors import LinkClosed
from byzflow.transport.hub import Hub
from byzflow.transport.link import STEPS_PER_YIELD, Frame, Link
from byzflow.transport.socket_link import CHUNK_BYTES, shut_down_socket

FRAME_COUNT = 10 * STEPS_PER_YIELD  # small frames: a socket takes all of them before anybody reads


@asynccontextmanager
async def open_tcp_links() -> AsyncIterator[tuple[Link, Link]]:
    accepted_link: asyncio.Future[Link] = asyncio.get_running_loop().create_future()

    async def hold_link(link: Link) -> None:
        accepted_link.set_result(link)
        await asyncio.Event().wait()

    async with Hub("tcp://127.0.0.1:0", hold_link) as hub, Hub() as dialler:
        yield await dialler.dial(hub.url), await accepted_link


@asynccontextmanager
async def open_socket_pair_links() -> AsyncIterator[tuple[Link, Link]]:
    from byzflow.transport.memory_link import ProcessLink

    sender, receiver = (
        ProcessLink(endpoint, "the other end") for endpoint in socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    )
    try:
        yield sender, receiver
    finally:
        await sender.close()
        await receiver.close()


class LoopTurnCounter:
    """Counts the turns that the event loop gives to somebody else."""

    def __init__(self) -> None:
        self.turns = 0

    async def count_turns(self) -> None:
        while True:
            self.turns += 1
            await asyncio.sleep(0)


@pytest.mark.parametrize("open_links", [open_tcp_links, open_socket_pair_links], ids=["over_tcp", "over_a_socket_pair"])
def test_a_burst_leaves_the_event_loop_to_others(
    open_links: Callable[[], AbstractAsyncContextManager[tuple[Link, Link]]],
) -> None:
    if open_links is open_socket_pair_links and sys.platform != "linux":
        pytest.skip("workers in processes need Linux")

    async def main() -> None:
        async with open_links() as (sender, receiver):
            counter = LoopTurnCounter()
            running = asyncio.create_task(counter.count_turns())
            for number in range(FRAME_COUNT):
                await sender.send(Frame("message", number))
            sending, counter.turns = counter.turns, 0
            for number in range(FRAME_COUNT):
                assert (await receiver.recv()).number == number
            running.cancel()
            assert sending >= FRAME_COUNT // STEPS_PER_YIELD - 1
            assert counter.turns >= FRAME_COUNT // STEPS_PER_YIELD - 1

    asyncio.run(main())


def test_a_large_tensor_leaves_the_event_loop_to_others() -> None:
    async def main() -> None:
        async with open_tcp_links() as (sender, _):
            transport = sender._transport  # type: ignore[attr-defined]
            sender._transport = SimpleNamespace(write=len, abort=transport.abort, is_closing=transport.is_closing)
            counter = LoopTurnCounter()
            running = asyncio.create_task(counter.count_turns())
            await sender.send(Frame("message", 1, torch.ones(10 * STEPS_PER_YIELD * CHUNK_BYTES // 4)))
            running.cancel()
            assert counter.turns >= 9

    asyncio.run(main())


def test_a_request_that_is_cancelled_before_its_first_byte_leaves_the_link_alone() -> None:
    async def main() -> None:
        async with open_tcp_links() as (sender, receiver):
            sender.pause_writing()  # type: ignore[attr-defined]
            sending = asyncio.create_task(sender.send(Frame("never", 0)))
            await asyncio.sleep(0)
            sending.cancel()
            await asyncio.wait([sending])
            sender.resume_writing()  # type: ignore[attr-defined]
            await sender.send(Frame("message", 1))
            assert (await receiver.recv()).kind == "message"

    asyncio.run(main())


def test_a_burst_ends_at_the_first_write_that_fails(caplog):
    """asyncio reports the failure only in its next turn, and until then it warns of each further write."""

    async def send_to_broken_socket():
        async with open_tcp_links() as (sender, _):
            shut_down_socket(sender._transport.get_extra_info("socket"))
            with pytest.raises(LinkClosed, match="Broken pipe"):
                await sender.send(Frame("arrays", 0, [torch.ones(3) for _ in range(FRAME_COUNT)]))

    asyncio.run(send_to_broken_socket())
    assert [record for record in caplog.records if record.name == "asyncio"] == []
