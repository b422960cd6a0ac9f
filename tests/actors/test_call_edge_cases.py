"""Edge cases of calls on thread and process workers: unusual exceptions, cancellation, pickling and leaks."""

import asyncio
import copy
import gc
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, spawn
from byzflow.actors.conformance import echo
from byzflow.actors.process import ProcessBackend
from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError, RemoteError
from tests.tiers import weekly_case
from tests.transport.hub_links import wait_until

WORKER_KINDS = ["thread:", "process:"]
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="/proc and memory file descriptors are Linux's")


def run_with_timeout(seconds: float, main: Callable[[], Any]) -> Any:
    return asyncio.run(asyncio.wait_for(main(), seconds))


# -------------------------------------------------------------------------------------------------- what calls raise


class Halt(BaseException):
    """A BaseException that is not an Exception."""


BASE_EXCEPTIONS: dict[str, Callable[[], BaseException]] = {
    "SystemExit": lambda: SystemExit(3),
    "KeyboardInterrupt": KeyboardInterrupt,
    "CancelledError": asyncio.CancelledError,
    "Halt": lambda: Halt("x"),
    "BaseExceptionGroup": lambda: BaseExceptionGroup("x", [KeyboardInterrupt()]),
}


def raise_base_exception(name: str) -> None:
    raise BASE_EXCEPTIONS[name]()


async def raise_base_exception_async(name: str) -> None:
    raise BASE_EXCEPTIONS[name]()


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_base_exceptions_reach_the_caller_and_the_worker_survives(kind: str) -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig(kind)) as pool:
            for name in BASE_EXCEPTIONS:
                for fn in (raise_base_exception, raise_base_exception_async):
                    with pytest.raises(RuntimeError, match=f"raised {name}"):
                        await pool.run_many([SubTask(fn, (name,)), SubTask(echo, (1,))])
                    assert await pool.run_subtask(SubTask(echo, (name,))) == name

    run_with_timeout(300, main)


class UnpicklableError(Exception):
    """Cannot be made again from its arguments."""

    def __init__(self, first: int, second: int) -> None:
        super().__init__(f"{first} and {second}")


def raise_error_with_lock() -> None:
    error = ValueError("the point")
    error.lock = threading.Lock()  # type: ignore[attr-defined]
    raise error


def raise_exception_group() -> None:
    raise ExceptionGroup(
        "many", [ValueError("one"), UnpicklableError(1, 2), ExceptionGroup("inner", [UnpicklableError(3, 4)])]
    )


@pytest.mark.slow
def test_unpicklable_errors_keep_their_message() -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            with pytest.raises(ValueError, match="the point"):
                await pool.run_subtask(SubTask(raise_error_with_lock))
            with pytest.raises(ExceptionGroup, match="many") as caught:
                await pool.run_subtask(SubTask(raise_exception_group))
            plain_error, remote_error, inner = caught.value.exceptions
            assert isinstance(plain_error, ValueError)
            assert isinstance(remote_error, RemoteError)
            assert isinstance(inner, ExceptionGroup)
            assert isinstance(remote_error, UnpicklableError)
            assert (str(remote_error), str(inner.exceptions[0])) == ("1 and 2", "3 and 4")

    run_with_timeout(300, main)


def raise_when_released(file: Path) -> None:
    file.touch()
    while file.exists():
        time.sleep(0.01)
    raise ValueError("late")


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_an_error_after_a_call_was_cancelled_is_not_logged(
    kind: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    running = tmp_path / "running"

    async def main() -> None:
        async with ActorPool(ActorPoolConfig(kind)) as pool:
            await pool.run_subtask(SubTask(echo, (1,)))
            call = asyncio.create_task(pool.run_subtask(SubTask(raise_when_released, (running,))))
            await wait_until(running.exists)
            call.cancel()
            await asyncio.sleep(0)
            running.unlink()
            await asyncio.wait([call])
            assert call.cancelled()

    with caplog.at_level(logging.WARNING):
        run_with_timeout(300, main)
        gc.collect()
    assert [line for line in caplog.messages if not line.startswith("waiting up to")] == []


class ValueThatExitsInPickle:
    """Ends the program when it is pickled ("here") or unpickled."""

    def __init__(self, when: str) -> None:
        self.when = when

    def __reduce__(self) -> Any:
        if self.when == "here":
            sys.exit(3)
        return sys.exit, (3,)


@pytest.mark.slow
def test_values_that_end_the_program_end_only_their_call() -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            for when, words in (("here", "cannot be sent"), ("there", "cannot be unpickled")):
                for call in (SubTask(echo, (ValueThatExitsInPickle(when),)), SubTask(ValueThatExitsInPickle, (when,))):
                    with pytest.raises(TypeError, match=f"{words}.* SystemExit: 3"):
                        await pool.run_subtask(call)
            assert await pool.run_subtask(SubTask(echo, (1,))) == 1
            assert pool.workers["process-0"].restarts == 0

    run_with_timeout(300, main)


# -------------------------------------------------------------------------------------------------- messages


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_a_receiver_that_is_cancelled_at_the_last_moment_loses_no_message(kind: str) -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig(kind)) as pool:
            channel = await pool.open_channel("news")
            (name,) = pool.workers
            messages = []
            for k in range(100):
                receiver = asyncio.create_task(channel.recv(name))
                await asyncio.sleep(0.001)
                await channel.send(name, name, k)
                receiver.cancel()
                await asyncio.wait([receiver])
                messages.append(await channel.recv(name, timeout=300) if receiver.cancelled() else receiver.result())
            assert messages == list(range(100))

    run_with_timeout(300, main)


# -------------------------------------------------------------------------------------------------- objects


class InPlaceModel:
    """Gives out its own memory, which it changes in place."""

    def __init__(self) -> None:
        self.x = np.zeros(1_000_000)

    def get_weights(self) -> Any:
        """Not a copy."""
        return self.x

    def fill_weights(self, k: float) -> None:
        """In place."""
        self.x[:] = k


@pytest.mark.slow
def test_later_calls_do_not_change_a_result() -> None:
    """The next call on the object waits until the result is on its way."""

    async def main() -> None:
        async with await spawn(InPlaceModel, backend="process:") as model:
            for turn in range(10):
                calls = [call for k in range(4) for call in (model.fill_weights(10.0 * turn + k), model.get_weights())]
                for k, result in enumerate((await asyncio.gather(*calls))[1::2]):
                    assert (result.min(), result.max()) == (10 * turn + k, 10 * turn + k)

    run_with_timeout(300, main)


def increment_in_place(x: Any) -> Any:
    x += 1
    return x


@pytest.mark.slow
def test_changes_in_a_process_do_not_reach_the_owner() -> None:
    async def main() -> None:
        for x in (np.zeros(100_000), np.zeros((200, 1000))[::2, ::2], torch.zeros(100_000), torch.zeros(3)):
            async with ActorPool(ActorPoolConfig("process:", 2)) as pool:
                for result in await pool.run_many(
                    [SubTask(increment_in_place, (x,)), SubTask(increment_in_place, (x,))]
                ):
                    assert result.min() == result.max() == 1
            assert x.min() == x.max() == 0

    run_with_timeout(300, main)


class ObjectWithFailingProperty:
    """Has properties that are no methods, and cannot be had yet."""

    @property
    def state(self) -> int:
        """Raises."""
        raise RuntimeError("not ready")

    def return_one(self) -> int:
        return 1

    @staticmethod
    def return_two() -> int:
        return 2

    @classmethod
    def return_three(cls) -> int:
        return 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", WORKER_KINDS)
def test_properties_are_never_evaluated(kind: str) -> None:
    async def main() -> None:
        async with await spawn(ObjectWithFailingProperty, backend=kind) as actor:
            assert [await actor.return_one(), await actor.return_two(), await actor.return_three()] == [1, 2, 3]
            with pytest.raises(AttributeError, match="ObjectWithFailingProperty has no method 'state'"):
                actor.state  # noqa: B018
            with pytest.raises(AttributeError):
                copy.copy(actor)._nothing  # noqa: B018

    run_with_timeout(300, main)


def test_a_failed_constructor_leaves_no_worker() -> None:
    class BackendThatFailsToStart(ThreadBackend):
        async def start(self, name: str, route: Any = None) -> None:
            await super().start(name, route)
            raise ActorError("lame")

        @classmethod
        def from_url(cls, url: str, **options: Any) -> Any:
            return cls()

    async def main() -> None:
        with pytest.raises(ActorError, match="object has no public method"):
            await spawn(object)
        with pytest.raises(ActorError, match="lame"):
            await spawn(dict, backend=BackendThatFailsToStart)  # type: ignore[arg-type]

    before, end = threading.active_count(), time.monotonic() + 300
    run_with_timeout(300, main)
    while threading.active_count() > before:  # an idle thread ends soon after its worker
        assert time.monotonic() < end
        time.sleep(0.01)


# -------------------------------------------------------------------------------------------------- processes


@pytest.mark.slow
def test_parameters_and_models_keep_their_type() -> None:
    async def main() -> None:
        worker = ProcessBackend()
        await worker.start("w")
        for parameter in (torch.nn.Parameter(torch.ones(2)), torch.nn.Parameter(torch.ones(9000), requires_grad=False)):
            result = await worker.call(echo, (parameter,))
            assert type(result) is torch.nn.Parameter
            assert torch.equal(result, parameter)
            assert result.requires_grad == parameter.requires_grad
        model = await worker.call(echo, (torch.nn.Linear(2, 2),))
        assert all(type(weight) is torch.nn.Parameter for weight in model.parameters())
        await worker.close()

    run_with_timeout(300, main)


@pytest.mark.slow
@needs_linux
def test_results_that_are_held_cost_no_descriptors() -> None:
    """Else 300 results use up 1024 descriptors, a common limit."""

    class ValueStore:
        def __init__(self) -> None:
            self.values: list[Any] = []

        def store_value(self, x: Any) -> int:
            self.values.append(x)
            return len(self.values)

    async def main() -> None:
        before = len(os.listdir("/proc/self/fd"))
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            results = await pool.run_many([SubTask(np.full, (3000, float(k))) for k in range(200)])
            worker_descriptors = await pool.run_subtask(SubTask(os.listdir, ("/proc/self/fd",)))
            assert [array[0] for array in results] == list(range(200))
            worker = pool.workers["process-0"].backend
            assert worker is not None
            async with await spawn(ValueStore, backend=worker) as keeper:
                assert [await keeper.store_value(array) for array in results] == list(range(1, 201))
                worker_descriptors += await pool.run_subtask(SubTask(os.listdir, ("/proc/self/fd",)))
            assert len(worker_descriptors) < 100
            assert len(os.listdir("/proc/self/fd")) < before + 20

    run_with_timeout(300, main)


@needs_linux
def test_a_failed_allocation_leaks_no_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    from byzflow.transport.arena import Arena

    def raise_no_memory(fd: int) -> Any:
        raise OSError("no memory")

    monkeypatch.setattr("byzflow.transport.arena.map_shared_file", raise_no_memory)
    gc.collect()  # else a file of another test could close now, and hide a leak
    before = os.listdir("/proc/self/fd")
    with pytest.raises(OSError, match="no memory"):
        Arena().copy_to_slot([memoryview(bytes(100))])
    assert len(os.listdir("/proc/self/fd")) <= len(before)


@pytest.mark.slow
@needs_linux
def test_a_pool_of_processes_ends_also_from_another_loop() -> None:
    pool = ActorPool(ActorPoolConfig("process:"))
    asyncio.run(pool.start())
    process = pool.workers["process-0"].backend._process  # type: ignore[union-attr]
    asyncio.run(pool.shutdown())
    assert process.returncode is not None


@pytest.mark.slow
@pytest.mark.parametrize("source", ["stdin", weekly_case("file")])
def test_functions_classes_and_errors_of_a_script_cross(source: str, tmp_path: Any) -> None:
    script = """
import asyncio
from dataclasses import dataclass
import torch
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask

@dataclass
class Result:
    x: torch.Tensor

class Own(Exception):
    pass

def double(x):
    return Result(x * 2)

def fail():
    raise Own("mine")

async def main():
    async with ActorPool(ActorPoolConfig("process:")) as pool:
        assert isinstance(await pool.run_subtask(SubTask(double, (torch.ones(2),))), Result)
        try:
            await pool.run_subtask(SubTask(fail))
        except Own as error:
            print("own", error)

asyncio.run(main())
"""
    file = tmp_path / "script.py"
    file.write_text(script)
    arguments = ["-"] if source == "stdin" else [str(file)]
    process = subprocess.run([sys.executable, *arguments], input=script, capture_output=True, text=True, timeout=900)
    assert (process.stdout, process.stderr) == ("own mine\n", "")


@pytest.mark.slow
def test_a_process_that_cannot_start_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("byzflow.actors.process.MAIN", "sys:exit")

    async def main() -> None:
        with pytest.raises(ActorError, match="could not be started"):
            await ActorPool(ActorPoolConfig("process:")).run_subtask(SubTask(echo, (1,), max_retries=2))

    run_with_timeout(300, main)
