"""A node that shuts down delivers its last messages first, and leaves no socket open."""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.federation.processes import process_roles, worker_process
from byzflow.federation.processes.process_roles import Peer, Server, Worker
from byzflow.peers.network.description_frames import check_bytes, make_pending_contract
from byzflow.peers.network.protocol import Contract
from byzflow.peers.network.tcp import NetworkMode, TcpNetwork
from byzflow.topology.topology import Topology
from byzflow.transport.hub import Hub
from byzflow.transport.socket_link import SocketLink
from tests.federation.remote_runs import (
    create_trusted_keys,
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
    wait_until,
)

LARGE_MESSAGE_BYTES = 4 << 20  # bytes


def run_with_timeout(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(asyncio.wait_for(main(), 300))


async def yield_to_other_tasks() -> None:
    """Let all tasks do what needs no clock."""
    for _ in range(200):
        await asyncio.sleep(0)


def make_tcp_network_pair(
    contracts: list[Contract], received: list[Message], folder: Path | None = None, **options: Any
) -> list[TcpNetwork]:
    """Return the networks of node 0, which listens, and of node 1, which dials. With a folder they use TLS."""
    url, graph = f"tcp://127.0.0.1:{free_port()}", Topology((0, 1), ((0, 1),))
    keys = {} if folder is None else create_trusted_keys(folder, "0", "1")
    accepts = {"bytes": (check_bytes, received.append)}
    options |= {"mode": NetworkMode(has_rounds=False), "names": {"0": 0, "1": 1}}
    return [
        TcpNetwork(0, graph, contracts[0], accepts, listen=url, keys=keys.get("0"), **options),
        TcpNetwork(1, graph, contracts[1], accepts, dial={0: url}, keys=keys.get("1"), **options),
    ]


CONTRACTS = [make_pending_contract("run", {})] * 2


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_a_node_leaves_after_its_last_message_has_arrived(tmp_path: Path, tls: bool) -> None:
    async def main() -> None:
        received: list[Message] = []
        listener, dialler = make_tcp_network_pair(CONTRACTS, received, tmp_path if tls else None, linger=300)
        async with listener:
            async with dialler:
                watching = asyncio.create_task(dialler.run())
                await wait_until(lambda: dialler.lines)
                dialler.post([0], "bytes", torch.ones(LARGE_MESSAGE_BYTES, dtype=torch.uint8))
                watching.cancel()  # the links that the node has dialled must stay open
            await wait_until(lambda: not listener.lines)
        assert [len(message.value) for message in received] == [LARGE_MESSAGE_BYTES]
        assert not listener.refused

    run_with_timeout(main)


def test_a_node_that_reads_nothing_holds_the_other_only_for_a_limited_time() -> None:
    async def main() -> None:
        listener, dialler = make_tcp_network_pair(CONTRACTS, [], linger=0.01)
        async with listener, dialler:
            await wait_until(lambda: dialler.lines)
            listener.lines[1].link._transport.pause_reading()
            link = dialler.lines[0].link
            dialler.post([0], "bytes", torch.ones(LARGE_MESSAGE_BYTES, dtype=torch.uint8))
        assert not link.open

    run_with_timeout(main)


def test_a_sender_waits_no_longer_for_room_in_a_link_that_has_ended() -> None:
    async def main() -> None:
        listener, dialler = make_tcp_network_pair(CONTRACTS, [])
        async with listener, dialler:
            await wait_until(lambda: dialler.lines)
            dialler.lines[0].link.pause_writing()
            for _ in range(8):
                dialler.post([0], "bytes", torch.ones(1, dtype=torch.uint8))
            dialler.most = 1
            waiting = asyncio.create_task(dialler.wait_for_room(1, 0))
            await yield_to_other_tasks()
            assert not waiting.done()
            dialler.disconnect(0, "cut off")
            await yield_to_other_tasks()
            assert waiting.done()

    run_with_timeout(main)


@pytest.mark.parametrize("giver", [0, 1], ids=["listens", "dials"])
def test_the_link_that_carries_a_description_stays_until_it_is_read(
    giver: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The giver closed it after a pause, which is too short for a slow link. Here pauses take no time."""
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(0))

    async def main() -> None:
        contracts = [*CONTRACTS]
        contracts[giver] = Contract("run", "model", 1, terms={"data.description": "agreed"})
        pair, descriptions = make_tcp_network_pair(contracts, []), list[bytes]()
        receiver = pair[1 - giver]
        pair[giver].description = b"description"
        receiver.on_description = lambda node, data: descriptions.append(data)
        held: list[SocketLink] = []
        enqueue = SocketLink._enqueue_frame

        def hold_description_frame(link: SocketLink, frame: Any, size: int) -> None:
            if frame.kind == "description" and not held:
                held.extend([link, *chain(*pair[giver].hub.links.values())])
                link._transport.pause_reading()
            else:
                enqueue(link, frame, size)

        monkeypatch.setattr(SocketLink, "_enqueue_frame", hold_description_frame)
        async with pair[0], pair[1]:
            await wait_until(lambda: held)
            await yield_to_other_tasks()
            assert [link.open for link in held] == [True, True]
            held[0]._transport.resume_reading()
            await wait_until(lambda: descriptions)
        assert descriptions[0] == b"description"

    run_with_timeout(main)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_a_hub_that_closes_leaves_no_connection_open_that_has_just_come(tmp_path: Path, tls: bool) -> None:
    keys = create_trusted_keys(tmp_path, "hub", "other")["hub"] if tls else None

    async def is_closed_with_the_hub(steps: int) -> bool:
        with socket.socket() as client:
            async with Hub("tcp://127.0.0.1:0", lambda link: link.recv(), keys=keys) as hub:
                client.connect((hub.host, hub.port))
                for _ in range(steps):
                    await asyncio.sleep(0)
            client.settimeout(5)  # this blocks the event loop, so nothing closes the socket later
            try:
                with suppress(ConnectionResetError):
                    while client.recv(1000):
                        pass
            except TimeoutError:
                return False
        return True

    async def main() -> None:
        assert [steps for steps in range(8) if not await is_closed_with_the_hub(steps)] == []

    run_with_timeout(main)


class LastStepStallingServer(Server):
    """A server whose link to worker 2 takes no more bytes from the last step on, until `held` resumes."""

    held: SocketLink

    async def step(self, vector: Any) -> None:
        await super().step(vector)
        if self.next == self.deployment.total:
            self.held = self.network.lines[2].link
            self.held.pause_writing()


@pytest.fixture
def _zero_server_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DIGEST_TIMEOUT_S", "DISCONNECT_TIMEOUT_S"):
        monkeypatch.setattr(process_roles, name, 0.0)


@pytest.mark.usefixtures("_zero_server_timeouts")
def test_the_server_stays_until_the_last_step_has_crossed_a_slow_link() -> None:
    async def main() -> None:
        deployment, lines = (
            make_deployment_from_settings(make_star_settings(free_port(), federation={"rounds": 1, "quorum": 3})),
            list[str](),
        )
        server = LastStepStallingServer(deployment, say=lines.append)
        serving = asyncio.create_task(server.run())
        working = asyncio.gather(*(Worker(deployment, id).run() for id in range(3)))
        await wait_until(lambda: serving.done() or any("waiting up to" in line for line in lines))
        assert not serving.done()
        server.held.resume_writing()
        assert {outcome.digest for outcome in await working} == {(await serving).digest}

    run_with_timeout(main)


@pytest.mark.usefixtures("_zero_server_timeouts")
def test_a_worker_that_takes_no_last_step_holds_the_server_only_for_its_patience() -> None:
    async def main() -> None:
        port, federation_keys = free_port(), {"rounds": 1, "quorum": 3}
        deployment, short_patience = (
            make_deployment_from_settings(make_star_settings(port, federation=federation_keys)),
            make_deployment_from_settings(make_star_settings(port, federation=federation_keys | {"patience": 0.01})),
        )
        server = LastStepStallingServer(
            deployment, sinks=[lambda report: setattr(server, "common", short_patience.run)]
        )
        server.network._linger = 0.0
        working = asyncio.gather(*(Worker(deployment, id).run() for id in range(3)))
        assert (await server.run()).rounds == 1
        assert not working.done()
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

    run_with_timeout(main)


@pytest.mark.usefixtures("_zero_server_timeouts")
def test_a_worker_takes_the_model_that_it_asked_for_just_before_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_process, "LAST_STEPS_TIMEOUT_S", 10.0)

    class StepIgnoringWorker(Worker):
        """It misses the last step. Its request for the model crosses the server's "stop"."""

        def _handle_step(self, message: Message) -> None:
            pass

        def _handle_stop(self, message: Message) -> None:
            super()._handle_stop(message)
            self.network.post(["server"], "sync", None, 0)

    async def main() -> None:
        deployment = make_deployment_from_settings(
            make_star_settings(free_port(), federation={"rounds": 1, "quorum": 3})
        )
        processes = [
            Server(deployment),
            Worker(deployment, 0),
            Worker(deployment, 1),
            StepIgnoringWorker(deployment, 2),
        ]
        outcomes = await asyncio.gather(*(process.run() for process in processes))
        assert len({(outcome.rounds, outcome.digest) for outcome in outcomes}) == 1

    run_with_timeout(main)


def test_a_peer_that_is_cut_off_in_the_last_round_gets_the_last_vector() -> None:
    class DisconnectingPeer(Peer):
        """Its last vector does not leave, and the link ends after its last round."""

        def _on_connect(self, node: Any) -> None:
            super()._on_connect(node)
            if not self.history:
                self.network.lines[node].link.pause_writing()

        async def _on_round_end(self, number: int, seconds: float) -> None:
            await super()._on_round_end(number, seconds)
            self.network.disconnect(0, "cut off")
            await self._wait_until(lambda: not self.network.lines, None)

    async def main() -> None:
        federation_keys = {"rounds": 1, "deadline": 300.0}
        deployment = make_deployment_from_settings(
            make_gossip_settings(honest=2, federation=federation_keys, aggregation={"aggregator": "mean", "f": 0})
        )
        outcomes = await asyncio.gather(Peer(deployment, 0).run(), DisconnectingPeer(deployment, 1).run())
        assert [outcome.rounds for outcome in outcomes] == [1, 1]

    run_with_timeout(main)
