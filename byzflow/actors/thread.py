"""`thread:`: a worker in a thread of this process. Nothing is copied, and functions share the interpreter's lock."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Self
from weakref import WeakSet

from byzflow.actors import calls
from byzflow.actors.backend import Backend
from byzflow.actors.host import Host, Route
from byzflow.actors.mailbox import Message
from byzflow.errors import ActorError, WorkerDied, WorkerGone


class ThreadBackend(Backend):
    """A worker with a thread for plain functions. Its coroutines run on the event loop that started it."""

    scheme = "thread"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        if url != "thread:" or options:
            raise ActorError(f"a thread worker is 'thread:' without options, got {url!r} {options or ''}".rstrip())
        return cls()

    around: Callable[..., Any] | None = None
    """Runs the worker's plain functions. None calls them directly."""

    def __init__(self) -> None:
        self._host: Host | None = None
        self._waits: WeakSet[asyncio.Future[None]] = WeakSet()  # of the callers

    async def start(self, name: str, route: Route | None = None) -> None:
        """Start the worker. Its thread starts with the first plain function."""
        self._host = Host(name, route, self.around)

    async def call(self, fn: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> Any:
        """Return fn(*args, **kwargs). Arguments and result are not copied."""
        return await self._run_as_task(lambda host: host.call(fn, args, kwargs))

    async def create(self, cls: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[int, list[str]]:
        return await self._run_as_task(lambda host: host.create(cls, args, kwargs))

    async def invoke(self, number: int, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return await self._run_as_task(lambda host: host.invoke(number, method, args, kwargs))

    async def drop(self, number: int) -> None:
        if self._host is not None:
            self._host.drop(number)

    async def deliver(self, message: Message) -> None:
        self._get_host().deliver(message)

    async def receive(self, channel: str, timeout: float | None = None) -> Message:
        host = self._get_host()
        return await self._run_as_task(lambda _: host.receive(channel, timeout), host.put_back)

    async def close(self) -> None:
        """Cancel waiting calls. A running plain function continues until it returns."""
        host, self._host = self._host, None
        if host is not None:
            host.close()
        for wait in self._waits:
            if not wait.done():
                wait.set_result(None)

    def _get_host(self) -> Host:
        if self._host is None:
            raise WorkerGone("this thread worker is not running: it was closed, or never started")
        return self._host

    async def _run_as_task[R](
        self, work: Callable[[Host], Coroutine[Any, Any, R]], on_late: Callable[[R], Any] | None = None
    ) -> R:
        """Run a coroutine of the worker in a task, with a context of its own.

        A cancelled caller waits for its end, but at most `CANCEL_WAIT_S`: a thread cannot be stopped.
        `on_late` is called with a result that comes just when the caller is cancelled.
        """
        host = self._get_host()
        task = asyncio.create_task(work(host))
        try:
            await self._watch_task(task)
        except asyncio.CancelledError:
            task.cancel()
            with calls.log_long_wait(calls.THREAD_STILL_RUNS), suppress(asyncio.CancelledError):
                await asyncio.wait([self._watch_task(task)], timeout=0 if self._host is None else calls.CANCEL_WAIT_S)
            if on_late is not None and task.done() and not task.cancelled() and task.exception() is None:
                on_late(task.result())
            if not task.done():
                raise asyncio.CancelledError(calls.STILL_RUNNING, task) from None
            raise
        if not task.done():
            task.cancel()
            raise WorkerDied(f"worker {host.name!r} was closed before it answered")
        return task.result()

    def _watch_task(self, task: asyncio.Task[Any]) -> asyncio.Future[None]:
        """Return a future that ends with the task, or when the worker is closed."""
        wait = calls.wait_ignoring_errors(task)
        self._waits.add(wait)
        return wait
