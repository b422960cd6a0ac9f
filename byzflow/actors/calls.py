"""Calls whose result another thread or event loop awaits, and groups of tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any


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
    except (Exception, GeneratorExit):  # GeneratorExit ends a coroutine that is no longer run
        raise
    except BaseException as error:
        if isinstance(error, asyncio.CancelledError) and is_current_task_cancelled():
            raise
        raise _to_runtime_error(error) from error


CANCEL_WAIT_S = 10.0  # a cancelled caller waits so long for a local worker, which then computes on without it
STILL_RUNNING = "the worker still runs the call"
"""The argument of a CancelledError after `CANCEL_WAIT_S`."""


async def wait_ignoring_errors(future: asyncio.Future[Any]) -> None:
    """Wait until a future has ended, for a caller that was cancelled. Its error is ignored, and not logged."""
    future.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.wait([future])


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Run the tasks of the block. The first error cancels the others, and is raised itself, not in a group."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None


def is_current_task_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _to_runtime_error(error: BaseException) -> RuntimeError:
    return RuntimeError(f"the call raised {type(error).__name__}({error}), which would end its worker; raise an error")
