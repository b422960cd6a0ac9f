"""Handles for objects on workers."""

from collections.abc import Awaitable, Callable
from typing import Any, Self

from byzflow.actors.backend import Backend
from byzflow.actors.schemes import resolve
from byzflow.errors import ActorError, suggest_names


class ActorRef:
    """A handle for an object on a worker: `await ref.method(...)` runs there.

    As a context manager it removes the object at the end. Any name but a public method raises AttributeError
    at once, not at the call.
    """

    def __init__(self, backend: Backend, number: int, kind: str, methods: list[str], owns: bool) -> None:
        """`owns` says that the worker was started for this object, and ends with it."""
        self._backend, self._number, self._kind, self._methods, self._owns = backend, number, kind, methods, owns

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        if name.startswith("_"):  # copy and pickle look these up before the handle has any attribute
            raise AttributeError(name)
        if name not in self._methods:
            raise AttributeError(f"{self._kind} has no method {name!r}; {suggest_names(name, self._methods)}")

        async def method(*args: Any, **kwargs: Any) -> Any:
            return await self._backend.invoke(self._number, name, args, kwargs)

        method.__name__ = name
        return method

    def __repr__(self) -> str:
        return f"<{self._kind} on a {self._backend.scheme} worker>"

    async def aclose(self) -> None:
        """Remove the object, and end its worker if it was started for the object. A second call does nothing."""
        await (self._backend.close() if self._owns else self._backend.drop(self._number))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.aclose()


async def ping_worker(ref: ActorRef) -> None:
    """Wait until the object's worker answers. Raises WorkerDied if it has ended.

    A trusted worker answers at once, even while the object is busy. Elsewhere the object's own `ping` is called, if it
    has one, after all earlier calls.
    """
    if ref._backend.trusted:
        await ref._backend.call(_pong)
    elif "ping" in ref._methods:
        await ref.ping()


async def _pong() -> str:
    """Answer a ping, as a coroutine, which runs even if the worker's thread is busy. It is pickled by name."""
    return "pong"


async def spawn(cls: Any, *args: Any, backend: str | Backend = "thread:", **kwargs: Any) -> ActorRef:
    """Create an actor: an instance of `cls` that lives on a new or running worker.

        async with await spawn(Counter, 5, backend="process:") as counter:
            await counter.add(2)

    Raises ActorError if no worker starts, or for a class without public methods. The errors of the constructor are
    raised, too.
    """
    worker = resolve(backend)
    owns = worker is not backend
    kind = getattr(cls, "__name__", str(cls))
    try:
        if owns:
            await worker.start(kind)
        number, methods = await worker.create(cls, args, kwargs)
        if not methods:
            await worker.drop(number)
            raise ActorError(f"{kind} has no public method, so nothing could be done with it")
    except BaseException:
        if owns:
            await worker.close()
        raise
    return ActorRef(worker, number, kind, methods, owns)
