"""Both ends of a worker that is reached over a link: the requests of its owner, and its answers."""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import cached_property
from inspect import getattr_static, iscoroutinefunction
from typing import Any

from byzflow.actors.allowlist import EXCLUSIVE, Allowlist
from byzflow.actors.backend import Backend
from byzflow.actors.host import Host, Route
from byzflow.actors.mailbox import Message
from byzflow.actors.rpc import CALL_KINDS, CANCEL_TIMEOUT_S, MAX_OPEN_REQUESTS, Rpc
from byzflow.errors import ActorError, WorkerDied, WorkerGone
from byzflow.transport.link import Link


class LinkBackend(Backend):
    """A backend whose worker is at the other end of a link. Subclasses make the link in `connect`."""

    def __init__(self) -> None:
        self._rpc: Rpc | None = None
        self._running: asyncio.Task[None] | None = None
        self._route: Route | None = None
        self._name = ""

    # A subclass need not call `__init__`.
    @cached_property
    def _room(self) -> asyncio.Semaphore:
        return asyncio.Semaphore(MAX_OPEN_REQUESTS)

    @cached_property
    def _classes(self) -> dict[int, Any]:
        """The classes of the worker's objects."""
        return {}

    @abstractmethod
    async def connect(self, name: str) -> Link:
        """Return a link to a new worker of this name. Raises ActorError if that fails."""

    async def start(self, name: str, route: Route | None = None) -> None:
        self._name, self._route = name, route
        self._rpc = Rpc(await self.connect(name), self._handle_worker_request)
        self._running = asyncio.create_task(self._rpc.run())

    async def call(self, fn: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> Any:
        return await self._send_request("call", self.named(fn), list(args), dict(kwargs or {}))

    async def create(self, cls: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[int, list[str]]:
        match await self._send_request("create", self.named(cls), list(args), dict(kwargs)):
            case [int(number), [*methods]] if all(isinstance(name, str) for name in methods):
                self._classes[number] = cls
                return number, methods
            case answer:
                raise self._make_malformed_answer_error("create", answer)

    async def invoke(self, number: int, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return await self._send_request("invoke", number, method, list(args), dict(kwargs))

    async def drop(self, number: int) -> None:
        """Remove an object from the worker. An untrusted worker has `CANCEL_TIMEOUT_S` seconds to answer."""
        self._classes.pop(number, None)
        with suppress(WorkerDied, TimeoutError):
            await asyncio.wait_for(self._send_request("drop", number), None if self.trusted else CANCEL_TIMEOUT_S)

    async def deliver(self, message: Message) -> None:
        await self._send_request("deliver", message.type, message.value, message.sender)

    async def receive(self, channel: str, timeout: float | None = None) -> Message:
        late_answers: list[Any] = []
        try:
            answer = await self._send_request("receive", channel, timeout, on_late=late_answers.append)
        except asyncio.CancelledError:
            if late_answers and _is_message(late_answers[0]):
                await self._send_request("put_back", *late_answers[0])
            raise
        if not _is_message(answer):
            raise self._make_malformed_answer_error("receive", answer)
        return Message(*answer)

    async def close(self) -> None:
        if self._rpc is not None:
            await self._rpc.close()
        if self._running is not None and not self._running.done():
            await asyncio.wait([self._running])

    def named(self, fn: Any) -> Any:
        """Return the form in which a function or class is sent. Trusted workers get the object itself."""
        return fn

    async def _send_request(self, kind: str, *arguments: Any, on_late: Callable[[Any], object] | None = None) -> Any:
        if self._rpc is None:
            raise WorkerGone(f"this {self.scheme} worker was never started")
        fn = getattr_static(self._classes.get(arguments[0]), arguments[1], None) if kind == "invoke" else None
        # A server limits all requests. Elsewhere, one that may wait for a later request must not keep that out.
        is_plain_call = kind in CALL_KINDS and not iscoroutinefunction(fn or arguments[0])
        async with self._room if is_plain_call or not self.trusted else nullcontext():
            return await self._rpc.request(kind, *arguments, on_late=on_late)

    def _make_malformed_answer_error(self, kind: str, answer: Any) -> ActorError:
        peer = "" if self._rpc is None else self._rpc.link.peer
        return ActorError(f"{peer or 'the worker'} sent a malformed answer to {kind!r}: {answer!r:.80}")

    @asynccontextmanager
    async def _handle_worker_request(self, kind: str, arguments: list[Any]) -> AsyncIterator[None]:
        """Handle a request of the worker. It may only send messages, under the name that its owner gave it."""
        match kind, arguments:
            case "route", [str(to), str(channel), payload] if self._route is not None:
                await self._route(to, Message(channel, payload, self._name))
            case _:
                raise ActorError(f"a worker may not ask for {kind!r} with {len(arguments)} arguments")
        yield


class LinkWorker:
    """A worker at this end of a link. `serve_link` passes it the requests that arrive."""

    def __init__(self, name: str, allowlist: Allowlist | None = None, around: Callable[..., Any] | None = None) -> None:
        """`allowlist` limits an owner that is not trusted to these names. `around` is as for `Host`."""
        self.host, self._allowlist = Host(name, self._route, around), allowlist
        self.rpc: Rpc | None = None  # of the current link

    async def _route(self, to: str, message: Message) -> None:
        assert self.rpc is not None
        await self.rpc.request("route", to, message.type, message.value)

    @asynccontextmanager
    async def handle_request(self, kind: str, arguments: list[Any]) -> AsyncIterator[Any]:
        """Yield the result of one request, which no later call changes within the block. Raises its errors."""
        match kind, arguments:
            case "call", [str(name), args, kwargs] if self._allowlist is not None and name.startswith(EXCLUSIVE):
                fn = self._allowlist.load_function(name.removeprefix(EXCLUSIVE))
                async with self._allowlist.exclusive_lock, self.host.calling(fn, args, kwargs) as result:
                    yield result
            case "call", [fn, args, kwargs]:
                fn = fn if self._allowlist is None else self._allowlist.load_function(fn)
                async with self.host.calling(fn, args, kwargs) as result:
                    yield result
            case "create", [cls, args, kwargs]:
                cls, methods = (cls, None) if self._allowlist is None else self._allowlist.load_class(cls)
                yield list(await self.host.create(cls, args, kwargs, methods))
            case "invoke", [int(number), str(method), args, kwargs]:
                async with self.host.calling(self.host.method(number, method), args, kwargs) as result:
                    yield result
            case "drop", [int(number)]:
                self.host.drop(number)
                yield
            case "deliver", [str(channel), payload, str(sender)]:
                self.host.deliver(Message(channel, payload, sender))
                yield
            case "receive", [str(channel), timeout]:
                message = await self.host.receive(channel, timeout)
                yield [message.type, message.value, message.sender]
            case "put_back", [str(channel), payload, str(sender)]:
                self.host.put_back(Message(channel, payload, sender))
                yield
            case _:
                raise ActorError(f"no such request: {kind!r} with {len(arguments)} arguments")


def _is_message(answer: Any) -> bool:
    match answer:
        case [str(), _, None | str()]:
            return True
    return False


async def serve_link(link: Link, worker: LinkWorker) -> None:
    """Serve a link by this worker until the link ends."""
    worker.rpc = rpc = Rpc(link, worker.handle_request)
    try:
        await rpc.run()
    finally:
        worker.host.close()
