"""The contract for every backend, byzflow's own and those of plugins.

    from byzflow.testing import check_backend

    def test_contract():
        check_backend("mine://host")

Each check is a coroutine that takes a function to start a fresh worker. The first check that fails raises
AssertionError with the broken rule. The checks run the functions and the class of this file on the worker. A backend
that only accepts names must register those in `NAMED`, whose names therefore never change.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import numpy as np
import torch

from byzflow.actors.backend import Backend
from byzflow.actors.host import here
from byzflow.actors.mailbox import Message
from byzflow.actors.schemes import resolve
from byzflow.common.blocking import run_blocking
from byzflow.errors import ActorError, MessageTimeout, WorkerDied


def echo(value: Any) -> Any:
    return value


def fail(message: str) -> None:
    raise ValueError(message)


class _Odd(Exception):
    """An error that cannot be made again from its message."""

    def __init__(self, first: int, second: int) -> None:
        super().__init__(f"{first} and {second}")


def stop(how: str) -> None:
    """End the call by an exception that is not a plain error."""
    if how == "exhausted":
        next(iter(()))
    elif how == "exit":
        raise SystemExit(3)
    elif how == "cancelled":
        raise asyncio.CancelledError
    elif how == "interrupted":
        raise BaseExceptionGroup("several", [KeyboardInterrupt()])
    raise _Odd(1, 2)


async def stop_inside(how: str) -> None:
    stop(how)


def doze(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


async def wait_for(channel: str) -> Any:
    """Return the payload and the sender of the worker's next message."""
    message = await here().receive(channel, 300)
    return [message.value, message.sender]


async def pass_on(to: str, channel: str, payload: Any) -> None:
    await here().send(to, channel, payload)


class Account:
    remote_methods = ("add", "wait")

    def __init__(self, balance: float = 0.0) -> None:
        self.balance = balance
        self._inside = 0

    def add(self, amount: float) -> float:
        assert not self._inside, "two calls on one object overlap"
        self._inside += 1
        time.sleep(0.002)
        self.balance += amount
        self._inside -= 1
        return self.balance

    async def wait(self) -> str:
        await asyncio.sleep(3600)
        return "never"


NAMED = {target.__name__: target for target in (echo, fail, stop, stop_inside, doze, wait_for, pass_on, Account)}
Start = Callable[..., Awaitable[Backend]]


def check_backend(make: str | Callable[[], Backend], **options: Any) -> None:
    """Test a worker backend; raise AssertionError on failure. `make` is a URL, or a function that makes a worker."""
    for check in CHECKS:
        run_blocking(_run_check(check, make, options))


async def _run_check(check: Callable[[Start], Awaitable[None]], backend_factory: Any, options: dict[str, Any]) -> None:
    backends: list[Backend] = []

    async def start(name: str = "worker", route: Any = None) -> Backend:
        backend = resolve(backend_factory, **options)
        await backend.start(name, route)
        backends.append(backend)
        return backend

    try:
        async with asyncio.timeout(600):
            await check(start)
    finally:
        for backend in backends:
            await backend.close()


async def _check_values_round_trip(start: Start) -> None:
    worker = await start()
    for dtype in (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.bool):
        for shape in ((), (0,), (3,), (2, 0), (4, 5)):
            tensor = torch.arange(20, dtype=torch.float32)[: int(np.prod(shape))].reshape(shape).to(dtype)
            echoed = await worker.call(echo, (tensor,))
            assert torch.equal(echoed, tensor), f"{dtype} of shape {shape} changed on the way"
            assert (echoed.dtype, echoed.shape) == (dtype, shape), f"{dtype} of shape {shape} became {echoed.dtype}"
    strided = torch.arange(12.0).reshape(3, 4).T
    assert torch.equal(await worker.call(echo, (strided,)), strided), "a strided tensor changed on the way"
    assert (await worker.call(echo, (torch.ones(2, requires_grad=True),))).requires_grad, "the grad flag was lost"
    for array in (
        np.arange(6).reshape(2, 3),
        np.array([1, np.nan, np.inf], dtype=np.float32),
        np.zeros((0, 2)),
        np.array(3.5),
        np.ones(10_000),
    ):
        echoed = await worker.call(echo, (array,))
        assert isinstance(echoed, np.ndarray), f"an array became a {type(echoed).__name__}"
        np.testing.assert_array_equal(echoed, array)
        assert echoed.dtype == array.dtype, f"{array.dtype} became {echoed.dtype}"
        assert echoed.flags.writeable, f"an array of {array.size} numbers came back read only"
    nested = {"a": [1, 2.5, None, True, "ü", b"\\x00"], "b": {"c": [torch.ones(2)]}}
    echoed = await worker.call(echo, (), {"value": nested})
    assert echoed["a"] == nested["a"], "plain values changed on the way"
    assert torch.equal(echoed["b"]["c"][0], torch.ones(2)), "a tensor in a mapping changed on the way"


async def _check_errors_keep_type_and_worker(start: Start) -> None:
    worker = await start()
    number, _ = await worker.create(Account, (1.0,), {})
    for _ in range(3):
        try:
            await worker.call(fail, ("no good",))
        except ValueError as error:
            assert "no good" in str(error), f"the message was lost: {error}"
        else:
            raise AssertionError("an error of the call was swallowed")
    for k in range(100):
        assert await worker.call(echo, (k,)) == k, "a call after an error failed"
    assert await worker.invoke(number, "add", (1.0,), {}) == 2.0, "an object was lost with an error of a call"


async def _check_base_exceptions_reach_caller(start: Start) -> None:
    worker = await start()
    cases = product((stop, stop_inside), ("exhausted", "exit", "cancelled", "interrupted", "odd"))
    for fn, how in cases:
        try:
            async with asyncio.timeout(300):
                await worker.call(fn, (how,))
        except TimeoutError:
            raise AssertionError(f"{how}: the caller waits for ever") from None
        except Exception as error:
            assert not isinstance(error, WorkerDied), f"{how}: it ended the worker"
        else:
            raise AssertionError(f"{how}: the call seems to have worked")
        assert await worker.call(echo, (how,)) == how, f"a call after {how} failed"


async def _check_calls_on_one_object_are_serial(start: Start) -> None:
    worker = await start()
    number, methods = await worker.create(Account, (), {"balance": 0.0})
    assert {"add", "wait"} <= set(methods), f"public methods are missing from {methods}"
    await asyncio.gather(*(worker.invoke(number, "add", (1.0,), {}) for _ in range(40)))
    assert await worker.invoke(number, "add", (0.0,), {}) == 40.0, "updates were lost"


async def _check_unknown_targets_raise_actor_error(start: Start) -> None:
    worker = await start()
    number, _ = await worker.create(Account, (), {})
    for target, method in ((number, "ad"), (number, "_inside"), (number, "__init__"), (number + 999, "add")):
        try:
            await worker.invoke(target, method, (), {})
        except ActorError:
            continue
        raise AssertionError(f"{method!r} of object {target} could be called")
    await worker.drop(number)
    await worker.drop(number)
    try:
        await worker.invoke(number, "add", (1.0,), {})
    except ActorError:
        return
    raise AssertionError("a dropped object could be called")


async def _check_waiting_call_does_not_block(start: Start) -> None:
    """Check that other calls run while one waits for a message. The message is taken once, with its sender."""
    worker = await start()
    waiting = asyncio.create_task(worker.call(wait_for, ("news",)))
    await asyncio.sleep(0.05)
    assert await worker.call(echo, (1,)) == 1, "a waiting call blocks the others"
    await worker.deliver(Message("news", None, "somebody"))
    assert await waiting == [None, "somebody"], "the message or its sender was lost"
    try:
        await worker.receive("news", 0.05)
    except MessageTimeout:
        return
    raise AssertionError("a message was delivered twice, or a timeout gave a value")


async def _check_messages_are_routed_with_sender(start: Start) -> None:
    routed: list[tuple[str, Message]] = []

    async def route(to: str, message: Message) -> None:
        routed.append((to, message))

    worker = await start("alice", route)
    await worker.call(pass_on, ("bob", "news", [1, 2]))
    assert routed == [("bob", Message("news", [1, 2], "alice"))], f"routed {routed}"


async def _check_worker_survives_cancellation(start: Start) -> None:
    worker = await start()
    number, _ = await worker.create(Account, (), {})
    waiting = asyncio.create_task(worker.invoke(number, "wait", (), {}))
    await asyncio.sleep(0.05)
    waiting.cancel()
    outcome = (await asyncio.gather(waiting, return_exceptions=True))[0]
    assert isinstance(outcome, asyncio.CancelledError), f"a cancelled call gave {outcome!r}"
    assert await worker.call(echo, ("next",)) == "next", "the worker did not survive a cancelled call"


async def _check_close_fails_running_and_later_calls(start: Start) -> None:
    worker = await start()
    number, _ = await worker.create(Account, (), {})
    waiting = asyncio.create_task(worker.invoke(number, "wait", (), {}))
    await asyncio.sleep(0.05)
    await worker.close()
    await worker.close()
    for call in (waiting, worker.call(echo, (1,))):
        try:
            await call
        except WorkerDied:
            continue
        raise AssertionError("a call on a closed worker did not raise WorkerDied")


CHECKS: tuple[Callable[[Start], Awaitable[None]], ...] = (
    _check_values_round_trip,
    _check_errors_keep_type_and_worker,
    _check_base_exceptions_reach_caller,
    _check_calls_on_one_object_are_serial,
    _check_unknown_targets_raise_actor_error,
    _check_waiting_call_does_not_block,
    _check_messages_are_routed_with_sender,
    _check_worker_survives_cancellation,
    _check_close_fails_running_and_later_calls,
)
