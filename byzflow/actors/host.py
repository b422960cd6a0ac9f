"""The inside of every worker: objects, calls on them, and mailboxes that only the worker can read."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar, copy_context
from functools import cached_property, partial
from itertools import count
from types import MethodType
from typing import Any

from byzflow.actors.calls import await_shielded, await_with_plain_errors, call_with_plain_errors, wait_ignoring_errors
from byzflow.actors.mailbox import Mailbox, Message
from byzflow.errors import ActorError, suggest_names

MAX_QUEUED_BYTES = 1 << 31  # waiting messages of one sender: a remote worker could otherwise fill the memory here

Route = Callable[[str, Message], Awaitable[None]]
"""Carries a message to the worker of that name."""


class Host:
    """The worker-side runtime, which holds actors and runs calls. All its methods run on one event loop.

    Plain functions run one after the other in the worker's own thread, so calls on one object never overlap. Coroutines
    run on the loop, and other calls continue while they wait.
    """

    def __init__(
        self, name: str, route: Route | None = None, around: Callable[..., Any] | None = None, mailbox_limit: int = 1024
    ) -> None:
        """`route` sends the worker's messages to others. Without it the worker can only receive.

        `mailbox_limit` is the number of messages that may wait from one sender; their bytes are limited, too.
        `around(fn, *args, **kwargs)` runs a plain function, for example on a device. By default it is simply called.
        """
        self.name = name
        self._around = around
        self._route = route
        self._actors: dict[int, tuple[Any, Mapping[str, Callable[..., Any]] | None]] = {}
        self._object_ids = count(1)
        self._mailbox = Mailbox(mailbox_limit, MAX_QUEUED_BYTES, each=True)  # one type of message for each channel
        self._thread_lock = asyncio.Lock()
        self._executor: Executor = ThreadPoolExecutor(1, thread_name_prefix=f"byzflow-{name}")
        self._was_interrupted = False
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_thread = 0

    async def call(
        self, fn: Callable[..., Any], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Return `fn(*args, **kwargs)`."""
        async with self.calling(fn, args, kwargs) as result:
            return result

    @asynccontextmanager
    async def calling(
        self, fn: Callable[..., Any], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> AsyncIterator[Any]:
        """Yield `fn(*args, **kwargs)`. No other plain function begins within the block and changes the result."""
        self._enter()
        bound = partial(fn, *args, **(kwargs or {}))
        if inspect.iscoroutinefunction(fn):
            result = bound()
        else:
            async with self._thread_lock:
                result = await self._run_in_thread(bound)
                if not inspect.isawaitable(result):
                    yield result
                    return
        yield await await_with_plain_errors(result)  # others continue while it waits

    def _enter(self) -> None:
        _CURRENT_HOST.set(self)
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()

    async def _run_on_own_loop[Result](self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Await work on the worker's event loop, also if a plain function has started another one."""
        if self._loop is None or self._loop is asyncio.get_running_loop() or not self._loop.is_running():
            return await work()
        if threading.get_ident() == self._loop_thread:
            raise ActorError(f"run_blocking in a coroutine pauses worker {self.name!r} and its channels: use await")
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._run_on_own_loop(work), self._loop))

    async def _run_in_thread(self, fn: Callable[[], Any]) -> Any:
        work = fn if self._around is None else partial(self._around, fn)
        thread_future = self._executor.submit(copy_context().run, call_with_plain_errors, work)
        future = asyncio.wrap_future(thread_future)
        try:
            return await await_shielded(future)
        except asyncio.CancelledError:
            if self._closed:
                future.cancel()  # nobody waits for it any more
            elif not thread_future.cancel():
                await wait_ignoring_errors(future)  # a thread cannot be stopped, and must not be left running
            raise

    async def create(
        self,
        cls: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        methods: Mapping[str, Callable[..., Any]] | None = None,
    ) -> tuple[int, list[str]]:
        """Make an object, and return its number and the names of its methods.

        These are the functions in `methods`, or by default all public methods. An owner that is not trusted can only
        call `methods`.
        """
        actor = await self.call(cls, args, kwargs)
        number = next(self._object_ids)
        self._actors[number] = actor, methods
        return number, _list_public_methods(actor) if methods is None else list(methods)

    async def invoke(self, number: int, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return the result of an object's public method. Raises ActorError if one of them does not exist."""
        return await self.call(self.method(number, method), args, kwargs)

    def method(self, number: int, method: str) -> Callable[..., Any]:
        """Return a public method, bound to its object. Raises ActorError if one of them does not exist."""
        if number not in self._actors:
            raise ActorError(f"worker {self.name!r} has no object {number}: it was dropped, or the worker restarted")
        actor, methods = self._actors[number]
        if not (_is_public_method(actor, method) if methods is None else method in methods):
            suggestion = suggest_names(method, _list_public_methods(actor) if methods is None else methods)
            raise ActorError(f"{type(actor).__name__} has no method {method!r}; {suggestion}")
        bound: Callable[..., Any] = getattr(actor, method) if methods is None else MethodType(methods[method], actor)
        return bound

    def drop(self, number: int) -> None:
        """Remove an object, if it still exists."""
        self._actors.pop(number, None)

    @property
    def actors(self) -> int:
        """The number of objects on this worker."""
        return len(self._actors)

    def deliver(self, message: Message) -> None:
        """Put a message into the mailbox. The connection must have set its `sender`. Raises MailboxFull."""
        self._mailbox.put(message)

    async def receive(self, channel: str, timeout: float | None = None) -> Message:
        """Return the next message on a channel. Raises MessageTimeout."""
        return await self._run_on_own_loop(partial(self._mailbox.take, channel, timeout))

    def put_back(self, message: Message) -> None:
        """Undo `receive`, for a caller that was cancelled while the message was on its way."""
        self._mailbox.put_back(message)

    async def send(self, to: str, channel: str, payload: Any) -> None:
        """Send a message to another worker of the pool, with this worker as the sender."""
        if self._route is None:
            raise ActorError(f"worker {self.name!r} belongs to no pool, so it cannot send to {to!r}")
        await self._run_on_own_loop(partial(self._route, to, Message(channel, payload, self.name)))

    def close(self) -> None:
        """Remove all objects, and end the thread after its current call."""
        self._closed = True
        self._was_interrupted = self._thread_lock.locked()
        self._actors.clear()
        self._executor.shutdown(wait=False, cancel_futures=True)


def attach_executor(host: Host, executor: Executor) -> None:
    """Let an executor with one thread run the worker's plain functions, and make `here` work in this context."""
    host._executor = executor
    host._enter()


def was_interrupted(host: Host) -> bool:
    """Return whether a worker was closed during a plain function."""
    return host._was_interrupted


def _list_public_methods(actor: Any) -> list[str]:
    return [name for name in dir(actor) if _is_public_method(actor, name)]


def _is_public_method(actor: Any, name: str) -> bool:
    """Never read a property, because that would run it."""
    if name.startswith("_") or isinstance(inspect.getattr_static(actor, name, None), property | cached_property):
        return False
    return callable(getattr(actor, name, None))


_CURRENT_HOST: ContextVar[Host] = ContextVar("byzflow_worker")


def here() -> Host:
    """Return the worker that runs this call. Raises ActorError outside of workers."""
    try:
        return _CURRENT_HOST.get()
    except LookupError:
        raise ActorError("this code does not run in a worker of byzflow") from None
