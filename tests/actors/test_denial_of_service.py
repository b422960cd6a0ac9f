"""Slow, idle and flooding peers of an actor server do not disturb an honest peer."""

import asyncio
import resource
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from byzflow.actors.conformance import echo
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.transport import hub, socket_link
from byzflow.transport.keys import Keys
from byzflow.transport.wire import PREFIX
from tests.actors.tcp_server import run_actor_server
from tests.campaigns import overload
from tests.campaigns.fuzz import ALLOWLIST


async def wait_for_close(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), 300)


@pytest.mark.slow
def test_slow_and_silent_peers_are_closed_and_the_honest_served(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_link, "HEARTBEAT_INTERVAL_S", 0.2)
    monkeypatch.setattr(socket_link, "SILENCE_TIMEOUT_S", 1.0)

    async def main() -> None:
        async with run_actor_server() as server:
            honest = TcpBackend(server.host, server.port)
            await honest.start("honest")
            monkeypatch.setattr(hub, "HANDSHAKE_TIMEOUT_S", 1.0)  # of those who come now

            async def send_header_slowly() -> None:  # a byte now and then, for as long as it may
                reader, writer = await asyncio.open_connection(server.host, server.port)
                reading = asyncio.create_task(wait_for_close(reader))
                writer.write(PREFIX.pack(b"bzf1", 4000, 0))
                while not reading.done():
                    writer.write(b"\0")
                    await asyncio.sleep(0.05)
                writer.close()
                await reading

            async def connect_and_stay_silent() -> None:
                reader, writer = await asyncio.open_connection(server.host, server.port)
                await wait_for_close(reader)
                writer.close()

            await asyncio.gather(
                *(send_header_slowly() for _ in range(20)), *(connect_and_stay_silent() for _ in range(20))
            )
            assert await honest.call(echo, ("served",)) == "served"
            while server.serving > 1:
                await asyncio.sleep(0.01)
            assert server.serving == 1
            await honest.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_thousand_idle_connections_cost_little(tmp_path: Path) -> None:
    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST, connections=64) as server:
            honest = TcpBackend(server.host, server.port)
            await honest.start("honest")
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            writers = []
            for _ in range(1000):
                _, writer = await asyncio.open_connection(server.host, server.port)
                writers.append(writer)
                assert server.serving <= 64
            assert await honest.call(echo, (1,)) == 1
            assert sum(sum(reasons.values()) for reasons in server.refused.values()) >= 900
            assert len(server.refused) <= 1001
            assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 50_000  # KB, both ends
            for writer in writers:
                writer.close()
            await honest.close()

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit < 2500:
        pytest.skip(f"only {limit} files may be open")
    asyncio.run(main())


@pytest.mark.medium
def test_half_a_handshake_is_closed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(hub, "HANDSHAKE_TIMEOUT_S", 0.5)
    keys = Keys.new("server", tmp_path)

    async def main() -> None:
        async with run_actor_server(keys=keys.folder) as server:
            reader, writer = await asyncio.open_connection(server.host, server.port)
            writer.write(b"\x16\x03\x01")
            await wait_for_close(reader)
            writer.close()
            assert server.serving == 0

    asyncio.run(main())


@pytest.mark.slow
def test_a_flood_of_frames_is_read_no_faster_than_it_is_answered() -> None:
    """The peer never takes an answer: it is closed or has to wait, and memory stays."""

    async def main() -> None:
        async with run_actor_server() as server:
            honest = TcpBackend(server.host, server.port)
            await honest.start("honest")
            flooder: Any = TcpBackend(server.host, server.port)
            await flooder.start("flooder")
            flooder._rpc.link._transport.pause_reading()
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            calls = [asyncio.create_task(flooder.call(echo, ("x" * 30_000,))) for _ in range(3000)]
            await asyncio.sleep(1.0)
            assert await honest.call(echo, ("served",)) == "served"
            assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 250_000  # KB, most of it the flooder's
            await flooder.close()
            await asyncio.gather(*calls, return_exceptions=True)
            await honest.close()

    asyncio.run(main())


@pytest.mark.slow
def test_an_honest_peer_is_served_while_everything_hostile_happens_at_once() -> None:
    """Strangers, a flood, a silent peer and an endless call; the long form is `python -m tests.campaigns.overload`."""
    report = asyncio.run(overload.measure_server_under_attack(seconds=2.0, strangers=200))
    assert not report.faults
