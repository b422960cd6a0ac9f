"""Sessions: a client reconnects to its worker after the connection broke."""

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest

from byzflow.actors import peer_process, resolve
from byzflow.actors.conformance import Account
from byzflow.actors.ref import spawn
from byzflow.actors.remote import LinkBackend
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import ActorError, WorkerDied
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits
from tests.actors.tcp_server import run_actor_server
from tests.campaigns.fuzz import ALLOWLIST
from tests.transport.certificates import make_trusted_key_folders
from tests.transport.hub_links import wait_until


@pytest.fixture(scope="module")
def key_folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return make_trusted_key_folders(tmp_path_factory.mktemp("keys"))


def break_all_links(server: ActorServer) -> None:
    for links in server.links.values():
        for link in links:
            link.refuse("the network broke")


def get_call_count() -> int:
    """How often `SlowCallCounter` has run in this process."""
    return SlowCallCounter.runs


class SlowCallCounter:
    """Counts, and takes its time."""

    remote_methods = ("count_and_sleep",)
    runs = 0

    async def count_and_sleep(self, seconds: float) -> int:
        SlowCallCounter.runs += 1
        await asyncio.sleep(seconds)
        return SlowCallCounter.runs


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "TLS"])
def test_objects_survive_a_reconnection(encrypted: bool, key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with run_actor_server(keep=5.0, keys=key_folders["server"] if encrypted else None) as server:
            worker: Any = resolve(server.url, keep=5.0, **({"keys": key_folders["one"]} if encrypted else {}))
            await worker.start("w")
            account = await spawn(Account, 5.0, backend=worker)
            for k in range(3):
                assert await account.add(1.0) == 6.0 + k
                lost: Any = worker._rpc
                break_all_links(server)
                await wait_until(lambda lost=lost: lost.has_ended)  # then the next call waits
            assert await account.add(1.0) == 9.0
            await worker.close()
            with pytest.raises(WorkerDied):
                await account.add(1.0)

    asyncio.run(main())


@pytest.mark.slow
def test_a_call_under_way_runs_at_most_once() -> None:
    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=[SlowCallCounter, get_call_count], keep=5.0) as server:
            worker = resolve(server.url, keep=5.0)
            await worker.start("w")
            other = resolve(server.url)  # without keys it is served by the same process
            await other.start("other")
            counter = await spawn(SlowCallCounter, backend=worker)
            call = asyncio.create_task(counter.count_and_sleep(3600.0))
            async with asyncio.timeout(300):
                while await other.call(get_call_count) < 1:
                    await asyncio.sleep(0.01)
            await other.close()
            break_all_links(server)
            with pytest.raises(WorkerDied):
                await call
            assert await counter.count_and_sleep(0.0) == 2
            await worker.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_lost_session_raises() -> None:
    async def main() -> None:
        async with run_actor_server(keep=300.0) as server:
            worker = resolve(server.url, keep=300.0)
            await worker.start("w")
            account = await spawn(Account, 5.0, backend=worker)
            port = server.port
        async with ActorServer(f"tcp://127.0.0.1:{port}", allow=ALLOWLIST, keep=300.0):  # restarted
            with pytest.raises(WorkerDied, match=r"server was restarted"):
                await account.add(1.0)
            await worker.close()
        async with run_actor_server(keep=0.1) as server:
            worker: Any = resolve(server.url, keep=0.3)
            await worker.start("w")
            account = await spawn(Account, 5.0, backend=worker)
            server._server.close()
            break_all_links(server)
            await wait_until(lambda: worker._rpc.has_ended)
            with pytest.raises(WorkerDied, match=r"not reached.*0\.3 s"):
                await account.add(1.0)
            await worker.close()
        async with run_actor_server() as server:
            worker = resolve(server.url, keep=1.0)
            with pytest.raises(ActorError, match=r"no workers.*--keep"):
                await worker.start("w")
            assert worker._rpc.has_ended

    asyncio.run(main())


@pytest.mark.slow
def test_a_token_is_of_use_to_its_owner_alone(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with run_actor_server(keep=5.0, keys=key_folders["server"]) as server:
            owner: Any = TcpBackend(server.host, server.port, keys=key_folders["one"], keep=5.0)
            other_peer: Any = TcpBackend(server.host, server.port, keys=key_folders["two"])
            for worker in (owner, other_peer):
                await worker.start("w")
            account = await spawn(Account, 5.0, backend=owner)
            for token in (owner._token, "", "0" * 32):
                with pytest.raises(ActorError, match=r"no worker.*token"):
                    await other_peer._send_request("rejoin", token)
            with pytest.raises(ActorError, match="has no object 1"):
                await other_peer.invoke(1, "add", (1.0,), {})
            assert await account.add(1.0) == 6.0
            await owner.close()
            await other_peer.close()

    asyncio.run(main())


class InProcessPeerBackend(LinkBackend):
    """A worker of a peer's process, which here is this one."""

    scheme, trusted = "inside", False
    from_url = None  # type: ignore[assignment]

    def __init__(self, peer_workers: peer_process._PeerWorkers) -> None:
        super().__init__()
        self.peer_workers = peer_workers

    async def connect(self, name: str) -> SocketLink:
        owner_socket, worker_socket = socket.socketpair()
        self.serving = asyncio.create_task(self.peer_workers.serve(worker_socket))
        link = await peer_process._wrap_socket(owner_socket, Limits(), Budget(1 << 20))
        await link.send(Frame(peer_process.WORKER_NAME_KIND, 1, name))
        return link


async def start_peer_workers(count: int, keep: float, max_sessions: int) -> tuple[list[Any], dict[str, Any]]:
    """Workers of one peer, and the sessions that they may have."""
    limits = peer_process.PeerLimits((), Limits(), 1 << 20, 1 << 30, 3600.0, keep, max_sessions, 5.0)
    process = peer_process._PeerWorkers(limits)
    workers = [InProcessPeerBackend(process) for _ in range(count)]
    for worker in workers:
        await worker.start("w")
    return workers, process._sessions._sessions


def test_waiting_workers_of_one_peer_are_limited() -> None:
    async def main() -> None:
        workers, sessions = await start_peer_workers(8, keep=300.0, max_sessions=3)
        tokens = [await worker._send_request("keep") for worker in workers]
        for worker in workers:
            await worker.close()
            await worker.serving
        assert list(sessions) == tokens[-3:]
        for session in sessions.values():
            assert session.expiry is not None
            session.expiry.cancel()

    asyncio.run(main())


@pytest.mark.medium
def test_a_link_that_rejoins_many_workers_or_its_own_keeps_none_for_ever() -> None:
    """A link that rejoins its own worker stays open, and the worker ends once."""

    async def main() -> None:
        workers, sessions = await start_peer_workers(4, keep=0.3, max_sessions=32)
        tokens = [await worker._send_request("keep") for worker in workers[:3]]
        await asyncio.gather(*(workers[3]._send_request("rejoin", token) for token in tokens))
        with pytest.raises(ActorError, match="already on this link"):
            await workers[3]._send_request("rejoin", tokens[2])
        await workers[3].close()
        await wait_until(lambda: not sessions)
        for worker in workers:
            await worker.close()
            await worker.serving

    asyncio.run(main())


@pytest.mark.slow
def test_another_trusted_peer_cannot_take_the_place_of_a_server(tmp_path: Path) -> None:
    """Neither at first, where the name is given, nor when a link is dialled again."""
    keys = {name: Keys.new(name, tmp_path / name) for name in ("lab", "rival", "me")}
    for name in ("lab", "rival"):
        keys["me"].trust(name, keys[name].certificate)
        keys[name].trust("me", keys["me"].certificate)

    async def main() -> None:
        options = {"keys": keys["me"].folder, "keep": 5.0}
        async with run_actor_server(keep=5.0, keys=keys["lab"].folder) as lab:
            worker: Any = TcpBackend(lab.host, lab.port, **options)
            await worker.start("w")
            account = await spawn(Account, 5.0, backend=worker)
            port = lab.port
        async with ActorServer(f"tcp://127.0.0.1:{port}", allow=ALLOWLIST, keep=5.0, keys=keys["rival"].folder):
            with pytest.raises(WorkerDied, match=f"127.0.0.1:{port}.*rival, expected lab"):
                await account.add(1.0)
            await worker.close()
            with pytest.raises(ActorError, match="rival, expected lab"):
                await TcpBackend("127.0.0.1", port, **options, peer="lab").start("w")
            other: Any = TcpBackend("127.0.0.1", port, **options, peer="rival")
            await other.start("w")
            await other.close()

    asyncio.run(main())
