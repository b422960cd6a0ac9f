"""ByzPy's workers with one object each, channels between such objects, and a server for workers."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

from byzflow import actors
from byzflow.actors.tcp import ActorServer
from byzflow.errors import ActorError, MessageTimeout
from byzflow.graph import Mailbox, Message
from byzflow_compat.byzpy.conventions import accept_alias


def translate_backend(backend: Any) -> Any:
    """Return byzflow's name for a worker of ByzPy. "gpu" is the first GPU."""
    return backend.url if isinstance(backend, ActorBackend) else "cuda:0" if backend == "gpu" else backend


class ActorBackend:
    """Worker for one object. Call `start`, `construct` and `call`, and `close` at the end."""

    def __init__(self, url: str) -> None:
        self.url, self.actor_id = url, uuid4().hex
        self.mailbox = Mailbox()
        self._actor: actors.ActorRef | None = None

    async def start(self) -> None:
        """Do nothing: the worker starts with its object."""

    async def construct(
        self, cls_or_factory: Any, *, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> None:
        """Create the object on a new worker. An earlier object ends."""
        await self.close()
        self._actor = await actors.spawn(cls_or_factory, *args, backend=self.url, **(kwargs or {}))

    async def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the object. Raises ActorError before `construct`, AttributeError for an unknown name."""
        if self._actor is None:
            raise ActorError(f"the {self.url} worker has no object to call {method} of: construct one first")
        return await getattr(self._actor, method)(*args, **kwargs)

    async def close(self) -> None:
        """End the object and its worker. May be called twice."""
        if self._actor is not None:
            actor, self._actor = self._actor, None
            await actor.aclose()

    async def get_endpoint(self) -> Endpoint:
        """Return the address for messages to the object."""
        scheme, _, address = self.url.partition(":")
        return Endpoint(scheme, address.strip("/"), self.actor_id, self.mailbox)

    async def chan_open(self, name: str) -> Endpoint:
        """Return the address for messages to the object. All its channels are always open."""
        return await self.get_endpoint()

    async def chan_put(self, *, from_ep: Endpoint, to_ep: Endpoint, name: str, payload: Any) -> None:
        """Do the same as `ChannelRef.send`."""
        await ChannelRef(from_ep, name).send(to_ep, payload)

    async def chan_get(self, *, ep: Endpoint, name: str, timeout: float | None) -> Any:
        """Do the same as `ChannelRef.recv`."""
        return await ChannelRef(ep, name).recv(timeout=timeout)


def resolve_backend(spec: str | ActorBackend) -> ActorBackend:
    """Return a worker for "thread", "process", "gpu", "tcp://host:port" or "ucx://host:port"."""
    return spec if isinstance(spec, ActorBackend) else ActorBackend(translate_backend(spec))


set_actor = resolve_backend


ThreadActorBackend = partial(ActorBackend, "thread:")
ProcessActorBackend = partial(ActorBackend, "process:")
GPUActorBackend = partial(ActorBackend, "cuda:0")


def RemoteActorBackend(host: str, port: int) -> ActorBackend:
    """Return a worker on another machine, where `start_actor_server` or `byzflow actor-server` runs."""
    return ActorBackend(f"tcp://{host}:{port}")


def UCXRemoteActorBackend(host: str, port: int) -> ActorBackend:
    """Return a worker that is reached by UCX, where `byzflow actor-server` serves ucx://."""
    return ActorBackend(f"ucx://{host}:{port}")


class _PoolConfig(actors.ActorPoolConfig):
    def resolved_capabilities(self) -> tuple[str, ...]:
        """Return the given capabilities, or else those of such a worker before its start."""
        if self.capabilities is not None:
            return tuple(self.capabilities)
        return tuple(sorted(actors.resolve(self.backend, **self.options).capabilities))


def ActorPoolConfig(backend: Any, count: int = 1, *args: Any, **settings: Any) -> actors.ActorPoolConfig:
    """Return the configuration of `count` workers in a pool."""
    return _PoolConfig(translate_backend(backend), count, *args, **settings)


@dataclass(frozen=True)
class Endpoint:
    """Address at which an object receives messages."""

    scheme: str
    address: str
    actor_id: str
    mailbox: Mailbox = field(repr=False, compare=False)


@dataclass(frozen=True)
class ChannelRef:
    """Named channel of an object, for the owner of the object."""

    local: Endpoint
    name: str

    async def send(self, to: Endpoint, payload: Any) -> None:
        """Send to the channel of the same name at another object. Raises MailboxFull."""
        to.mailbox.put(Message(self.name, payload, self.local.actor_id))

    async def recv(self, *, timeout: float | None = None) -> Any:
        """Return the next payload, or None if none comes within `timeout` seconds."""
        try:
            return (await self.local.mailbox.take(self.name, timeout)).value
        except MessageTimeout:
            return None


async def open_channel(backend: ActorBackend, name: str) -> ChannelRef:
    """Return a channel from the object of this worker to objects on other workers."""
    return ChannelRef(await backend.get_endpoint(), name)


class ActorRef:
    """Reference to the object of a worker: `await ref.method(...)` runs there. `async with` ends the worker."""

    def __init__(self, backend: ActorBackend) -> None:
        self._backend = backend

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *args, **kwargs: self._backend.call(name, *args, **kwargs)

    async def open_channel(self, name: str) -> ChannelRef:
        """Return a channel to objects on other workers of this program."""
        return ChannelRef(await self.endpoint(), name)

    async def endpoint(self) -> Endpoint:
        """Return the address for messages to this object."""
        return await self._backend.get_endpoint()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self._backend.close()


class NodeActor(actors.ActorRef):
    """Node on its own worker.

        node = await HonestNodeActor.spawn(MyNode, backend="process", kwargs={"seed": 1})

    `aclose` ends the node and the worker.
    """

    @classmethod
    @accept_alias("node_cls", "node_class")
    async def spawn(
        cls,
        node_class: Any,
        *positional: Any,
        backend: Any = "thread",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> Self:
        """Return node_class(*args, **kwargs) on a worker.

        The arguments may also be given directly, as to the class itself.
        """
        ref = await actors.spawn(
            node_class, *positional, *args, backend=translate_backend(backend), **{**(kwargs or {}), **options}
        )
        return cls(ref._backend, ref._number, ref._kind, ref._methods, ref._owns)


class HonestNodeActor(NodeActor):
    """Honest node on a worker."""


class ByzantineNodeActor(NodeActor):
    """Byzantine node on a worker."""


async def start_actor_server(
    host: str, port: int, *, allow: Iterable[Callable[..., Any]] = (), keys: str | Path | None = None
) -> None:
    """Serve workers until cancelled.

    Access from other machines needs `keys`; see `byzflow.actors.tcp.ActorServer`.
    """
    async with ActorServer(f"tcp://{host}:{port}", allow=allow, keys=keys):
        await asyncio.Event().wait()


async def start_ucx_actor_server(
    host: str = "127.0.0.1",
    port: int = 0,
    *,
    allow: Iterable[Callable[..., Any]] = (),
    keys: str | Path | None = None,
    trusted_fabric: bool = False,
) -> None:
    """Serve workers of ucx:// until cancelled.

    UCX encrypts nothing, so it needs `trusted_fabric=True`; see `byzflow.actors.tcp.ActorServer`.
    """
    async with ActorServer(f"tcp://{host}:{port}", allow=allow, keys=keys, ucx=True, trusted_fabric=trusted_fabric):
        await asyncio.Event().wait()


def have_ucx() -> bool:
    """Return whether the package for ucx:// is installed."""
    return find_spec("ucxx") is not None
