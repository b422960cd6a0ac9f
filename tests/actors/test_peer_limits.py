"""The allowlist of an actor server, and its limits on the memory and time of a peer's calls."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.actors import resolve
from byzflow.actors.allowlist import Allowlist
from byzflow.actors.conformance import Account, echo
from byzflow.actors.rpc import Rpc
from byzflow.actors.tcp import ActorServer
from byzflow.errors import ActorError, SpecError, WorkerDied
from byzflow.parameters import get_union_members, list_parameters
from byzflow.registry.plugins import installed
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits
from tests.transport.hub_links import wait_until

LOOPBACK_URL = "tcp://127.0.0.1:0"
MB = 1 << 20


class ClassWithOneRemoteMethod:
    """Can do more than it offers."""

    remote_methods = ("count_lines",)

    def __init__(self) -> None:
        self.lines = np.arange(3.0)
        self.count_again = self.lines.tofile

    def count_lines(self) -> int:
        return len(self.lines)

    def write_file(self, path: str) -> None:
        self.lines.tofile(path)


class ClassWithoutRemoteMethods:
    """Offers nothing."""

    def write_file(self, path: str) -> None:
        Path(path).write_text("x")


def make_array() -> Any:
    """What it returns can write files."""
    return np.arange(3.0)


def allocate_bytes(size: int) -> int:
    """Take so many bytes."""
    return int(np.ones(size, np.uint8)[-1])


def hold_gil_forever() -> int:
    """Never let any other thread of this process run."""
    return sum(range(10**15))


@asynccontextmanager
async def connect_worker(server: ActorServer, **options: Any) -> AsyncIterator[Any]:
    worker = resolve(server.url, **options)
    await worker.start("w")
    try:
        yield worker
    finally:
        await worker.close()


@pytest.mark.slow
def test_rights_come_from_the_class_that_was_named_and_not_from_an_object(tmp_path: Path) -> None:
    """A peer must not reach `tofile` of an array that an allowed function returns."""
    target = str(tmp_path / "written")

    async def main() -> None:
        async with (
            ActorServer(LOOPBACK_URL, allow=[make_array, ClassWithOneRemoteMethod]) as server,
            connect_worker(server) as worker,
        ):
            for name, arguments in (
                ("byzflow.api:aggregate", ("mean", np.ones((3, 4)))),
                (f"{__name__}:make_array", ()),
            ):
                with pytest.raises(ActorError, match="not a class"):
                    await worker.create(name, arguments, {})
            with pytest.raises(ActorError, match="not a function"):
                await worker.call(ClassWithOneRemoteMethod)
            number, methods = await worker.create(ClassWithOneRemoteMethod, (), {})
            assert methods == ["count_lines"]
            assert await worker.invoke(number, "count_lines", (), {}) == 3
            for method in ("write_file", "count_again", "lines", "__init__", "__class__", "__reduce__"):
                with pytest.raises(ActorError, match="has no method"):
                    await worker.invoke(number, method, (target,), {})
            assert isinstance(await worker.call(make_array), np.ndarray)  # a value, and nothing stays there
            assert not Path(target).exists()

    asyncio.run(main())


def test_a_class_must_declare_remote_methods() -> None:
    with pytest.raises(ActorError, match=r"ClassWithoutRemoteMethods.*no remote_methods"):
        ActorServer(LOOPBACK_URL, allow=[ClassWithoutRemoteMethods])
    with pytest.raises(ActorError, match=r"no name.*import"):
        ActorServer(LOOPBACK_URL, allow=[lambda: 1])
    other = type(ClassWithOneRemoteMethod.__name__, (ClassWithOneRemoteMethod,), {"__module__": __name__})
    with pytest.raises(ActorError, match="is another object"):
        ActorServer(LOOPBACK_URL, allow=[other])
    for name in Allowlist()._loaders:  # what byzflow itself and its plugins let in
        target = Allowlist()._load_allowed(name)
        assert (
            Allowlist().load_class(name)[1] if isinstance(target, type) else Allowlist().load_function(name) is target
        )


@pytest.mark.medium
def test_the_budget_of_a_call_is_released_when_it_ends() -> None:
    """Running calls count too, so a peer cannot hold more than its budget."""

    async def main() -> None:
        working, may_end = 0, asyncio.Event()

        @asynccontextmanager
        async def answer_when_released(kind: str, arguments: list[Any]) -> AsyncIterator[Any]:
            nonlocal working
            working += 1
            await may_end.wait()
            yield arguments[0].nbytes

        async def serve_rpc(link: SocketLink) -> None:
            await Rpc(link, answer_when_released).run()

        async with Hub(LOOPBACK_URL, serve_rpc, limits=Limits(body=4 * MB), budget=8 * MB) as hub, Hub() as other:
            rpc = Rpc(await other.dial(hub.url), answer_when_released)
            running = asyncio.create_task(rpc.run())
            calls = [asyncio.create_task(rpc.request("x", np.ones(3 * MB, np.uint8))) for _ in range(6)]
            async with asyncio.timeout(300):
                while working < 2:
                    await asyncio.sleep(0.01)
            await asyncio.sleep(0.3)  # in which more would come, if they might
            (quota,) = hub._quotas.values()
            assert (working, quota.budget.used) == (2, 6 * MB)
            may_end.set()
            assert await asyncio.gather(*calls) == [3 * MB] * 6
            assert quota.budget.used == 0
            await rpc.close()
            await running

    asyncio.run(main())


@pytest.mark.slow
def test_a_call_that_takes_too_much_memory_fails_alone() -> None:
    async def main() -> None:
        async with (
            ActorServer(LOOPBACK_URL, allow=[allocate_bytes, echo], memory=256 * MB) as server,
            connect_worker(server) as worker,
        ):
            for _ in range(3):
                with pytest.raises(MemoryError):
                    await worker.call(allocate_bytes, (1 << 40,))
                with pytest.raises(MemoryError):
                    await worker.call(allocate_bytes, (300 * MB,))
                assert await worker.call(allocate_bytes, (100 * MB,)) == 1
            assert await worker.call(echo, ("still there",)) == "still there"

    asyncio.run(main())


@pytest.mark.slow
def test_a_small_message_cannot_ask_for_endless_rows() -> None:
    """`sign_flip(f=100000000)` would take gigabytes."""

    async def main() -> None:
        async with ActorServer(LOOPBACK_URL) as server, connect_worker(server) as worker:
            with pytest.raises(SpecError, match=r"f must.*<= 1000000, got 100000000"):
                await worker.call("byzflow.api:attack", ("sign_flip(f=100000000)", torch.ones(3, 1)))

    asyncio.run(main())


COSTLY_PARAMETERS = {"pieces", "f", "steps", "limit", "evaluations", "iterations", "iters", "size"}
"""Numbers of a spec that memory or time grows with."""
CHEAP_PARAMETERS = {
    "max_size",
    "target",
    "seed",
    "index",
    "reference_index",
    "coordinate",
    "absent",
    "every",
    "rounds",
    "warmup",
    "until",
    "low",
    "high",
    "s",
    "m",
    "p",
    "r",
    "window",
}
"""Those that name something, or count no further than there are rows or coordinates."""


def test_numbers_of_a_spec_that_cost_something_have_an_upper_bound() -> None:
    for entry in installed().entries:
        for parameter in list_parameters(entry.operator):
            if int in get_union_members(parameter.type):
                label = f"{parameter.name} of {entry.operator.name}"
                assert parameter.name in COSTLY_PARAMETERS | CHEAP_PARAMETERS, (
                    f"{label}: does memory or time grow with it? Say so here"
                )
                is_cheap = parameter.name in CHEAP_PARAMETERS or (
                    parameter.name == "f" and entry.kind != "attack"
                )  # no rule bears more than n
                assert is_cheap or parameter.bounds.keys() & {"le", "lt"}, f"{label} has no upper bound"


@pytest.mark.slow
@pytest.mark.parametrize("endless", [hold_gil_forever, time.sleep], ids=["busy", "asleep"])
def test_an_endless_call_ends_with_its_process_and_others_go_on(endless: Any, tmp_path: Path) -> None:
    keys = {name: Keys.new(name, tmp_path / name) for name in ("server", "honest", "endless")}
    for name in ("honest", "endless"):
        keys["server"].trust(name, keys[name].certificate)
        keys[name].trust("server", keys["server"].certificate)

    async def main() -> None:
        allow = [echo, Account, hold_gil_forever, time.sleep]
        async with (
            ActorServer(LOOPBACK_URL, keys=keys["server"].folder, allow=allow, call_seconds=2.0) as server,
            connect_worker(server, keys=keys["honest"].folder) as honest,
        ):
            number, _ = await honest.create(Account, (5.0,), {})
            async with connect_worker(server, keys=keys["endless"].folder) as worker:
                call = asyncio.create_task(worker.call(endless, () if endless is hold_gil_forever else (3600,)))
                while not call.done():
                    assert await honest.call(echo, (1,)) == 1
                with pytest.raises(WorkerDied, match=r"more than 2 s.*limit"):
                    await call
            async with connect_worker(server, keys=keys["endless"].folder) as new_worker:
                assert await new_worker.call(echo, (2,)) == 2
            assert await honest.invoke(number, "add", (1.0,), {}) == 6.0

    asyncio.run(main())


@pytest.mark.slow
def test_a_peer_cannot_delay_the_shutdown_of_the_server(tmp_path: Path) -> None:
    started = tmp_path / "started"

    async def main() -> None:
        async with ActorServer(LOOPBACK_URL, allow=[touch_file_and_hold_gil, echo]) as server:
            worker: Any = resolve(server.url)
            await worker.start("w")
            assert await worker.call(echo, (1,)) == 1
            call = asyncio.create_task(worker.call(touch_file_and_hold_gil, (str(started),)))
            await wait_until(started.exists)
        with pytest.raises(WorkerDied):
            await call
        await worker.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_peer_cannot_end_its_own_connection_by_a_word_of_the_server(tmp_path: Path) -> None:
    """A frame that says "refused" ends the link of who sent it, and is counted."""

    async def main() -> None:
        async with ActorServer(LOOPBACK_URL, allow=[echo]) as server, connect_worker(server) as worker:
            assert await worker.call(echo, (1,)) == 1
            await worker._rpc.link.send(Frame("refused", 1, "\x1b[2J"))
            async with asyncio.timeout(300):
                while server.serving:
                    await asyncio.sleep(0.01)
            assert list(server.refused.values()) == [{"?[2J": 1}]

    asyncio.run(main())


def touch_file_and_hold_gil(file: str) -> int:
    Path(file).touch()
    return hold_gil_forever()


async def call_until_worker_dies(server: ActorServer) -> None:
    """Call until the call that blocks the process has begun."""
    while True:
        async with connect_worker(server) as worker:
            await worker.call(echo, (2,))


@pytest.mark.slow
def test_a_blocked_process_does_not_keep_the_next_client_waiting(monkeypatch, tmp_path: Path) -> None:
    started = tmp_path / "started"

    async def main() -> None:
        async with ActorServer(LOOPBACK_URL, allow=[touch_file_and_hold_gil, echo]) as server:
            async with connect_worker(server) as first:
                assert await first.call(echo, (1,)) == 1
                running = asyncio.create_task(first.call(touch_file_and_hold_gil, (str(started),)))
                while not started.exists():
                    await asyncio.sleep(0.05)
            await asyncio.gather(running, return_exceptions=True)
            with monkeypatch.context() as patched:  # links keep their own timeout
                patched.setattr("byzflow.actors.peer_process.socket_link", SimpleNamespace(SILENCE_TIMEOUT_S=1.0))
                with pytest.raises(WorkerDied, match="did not answer any more"):
                    await call_until_worker_dies(server)
            async with connect_worker(server) as third:
                assert await third.call(echo, (3,)) == 3

    asyncio.run(asyncio.wait_for(main(), 300))
