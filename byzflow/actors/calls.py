"""Calls whose result another thread or event loop awaits, and groups of tasks."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from byzflow.common.blocking import run_blocking as run_blocking  # exported by this package


def call_with_plain_errors(fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Return fn(...). Exceptions that are no plain errors, such as SystemExit, become a RuntimeError."""
    try:
        return fn(*args, **kwargs)
    except BaseException as error:
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise
        # A future does not accept StopIteration, so its caller would wait forever. The others would end the event loop,
        # look like a cancellation of the caller, or could not be reported by a worker.
        raise _to_runtime_error(error) from error


async def await_with_plain_errors(awaitable: Awaitable[Any]) -> Any:
    """Return the result of an awaitable, with errors as in `call_with_plain_errors`. Cancellations pass."""
    try:
        return await awaitable
    except Exception, GeneratorExit:  # GeneratorExit ends a coroutine that is no longer run
        raise
    except BaseException as error:
        if isinstance(error, asyncio.CancelledError) and is_current_task_cancelled():
            raise
        raise _to_runtime_error(error) from error


CANCEL_WAIT_S = 10.0  # a cancelled caller waits so long for a local worker, which then computes on without it
STILL_RUNNING = "the worker still runs the call"
"""The first argument of a CancelledError whose caller waits no longer. The second is a future for the call's end."""
SILENT_WAIT_S = 1.0  # a longer wait for a cancelled call is logged
THREAD_STILL_RUNS = "a cancelled call still runs in a thread, which cannot be stopped: Python exits when it returns"
_quiet_until: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = WeakKeyDictionary()


@contextmanager
def log_long_wait(message: str) -> Iterator[None]:
    """Log the message if the block takes long. Calls that are cancelled together, as by Ctrl-C, share one line."""
    loop = asyncio.get_running_loop()

    def log_once() -> None:
        if loop.time() >= _quiet_until.get(loop, 0.0):
            _quiet_until[loop] = loop.time() + CANCEL_WAIT_S
            logging.getLogger("byzflow").warning(message)

    timer = loop.call_later(SILENT_WAIT_S, log_once)
    try:
        yield
    finally:
        timer.cancel()


def wait_ignoring_errors(future: asyncio.Future[Any]) -> asyncio.Future[None]:
    """Return a future that ends with this one, and whose cancellation leaves it alone. An error is not logged."""
    ended = asyncio.get_running_loop().create_future()  # `asyncio.wait` costs as much as an empty call in a thread
    future.add_done_callback(partial(_report_end, ended))
    return ended


def _report_end(ended: asyncio.Future[None], future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()  # marks it as retrieved
    if not ended.done():
        ended.set_result(None)


async def await_shielded[Result](work: Awaitable[Result]) -> Result:
    """Return the result of work that goes on if the caller is cancelled. A later error of it is not logged.

    `asyncio.shield` logs that error, even if the caller handles it.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        await wait_ignoring_errors(future)
    return future.result()


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Run the tasks of the block. The first error cancels the others, and is raised itself, not in a group."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        error = failures.exceptions[0]
        context = error.__context__
        try:
            raise error
        finally:
            error.__context__ = context  # raising has replaced it by the group


async def map_concurrently[Item, Result](
    work: Callable[[Item], Awaitable[Result]], items: Iterable[Item], limit: int
) -> list[Result]:
    """Return the results in order, from `limit` tasks of a `task_group`. An item is drawn only when a task is free."""
    results: dict[int, Result] = {}
    pending = enumerate(items)

    async def work_on_pending() -> None:
        for index, item in pending:  # all tasks share one iterator, so each item is drawn once
            results[index] = await work(item)
            del item  # before the next one is made

    async with task_group() as group:
        for _ in range(limit):
            group.create_task(work_on_pending())
    return [results[index] for index in range(len(results))]


def is_current_task_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _to_runtime_error(error: BaseException) -> RuntimeError:
    return RuntimeError(f"the call raised {type(error).__name__}({error}), which would end its worker; raise an error")
