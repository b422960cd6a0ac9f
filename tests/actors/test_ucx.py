"""`ucx://`: the backend contract, access tokens, cleanup and memory budgets. Most tests need ucxx."""

import asyncio
import gc
import importlib.util
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, resolve
from byzflow.actors.backend import Backend
from byzflow.actors.conformance import CHECKS, NAMED, Account, _run_check, doze, echo
from byzflow.actors.remote import LinkBackend
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import ActorError, LinkClosed, WorkerDied
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from byzflow.transport.quota import Budget
from byzflow.transport.wire import PREFIX, Limits, encode_frame
from byzflow_ucx.ucx import UcxBackend
from byzflow_ucx.ucx_link import HEAD_BYTES, UcxLink, load_ucxx
from tests.actors.validated_rounds import REMOTE_LOSS, compute_remote_loss, run_rounds, run_without_pool
from tests.forked import list_forks

ALLOWLIST = (*NAMED.values(), compute_remote_loss)
needs_ucxx = pytest.mark.skipif(importlib.util.find_spec("ucxx") is None, reason="ucxx is not installed")


@pytest.fixture(scope="module")
def key_folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A server and a client that trust each other."""
    root = tmp_path_factory.mktemp("keys")
    keys = {name: Keys.new(name, root / name) for name in ("server", "client")}
    keys["server"].trust("client", keys["client"].certificate)
    keys["client"].trust("server", keys["server"].certificate)
    return {name: peer_keys.folder for name, peer_keys in keys.items()}


@asynccontextmanager
async def run_ucx_server(**options: Any) -> AsyncIterator[ActorServer]:
    async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST, ucx=True, trusted_fabric=True, **options) as server:
        yield server


def make_ucx_worker(server: ActorServer, **options: Any) -> UcxBackend:
    return UcxBackend(server.host, server.port, trusted_fabric=True, **options)


async def start_worker(worker: Backend) -> Any:
    await worker.start("w")
    return worker


async def wait_until(condition: Any) -> None:
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.02)


# ------------------------------------------------------------------------------------------ what is refused


def test_a_network_that_nobody_declared_trusted_is_not_used() -> None:
    for constructor in (lambda: resolve("ucx://127.0.0.1:7000"), lambda: ActorServer("tcp://127.0.0.1:0", ucx=True)):
        with pytest.raises(ActorError, match=r"no encryption.*trusted_fabric=True"):
            constructor()
    with pytest.raises(ActorError, match="expected ucx://host:7000"):
        resolve("ucx://nowhere", trusted_fabric=True)


def test_without_the_package_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    for constructor in (
        lambda: resolve("ucx://127.0.0.1:7000", trusted_fabric=True),
        lambda: ActorServer("tcp://127.0.0.1:0", ucx=True, trusted_fabric=True),
    ):
        with pytest.raises(ActorError, match=r"pip install ucxx-cu13"):
            constructor()


@needs_ucxx
def test_beyond_this_host_the_network_has_to_be_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UCX_NET_DEVICES", raising=False)
    with pytest.raises(ActorError, match="set UCX_NET_DEVICES"):
        UcxBackend("10.0.0.1", 7000, trusted_fabric=True)
    monkeypatch.setenv("UCX_NET_DEVICES", "mlx5_0:1")
    with pytest.raises(ActorError, match=r"not this host.*keys=DIR"):
        UcxBackend("10.0.0.1", 7000, trusted_fabric=True)


@needs_ucxx
def test_a_server_has_no_ucx_by_default() -> None:
    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST) as server:
            with pytest.raises(ActorError, match=r"no UCX.*--ucx --trusted-fabric"):
                await make_ucx_worker(server).start("w")
        assert "ucxx" not in sys.modules or not list_forks()

    asyncio.run(main())


# ------------------------------------------------------------------------------------------------- it works


@pytest.mark.slow
@needs_ucxx
def test_contract(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with run_ucx_server(keys=key_folders["server"]) as server:
            for check in CHECKS:
                await _run_check(check, lambda: make_ucx_worker(server, keys=key_folders["client"]), {})
            await wait_until(lambda: not server.serving)
            assert not server.refused

    asyncio.run(main())
    assert not list_forks()


@pytest.mark.slow
@needs_ucxx
def test_large_tensors_of_all_dtypes_cross_without_encryption_too() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            worker = await start_worker(make_ucx_worker(server))
            for dtype in (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.uint8):
                x = torch.arange(40_000_000 // dtype.itemsize).to(dtype).reshape(-1, 8)
                result = await worker.call(echo, (x,))
                assert (result.dtype, result.shape) == (x.dtype, x.shape)
                assert torch.equal(result, x)
            layers = {f"layer{k}": torch.full((k % 7, 3), float(k)) for k in range(300)}
            result = await worker.call(echo, (layers,))
            assert all(torch.equal(result[name], array) for name, array in layers.items())
            for length in (HEAD_BYTES - 100, HEAD_BYTES, 3 * HEAD_BYTES, 60_000):  # headers of one message and of two
                assert await worker.call(echo, ("x" * length,)) == "x" * length
            tiny_arrays = [np.zeros(0), np.arange(1, dtype=np.int8), np.zeros((2, 0, 3))]
            assert [array.shape for array in await worker.call(echo, (tiny_arrays,))] == [
                array.shape for array in tiny_arrays
            ]
            await worker.close()
            await wait_until(lambda: not server.serving)
            assert not server.refused

    asyncio.run(main())


@pytest.mark.slow
@needs_ucxx
def test_several_workers_of_a_pool_work_at_once() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            url = server.url.replace("tcp", "ucx", 1)
            async with ActorPool([ActorPoolConfig(url, 2, options={"trusted_fabric": True})]) as pool:
                x = torch.randn(300_001)
                result = await pool.run_many([SubTask(echo, (x + k,)) for k in range(20)])
                assert all(torch.equal(array, x + k) for k, array in enumerate(result))
            await wait_until(lambda: not server.serving)
            assert not server.refused

    asyncio.run(main())


@pytest.mark.slow
@needs_ucxx
def test_nothing_is_left_behind() -> None:
    def count_open_files() -> int:
        gc.collect()
        return len(os.listdir("/proc/self/fd"))

    async def main() -> None:
        async with run_ucx_server() as server:
            worker = await start_worker(make_ucx_worker(server))
            assert await worker.call(echo, (1,)) == 1
            await worker.close()

    asyncio.run(main())
    before = count_open_files()
    asyncio.run(main())
    assert count_open_files() <= before
    assert not list_forks()
    assert not [thread for thread in threading.enumerate() if "UCX" in thread.name]


# ----------------------------------------------------------------------------------- who and what is let in


@pytest.mark.slow
@needs_ucxx
def test_only_the_token_opens_and_only_once() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            client = make_ucx_worker(server)
            control = await client.dial_server("w")
            port, token = await client.receive_port_and_token(control)
            ucxx = await load_ucxx()

            async def connect_with_token(sent_token: bytes) -> Any:
                endpoint = await ucxx.create_endpoint("127.0.0.1", port, connect_timeout=30)
                if sent_token:
                    await endpoint.send(sent_token)
                return endpoint

            def get_refusal_counts() -> dict[str, int]:
                return {} if not server.refused else next(iter(server.refused.values()))

            strangers = [await connect_with_token(sent_token) for sent_token in (b"", bytes(32), b"short", b"x" * 100)]
            await wait_until(lambda: sum(get_refusal_counts().values()) == 4)  # the silent one after a while
            assert get_refusal_counts() == {"a wrong token": 2, "no token": 2}
            link = UcxLink(await connect_with_token(token), Limits(), "server", Budget(1 << 20), control)
            assert (await link.recv()).kind == "handshake"  # who has it is let in all the same
            strangers.append(await connect_with_token(token))
            await wait_until(lambda: "a token that was used" in get_refusal_counts())
            assert sum(get_refusal_counts().values()) == 5
            for stranger in strangers:
                await stranger.close()
            await link.close()
            await wait_until(lambda: not server.serving)

    asyncio.run(main())


HOSTILE_BYTES = {
    "another program": b"GET / HTTP/1.1",
    "an endless body": PREFIX.pack(b"bzf1", 10, 2**63),
    "a header that is not there": PREFIX.pack(b"bzf1", 100, 0),
    "a frame from later": PREFIX.pack(b"bzf1", 10, 0) + msgspec.msgpack.encode([7, "x", 1, None, []]),
    "too long": b"x" * 2 * HEAD_BYTES,
}


@pytest.mark.slow
@needs_ucxx
def test_hostile_frames_end_their_own_worker_alone() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            honest = await start_worker(make_ucx_worker(server))
            for name, message in HOSTILE_BYTES.items():
                hostile = await start_worker(make_ucx_worker(server))
                await get_ucx_link(hostile)._endpoint.send(message)
                with pytest.raises(WorkerDied):
                    await hostile.call(doze, (10.0,))
                assert await honest.call(echo, (name,)) == name
                await hostile.close()
            await wait_until(lambda: server.serving == 1)
            await honest.close()
            reasons = [reason for counts in server.refused.values() for reason in counts]
            assert len(reasons) == len(HOSTILE_BYTES) - 1, reasons  # UCX itself refuses what is too long

    asyncio.run(main())


def get_ucx_link(worker: LinkBackend) -> UcxLink:
    assert worker._rpc is not None
    assert isinstance(worker._rpc.link, UcxLink)
    return worker._rpc.link


@pytest.mark.slow
@needs_ucxx
def test_a_body_that_is_shorter_than_announced_shows_nothing_of_the_receiver() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            worker = await start_worker(make_ucx_worker(server))
            link = get_ucx_link(worker)
            ones = await worker.call(echo, (np.ones(1000, np.uint8),))  # memory that was used
            assert ones.sum() == 1000
            send, sizes = link._endpoint.send, []

            async def send_truncated(piece: Any) -> None:
                sizes.append(len(piece))
                await send(piece[:8] if len(piece) == 1000 else piece)

            link._endpoint.send = send_truncated
            result = await worker.call(echo, (np.ones(1000, np.uint8),))
            assert 1000 in sizes
            assert result.sum() == 8
            await worker.close()

    asyncio.run(main())


@pytest.mark.slow
@needs_ucxx
def test_the_death_of_a_process_leaves_the_server_and_the_others() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            plain = await start_worker(TcpBackend(server.host, server.port))
            other = await start_worker(make_ucx_worker(server))
            earlier_pids = set(list_forks())
            worker = await start_worker(make_ucx_worker(server))
            (pid,) = set(list_forks()) - earlier_pids
            number, _ = await worker.create(Account, (), {})
            waiting = asyncio.create_task(worker.invoke(number, "wait", (), {}))
            await asyncio.sleep(0.1)
            os.kill(pid, signal.SIGKILL)
            with pytest.raises(WorkerDied):
                async with asyncio.timeout(300):
                    await waiting
            with pytest.raises(WorkerDied):
                await worker.call(echo, (1,))
            assert await plain.call(echo, (2,)) == 2
            assert await other.call(echo, (3,)) == 3
            fresh = await start_worker(make_ucx_worker(server))
            assert await fresh.call(echo, (torch.ones(100_000),)) is not None
            for backend in (plain, other, worker, fresh):
                await backend.close()
            await wait_until(lambda: not server.serving)
            refusals = [reason for reasons in server.refused.values() for reason in reasons]
            assert refusals == ["the UCX process of a worker died, with code -9"]

    asyncio.run(main())
    assert not list_forks()


@pytest.mark.slow
@needs_ucxx
def test_a_call_that_is_cancelled_while_its_arrays_are_sent_leaves_the_link_whole() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            worker = await start_worker(make_ucx_worker(server))
            x = torch.randn(5_000_000)
            for pause in (0.0, 0.001, 0.01):
                task = asyncio.create_task(worker.call(echo, (x,)))
                await asyncio.sleep(pause)
                task.cancel()
                await asyncio.wait([task])
            assert torch.equal(await worker.call(echo, (x,)), x)
            await worker.close()

    asyncio.run(main())


@pytest.mark.slow
@needs_ucxx
def test_frames_arrive_whole_and_in_order() -> None:
    async def main() -> None:
        async with run_ucx_server() as server:
            worker = await start_worker(make_ucx_worker(server))
            link = get_ucx_link(worker)
            result = await asyncio.gather(*(worker.call(echo, ([k, torch.full((k * 997,), k)],)) for k in range(60)))
            assert all(number == k and bool((x == k).all()) for k, (number, x) in enumerate(result))
            assert link.frames_in == 61  # and the handshake
            await worker.close()
            with pytest.raises(Exception, match="closed"):
                await link.send(Frame("x", 1))

    asyncio.run(main())


# --------------------------------------------------------------------------------- the budget, without UCX


class FakeUcxEndpoint:
    """What a link knows of UCX: messages one after the other into memory that it gives."""

    def __init__(self, *frames: Frame) -> None:
        self.messages: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.requested_bytes = 0  # bytes of arrays
        for sequence, frame in enumerate(frames):
            head, bodies, _ = encode_frame(frame, sequence, Limits())
            for message in (head.ljust(HEAD_BYTES, b"\0"), *map(bytes, bodies)):
                self.messages.put_nowait(message)

    async def recv(self, memory: Any) -> None:
        self.requested_bytes += len(memory) if len(memory) != HEAD_BYTES else 0
        message = await self.messages.get()
        if message is None:
            raise ConnectionError("aborted")
        memoryview(memory)[: len(message)] = message

    def abort(self) -> None:
        self.messages = asyncio.Queue()
        self.messages.put_nowait(None)


async def yield_to_event_loop() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


def test_all_links_of_a_peer_have_one_budget() -> None:
    async def main() -> None:
        frames = [Frame("x", k, np.full(1000, k, np.uint8)) for k in range(4)]
        budget = Budget(2500)  # room for two frames of 1024 bytes
        ends = [FakeUcxEndpoint(*frames), FakeUcxEndpoint(*frames)]
        links = [UcxLink(end, Limits(), "peer", budget) for end in ends]
        await yield_to_event_loop()
        assert (budget.used, sum(end.requested_bytes for end in ends)) == (2048, 2000)

        async def receive_and_check_frames(link: UcxLink) -> None:
            for k in range(4):
                frame = await link.recv()
                assert (frame.number, frame.body.tolist()) == (k, [k] * 1000)
                assert budget.used <= budget.total

        await asyncio.wait_for(asyncio.gather(*map(receive_and_check_frames, links)), 300)
        assert budget.used == 0
        for end in ends:
            end.messages.put_nowait(None)
        for link in links:
            with pytest.raises(LinkClosed, match="peer is gone"):
                await link.recv()
            await link.close()

    asyncio.run(main())


def test_a_link_that_ends_gives_its_bytes_back_and_waits_no_longer() -> None:
    async def main() -> None:
        frames = [Frame("x", k, np.ones(1000, np.uint8)) for k in range(3)]
        budget = Budget(1500)
        first, second, third = (UcxLink(FakeUcxEndpoint(*frames), Limits(), "peer", budget) for _ in range(3))
        await yield_to_event_loop()
        assert budget.used == 1024
        await second.close()  # which waits for room
        await first.close()
        await yield_to_event_loop()
        assert budget.used == 1024
        assert (await third.recv()).number == 0
        await third.close()
        assert budget.used == 0
        large = UcxLink(FakeUcxEndpoint(Frame("x", 0, np.ones(2000, np.uint8))), Limits(), "peer", budget)
        with pytest.raises(LinkClosed, match=r"peer.*invalid frame: 2048 bytes"):
            await large.recv()
        assert len(large.refused) == 1
        await large.close()
        assert budget.used == 0

    asyncio.run(main())


@needs_ucxx
@pytest.mark.parametrize("ucx", [False, True])
def test_the_server_says_that_ucx_listens_on_all_addresses(ucx: bool, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", ucx=ucx, trusted_fabric=ucx):
            assert ("all addresses" in caplog.text) == ucx

    asyncio.run(main())


@needs_ucxx
@pytest.mark.slow
def test_a_worker_computes_the_losses_of_a_server() -> None:
    async def main() -> Any:
        async with run_ucx_server() as server:
            config = ActorPoolConfig(f"ucx://{server.host}:{server.port}", options={"trusted_fabric": True})
            async with ActorPool(config) as pool:
                return await asyncio.to_thread(run_rounds, pool=pool, server_loss=REMOTE_LOSS)

    assert asyncio.run(main()) == run_without_pool()
