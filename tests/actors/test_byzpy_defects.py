"""Rules for actors that ByzPy does not keep."""

import ast
import asyncio
import gc
import os
import pickle
import signal
import sys
import threading
import time
from collections import namedtuple
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar
from weakref import WeakSet

import numpy as np
import pytest
import torch

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, here, resolve
from byzflow.actors.backend import Backend
from byzflow.actors.conformance import Account, _check_calls_on_one_object_are_serial, doze, echo, fail, wait_for
from byzflow.actors.mailbox import Message
from byzflow.actors.process import ProcessBackend
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import ActorError, MailboxFull, MessageTimeout, WireError, WorkerDied
from byzflow.registry.plugins import installed
from byzflow.testing import make_sample_extras
from byzflow.transport import socket_link
from byzflow.transport.wire import PREFIX
from tests.campaigns.faults import count_held_resources
from tests.campaigns.frames import MAGIC
from tests.campaigns.fuzz import ALLOWLIST
from tests.campaigns.proxy import FaultInjectingProxy
from tests.core.source_code import OBJECT_TRANSPORT_FILE, ROOT, iter_imported_names
from tests.graph.aggregator_arguments import REQUIRED_ARGUMENTS

TIMEOUT_S = 300  # seconds after which something that must happen has not
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="memory file descriptors are Linux's")
WORKER_KINDS = ["thread", pytest.param("process", marks=needs_linux), "tcp"]


@asynccontextmanager
async def open_worker(kind: str, **allow: Any) -> AsyncIterator[Backend]:
    """A started worker of one of KINDS."""
    async with ActorServer("tcp://127.0.0.1:0", allow=[*ALLOWLIST, *allow.values()]) as server:
        worker = resolve(server.url if kind == "tcp" else f"{kind}:")
        await worker.start("w")
        try:
            yield worker
        finally:
            await worker.close()


def make_thread_pool(count: int, **options: Any) -> ActorPool:
    return ActorPool([ActorPoolConfig("thread:", count)], **options)


async def wait_until(condition: Any) -> None:
    """Wait until the condition holds."""
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.01)


class FileWritingPickle:
    """Writes a file where it is unpickled."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def __reduce__(self) -> Any:
        return Path.write_text, (self.file, "run")


async def send_bytes_and_await_close(server: ActorServer, data: bytes) -> None:
    """Send the bytes without a handshake, and wait until the server closes the connection."""
    reader, writer = await asyncio.open_connection(server.host, server.port)
    writer.write(data)
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), TIMEOUT_S)
    writer.close()


def test_an_untrusted_peer_runs_and_allocates_nothing(tmp_path: Path) -> None:
    """A stranger's pickle runs no code, and a length header of 4 GiB reserves no memory."""

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST) as server:
            pickled = pickle.dumps(FileWritingPickle(tmp_path / "trap"))
            for data in (
                pickled.ljust(16, b"."),
                len(pickled).to_bytes(4, "big") + pickled,  # as ByzPy's wire has it
                PREFIX.pack(MAGIC, len(pickled), 0) + pickled,
            ):
                await send_bytes_and_await_close(server, data)
            bytes_before = measure_address_space()
            for length in (PREFIX.pack(MAGIC, 2**32 - 1, 0), PREFIX.pack(MAGIC, 16, 2**32)):
                await send_bytes_and_await_close(server, length)
            assert measure_address_space() - bytes_before < 1 << 20
            assert not list(tmp_path.iterdir())
            assert sum(sum(reasons.values()) for reasons in server.refused.values()) == 5

    asyncio.run(main())


def measure_address_space() -> int:
    """Bytes of address space: what was reserved counts, touched or not."""
    return int(Path("/proc/self/statm").read_text().split()[0]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.slow
def test_nobody_reads_anothers_mailbox_or_sends_in_anothers_name() -> None:

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST) as server:
            routes: list[Any] = []

            async def record_route(to: str, message: Message) -> None:
                routes.append((to, message.sender))

            alice, mallory = TcpBackend(server.host, server.port), TcpBackend(server.host, server.port)
            await alice.start("alice", record_route)
            await mallory.start("alice", record_route)  # in the other's name
            await alice.deliver(Message("news", "for alice", "bob"))
            with pytest.raises(MessageTimeout):
                await mallory.receive("news", 0.05)
            assert (await alice.receive("news", TIMEOUT_S)).value == "for alice"
            for forged in (("bob", "news", 1, "carol"), ("bob", "news", 1)):
                with pytest.raises(ActorError, match="no such request: 'route'"):
                    await mallory._send_request("route", *forged)
            assert routes == []
            await alice.close()
            await mallory.close()

    asyncio.run(main())


@pytest.mark.medium
def test_modules_that_read_peer_bytes_reach_no_unpickler() -> None:
    reached: set[str] = set()
    api = ast.parse((ROOT / "byzflow/actors/backend_api.py").read_text())
    homes = {  # a name that `backend_api` hands on counts for the module that defines it
        f"byzflow.actors.backend_api.{alias.asname or alias.name}": f"{node.module}.{alias.name}"
        for node in api.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    waiting = ["byzflow.actors.tcp", "byzflow_ucx.ucx", "byzflow_ucx.ucx_child"]
    while waiting:
        name = waiting.pop()
        home = ROOT / "plugins" if name.startswith("byzflow_ucx") else ROOT
        file = home.joinpath(*name.split(".")).with_suffix(".py")
        if name in reached or not file.exists():
            continue
        reached.add(name)
        imported_names = {
            module
            for module in iter_imported_names(file.read_text())
            if module.startswith(("byzflow.", "byzflow_ucx."))
        }
        imported_names = {homes.get(module, module) for module in imported_names}
        waiting += imported_names | {module.rpartition(".")[0] for module in imported_names}
    assert {"byzflow.transport.wire", "byzflow.actors.rpc", "byzflow_ucx.ucx_link"} <= reached
    assert not {f"byzflow.transport.{OBJECT_TRANSPORT_FILE.stem}", "byzflow.actors.backend_api"} & reached


class CountedAccount(Account):
    """An account of which the server's side knows how many there are."""

    alive: ClassVar[WeakSet[CountedAccount]] = WeakSet()

    def __init__(self, balance: float = 0.0) -> None:
        super().__init__(balance)
        self.alive.add(self)


def count_live_accounts() -> int:
    """How many accounts there are."""
    gc.collect()
    return len(CountedAccount.alive)


@pytest.mark.slow
def test_an_error_of_a_call_costs_neither_the_connection_nor_its_objects() -> None:
    """A lost connection is made again, and the objects of a closed one are freed."""

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=[*ALLOWLIST, CountedAccount, count_live_accounts]) as server:
            worker = TcpBackend(server.host, server.port)
            await worker.start("w")
            number, _ = await worker.create(f"{__name__}:CountedAccount", (5.0,), {})
            with pytest.raises(ValueError, match="no good"):
                await worker.call(fail, ("no good",))
            for k in range(100):
                assert await worker.call(echo, (k,)) == k
            assert await worker.invoke(number, "add", (1.0,), {}) == 6.0
            assert server.serving == 1
            await worker.close()
            pool = ActorPool([ActorPoolConfig(server.url)])
            assert await pool.run_subtask(SubTask(echo, (1,))) == 1
            first = pool.workers["tcp-0"].backend
            assert isinstance(first, TcpBackend)
            assert first._rpc is not None
            await first._rpc.link.close()  # as if the network had
            assert await pool.run_subtask(SubTask(echo, (2,))) == 2  # connected again
            assert pool.workers["tcp-0"].restarts == 1
            await pool.shutdown()
            await wait_until(lambda: server.serving == 0)
            other = TcpBackend(server.host, server.port)  # without keys it is served by the same process
            await other.start("other")
            assert await other.call(count_live_accounts) == 0
            await other.close()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_two_consumers_of_a_workers_channel_lose_no_message(kind: str) -> None:

    async def main() -> None:
        async with open_worker(kind) as worker:

            async def receive_hundred_values() -> list[Any]:
                return [(await worker.receive("numbers", TIMEOUT_S)).value for _ in range(100)]

            consumers = [asyncio.create_task(receive_hundred_values()) for _ in range(2)]
            for k in range(200):
                await worker.deliver(Message("numbers", k))
            first_values, second_values = await asyncio.gather(*consumers)
            assert sorted(first_values + second_values) == list(range(200))

    asyncio.run(main())


@pytest.mark.slow
def test_a_body_that_takes_long_does_not_lose_what_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow body is no silence, and the messages after it arrive."""
    monkeypatch.setattr(socket_link, "HEARTBEAT_INTERVAL_S", 0.1)
    monkeypatch.setattr(socket_link, "SILENCE_TIMEOUT_S", 0.4)

    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0") as server, FaultInjectingProxy(server.port, rate=400_000) as proxy:
            worker = TcpBackend("127.0.0.1", proxy.port)
            await worker.start("w")
            large = torch.randn(100_000)  # 400 KB: more than a second, and longer than any silence is borne
            began = time.perf_counter()
            await asyncio.gather(*(worker.deliver(Message("news", value)) for value in (large, "second", "third")))
            assert time.perf_counter() - began > 2 * socket_link.SILENCE_TIMEOUT_S
            assert torch.equal((await worker.receive("news", TIMEOUT_S)).value, large)  # and all the way back
            assert [(await worker.receive("news", TIMEOUT_S)).value for _ in range(2)] == ["second", "third"]
            assert not server.refused
            await worker.close()

    asyncio.run(main())


WORKER_THREAD_NAMES = ["byzflow-thread-0_0", "byzflow-thread-1_0"]


def test_workers_start_once_however_many_ask_at_once() -> None:
    """Eight calls at once on a new pool of two start two workers."""

    async def main() -> list[threading.Thread]:
        before = set(threading.enumerate())  # threads of other tests may still end
        pool = make_thread_pool(2)
        assert set(threading.enumerate()) <= before
        await asyncio.gather(*(pool.run_subtask(SubTask(echo, (k,))) for k in range(8)))
        started = [thread for thread in set(threading.enumerate()) - before if "-thread-" in thread.name]
        assert sorted(thread.name for thread in started) == WORKER_THREAD_NAMES
        await pool.shutdown()
        await pool.shutdown()
        with pytest.raises(ActorError, match="was shut down"):
            await pool.run_subtask(SubTask(echo, (1,)))
        return started

    for thread in asyncio.run(main()):
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()


def test_configurations_without_a_name_do_not_collide() -> None:
    configs = [ActorPoolConfig("thread:", 2), ActorPoolConfig("thread:", 1), ActorPoolConfig("thread:", name="a")]
    assert list(ActorPool(configs).workers) == ["thread-0", "thread-1", "thread-2", "a-0"]


@pytest.mark.slow
@needs_linux
def test_a_dead_worker_does_not_return_to_the_queue() -> None:
    """Later tasks succeed, whether the worker dies at work or idle."""

    async def main() -> None:
        async with ActorPool([ActorPoolConfig("process:", 2)]) as pool:
            dying = asyncio.create_task(pool.run_subtask(SubTask(doze, (3600.0,), affinity="process-0", require=True)))
            await wait_until(lambda: has_pending_call(pool, "process-0"))
            kill_worker(pool, "process-0")  # at work
            with pytest.raises(WorkerDied):
                await dying
            assert await pool.run_many([SubTask(echo, (k,)) for k in range(10)]) == list(range(10))
            await kill_worker(pool, "process-1")  # idle
            assert await pool.run_many([SubTask(echo, (k,)) for k in range(10)]) == list(range(10))

    asyncio.run(main())


def has_pending_call(pool: ActorPool, name: str) -> bool:
    """If a call is on its way to the worker."""
    worker = pool.workers[name].backend
    return isinstance(worker, ProcessBackend) and worker._rpc is not None and bool(worker._rpc._pending_answers)


def kill_worker(pool: ActorPool, name: str) -> asyncio.Future[Any]:
    """kill -9; what it returns is done once this side has noticed."""
    worker = pool.workers[name].backend
    assert isinstance(worker, ProcessBackend)
    assert worker.pid is not None
    assert worker._running is not None
    os.kill(worker.pid, signal.SIGKILL)
    return asyncio.ensure_future(asyncio.wait([worker._running]))


@pytest.mark.slow
def test_calls_that_wait_for_a_lost_worker_raise() -> None:
    """No call waits for a replacement that fails."""

    class BackendThatStartsOnce(ProcessBackend):
        start_count = 0

        async def start(self, name: str, record_route: Any = None) -> None:
            BackendThatStartsOnce.start_count += 1
            if BackendThatStartsOnce.start_count > 1:
                raise OSError("no memory left")
            await super().start(name, record_route)

    async def main() -> None:
        configs = [
            ActorPoolConfig(BackendThatStartsOnce, name="only", capabilities=["rare"]),
            ActorPoolConfig("thread:"),
        ]
        async with ActorPool(configs, max_restarts=2) as pool:
            task = SubTask(doze, (3600.0,), affinity="rare", require=True)
            calls = [asyncio.create_task(pool.run_subtask(task)) for _ in range(2)]
            await wait_until(lambda: has_pending_call(pool, "only-0"))
            kill_worker(pool, "only-0")
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(outcome, WorkerDied) for outcome in outcomes), outcomes
            assert BackendThatStartsOnce.start_count == 3  # the first, and max_restarts more
            assert await pool.run_subtask(SubTask(echo, (1,))) == 1

    asyncio.run(asyncio.wait_for(main(), 3 * TIMEOUT_S))


def test_a_call_goes_to_the_first_worker_that_is_free() -> None:
    third = threading.Event()
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)

    def wait_for_third_task() -> bool:
        barrier.wait()
        return third.wait(TIMEOUT_S)  # ends only after the third has run, on the other worker

    async def main() -> None:
        async with make_thread_pool(2) as pool:
            tasks = [SubTask(wait_for_third_task), SubTask(barrier.wait), SubTask(third.set)]
            long_ended, _, _ = await pool.run_many(tasks)
            assert long_ended

    asyncio.run(main())


def test_the_first_failure_cancels_the_rest() -> None:
    """Unfinished subtasks are cancelled and awaited."""
    finished_calls: list[int] = []

    def record_call(k: int) -> None:
        time.sleep(0.02)
        finished_calls.append(k)

    async def main() -> None:
        async with make_thread_pool(2) as pool:
            tasks = [
                SubTask(record_call, (0,)),
                SubTask(fail, ("boom",)),
                *(SubTask(record_call, (k,)) for k in range(1, 200)),
            ]
            before = asyncio.all_tasks()
            with pytest.raises(ValueError, match="boom"):
                await pool.run_many(tasks)
            assert asyncio.all_tasks() == before
            count = len(finished_calls)
            await asyncio.sleep(0.1)
            assert len(finished_calls) == count < 20
            assert await pool.run_subtask(SubTask(echo, ("still there",))) == "still there"

    asyncio.run(main())


def hold_tensor_forever(x: torch.Tensor) -> None:
    time.sleep(3600)


def raise_value_error(x: torch.Tensor) -> None:
    raise ValueError(f"{len(x)} are too many")


@pytest.mark.slow
@needs_linux
def test_no_memory_or_descriptor_is_left_after_an_error_or_a_death() -> None:
    """Shared memory is freed when a call raises, or when its receiver dies."""
    before = count_held_resources()

    async def main() -> None:
        x = torch.ones(300_000)
        async with ActorPool([ActorPoolConfig("process:", 2)]) as pool:
            for _ in range(5):
                with pytest.raises(ValueError, match="too many"):
                    await pool.run_many([SubTask(raise_value_error, (x,))] * 4)
            dying = [asyncio.create_task(pool.run_subtask(SubTask(hold_tensor_forever, (x,)))) for _ in range(2)]
            await wait_until(lambda: has_pending_call(pool, "process-0") and has_pending_call(pool, "process-1"))
            kill_worker(pool, "process-0")
            kill_worker(pool, "process-1")
            assert all(
                isinstance(outcome, WorkerDied) for outcome in await asyncio.gather(*dying, return_exceptions=True)
            )
            assert torch.equal(await pool.run_subtask(SubTask(echo, (x,))), x)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())
    deadline = time.monotonic() + TIMEOUT_S
    while (after := count_held_resources()) != before and time.monotonic() < deadline:
        time.sleep(0.05)
    assert {resource: count for resource, count in after.items() if count > before[resource]} == {}


Pair = namedtuple("Pair", "one other")

VALUES: dict[str, Any] = {
    **{f"tensor {dtype}": torch.tensor([0, 1, 2]).to(dtype) for dtype in (
        torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.int16, torch.int8,
        torch.uint8, torch.bool)},
    "tensor of 0 dimensions": torch.tensor(1.5),
    "bf16 of 0 dimensions": torch.tensor(1.5, dtype=torch.bfloat16),
    "empty tensor": torch.empty(2, 0, 3),
    "tensor that wants gradients": torch.ones(2, requires_grad=True),
    "large tensor that wants gradients": torch.ones(5000, requires_grad=True),
    "transposed tensor": torch.arange(12.0).reshape(3, 4).T,
    "large tensor": torch.arange(100_000.0),
    **{f"array {name}": np.array([0, 1, 2]).astype(name) for name in (
        "float32", "float64", "float16", "int64", "int32", "int16", "int8", "uint8", "bool")},
    "array of 0 dimensions": np.array(1.5),
    "empty array": np.zeros((0, 2)),
    "array in Fortran's order": np.asfortranarray(np.arange(6.0).reshape(2, 3)),
    "large array": np.arange(100_000),
    "nothing": None, "words": "ü", "bytes": b"\x00\xff", "number": 2**63, "negative": -(2**63), "float": 0.1,
    "truth": True,
    "nested": {"a": [1, (2.5, None), {"b": torch.ones(2)}], 3: np.zeros(2)},
    "named tuple": Pair(1, torch.ones(2)),
}  # fmt: skip


def is_identical_value(first: Any, second: Any) -> bool:
    """Equal in kind, dtype, shape, device and content."""
    if type(first) is not type(second):
        return False
    if isinstance(first, torch.Tensor):
        properties = [(tensor.dtype, tensor.shape, tensor.device, tensor.requires_grad) for tensor in (first, second)]
        return properties[0] == properties[1] and torch.equal(first, second)
    if isinstance(first, np.ndarray):
        return (first.dtype, first.shape) == (second.dtype, second.shape) and np.array_equal(first, second)
    if isinstance(first, dict):
        return list(first) == list(second) and all(is_identical_value(first[key], second[key]) for key in first)
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(is_identical_value, first, second))
    return bool(first == second)


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_every_type_comes_back_as_it_was(kind: str) -> None:
    """Arrays stay arrays. Dtypes, 0-d and empty shapes, gradient flags, devices and named tuples are kept."""

    async def main() -> dict[str, Any]:
        async with open_worker(kind) as worker:
            return {name: await worker.call(echo, (value,)) for name, value in VALUES.items()}

    results = asyncio.run(main())
    gc.collect()
    for name, value in VALUES.items():  # after the worker's end: what was received stays readable
        expected = tuple(value) if kind == "tcp" and name == "named tuple" else value  # plain data has no classes
        assert is_identical_value(results[name], expected), f"{name}: {results[name]!r}"
        if isinstance(value, np.ndarray):
            assert results[name].flags.writeable, name


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS[1:])  # on a thread nothing travels
def test_an_unpicklable_value_raises_and_the_worker_survives(kind: str) -> None:
    values: list[Any] = [threading.Lock(), (item for item in ()), np.array([threading.Lock()], dtype=object)]
    if kind == "tcp":
        values += [np.array([None]), np.array(["a"]), torch.ones(2).to_sparse(), 1j, {1}]

    async def main() -> None:
        async with open_worker(kind) as worker:
            for value in values:
                with pytest.raises(WireError if kind == "tcp" else TypeError, match="cannot"):
                    await worker.call(echo, (value,))
                assert await worker.call(echo, (1,)) == 1
            if kind == "process":  # its own process: objects may cross
                assert list(await worker.call(echo, (np.array([None, "a"], dtype=object),))) == [None, "a"]

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*no GPU:UserWarning")
def test_calls_on_one_object_of_a_gpu_worker_are_serial() -> None:
    """Without a GPU, this is a worker of the CPU."""

    async def main() -> None:
        worker = resolve("cuda:0")

        async def start_worker(name: str = "w", record_route: Any = None) -> Backend:
            await worker.start(name, record_route)
            return worker

        await _check_calls_on_one_object_are_serial(start_worker)
        await worker.close()

    asyncio.run(main())


@pytest.mark.sweep(quick=12)
@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
@pytest.mark.parametrize("name", [entry.operator.name for entry in installed().of_kind("aggregator")])
def test_rows_on_a_device_give_a_result_there(name: str) -> None:
    rows = torch.randn(12, 30, device="cuda")
    operator = byzflow.parse(f"{name}({REQUIRED_ARGUMENTS[name]})" if name in REQUIRED_ARGUMENTS else name, f=1)
    assert operator(rows, **make_sample_extras(operator, rows)).device == rows.device


async def echo_with_worker_name(value: Any) -> Any:
    """A coroutine function."""
    await asyncio.sleep(0)
    return [here().name, value]


class AsyncEcho:
    """An object with a coroutine method."""

    remote_methods = ("echo_value",)

    async def echo_value(self, value: Any) -> Any:
        """Its argument."""
        await asyncio.sleep(0)
        return value


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_coroutines_are_awaited_and_waiting_blocks_nobody(kind: str) -> None:
    """An async method returns its result, and `receive` without a timeout does not block the worker."""

    async def main() -> None:
        async with open_worker(kind, function=echo_with_worker_name, actor_class=AsyncEcho) as worker:
            assert await worker.call(echo_with_worker_name, (1,)) == ["w", 1]
            number, _ = await worker.create(AsyncEcho, (), {})
            assert await worker.invoke(number, "echo_value", (2,), {}) == 2
            inside = asyncio.create_task(worker.call(wait_for, ("news",)))
            outside = asyncio.create_task(worker.receive("other news"))  # no timeout
            for k in range(10):
                assert await worker.call(echo, (k,)) == k
            assert not inside.done()
            assert not outside.done()
            await worker.deliver(Message("news", "in", "a"))
            await worker.deliver(Message("other news", "out", "b"))
            assert await inside == ["in", "a"]
            assert await outside == Message("other news", "out", "b")

    asyncio.run(asyncio.wait_for(main(), 3 * TIMEOUT_S))


def test_a_broadcast_returns_the_errors_of_unreached_workers() -> None:

    async def main() -> None:
        async with make_thread_pool(4) as pool:
            channel = await pool.open_channel("news")
            for k in range(1024):
                await channel.send("thread-0", "thread-1", k)
            dead = pool.workers["thread-2"].backend
            assert dead is not None
            await dead.close()
            errors = await channel.broadcast("thread-0", "hello")
            assert list(errors) == ["thread-1", "thread-2"]
            assert isinstance(errors["thread-1"], MailboxFull)
            assert isinstance(errors["thread-2"], WorkerDied)
            assert await channel.recv("thread-3", timeout=TIMEOUT_S) == "hello"

    asyncio.run(main())


def test_two_pools_in_one_process_share_no_messages() -> None:

    async def exchange_messages(pool: ActorPool, word: str) -> list[Any]:
        channel = await pool.open_channel("news")
        for k in range(20):
            await channel.send("thread-0", "thread-1", [word, k])
        return [await channel.recv("thread-1", timeout=TIMEOUT_S) for _ in range(20)]

    async def main() -> None:
        async with make_thread_pool(2) as first_pool, make_thread_pool(2) as second_pool:
            assert list(first_pool.workers) == list(second_pool.workers)
            messages = await asyncio.gather(
                exchange_messages(first_pool, "one"), exchange_messages(second_pool, "other")
            )
            assert messages == [[[word, k] for k in range(20)] for word in ("one", "other")]
            await first_pool.shutdown()
            assert await second_pool.run_subtask(SubTask(echo, ("still there",))) == "still there"

    asyncio.run(main())
