"""The nodes of a federation as their owner sees them, and the workers on which they live."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Self

from byzflow.actors.backend import Backend
from byzflow.actors.ref import ActorRef, spawn
from byzflow.actors.schemes import resolve
from byzflow.errors import ActorError, FederationError, WorkerDied, one_line
from byzflow.federation.network.messages import NodeId
from byzflow.federation.nodes import ByzantineNode
from byzflow.federation.rounds.node_context import NodeContext, ask

log = logging.getLogger("byzflow")


class Workers:
    """Workers that many nodes share.

        async with Workers("process:", 4) as workers:
            nodes = [VirtualNode(MyNode, k, pool=workers) for k in range(100)]

    There are `count` workers of one kind; `options` are those of their backend. A worker starts with its first node,
    and a new node goes to the worker with the fewest nodes. When a worker dies, all its nodes die. Nodes that are built
    again then get a new worker. Where no new one starts, such as on a full cluster, nodes go to those that live. An
    instance belongs to one event loop.
    """

    def __init__(self, backend: str | Callable[[], Backend] = "process:", count: int = 1, **options: Any) -> None:
        """Set the kind and number of workers. Raises FederationError for a count below 1."""
        if count < 1:
            raise FederationError(f"workers need count >= 1, got {count}")
        self._backend, self._options = backend, options
        self._places: list[Backend | None] = [None] * count
        self.nodes = [0] * count
        """The number of nodes on each worker."""
        self._where: dict[ActorRef, tuple[int, Backend]] = {}
        self._starting = [asyncio.Lock() for _ in range(count)]
        self._full = False  # the last worker that should start found no room
        self._failed: ActorError | None = None

    def __len__(self) -> int:
        return len(self._places)

    async def spawn(self, template: Any, *args: Any, **kwargs: Any) -> ActorRef:
        """Build a node on a worker, and return its reference. Raises its errors, and ActorError if no worker starts."""
        place, worker = await self._place()
        try:
            try:
                made = await spawn(template, *args, backend=worker, **kwargs)
            except WorkerDied:  # it may have died unnoticed, long ago
                await self._bury(place, worker)
                worker = await self._worker(place)
                made = await spawn(template, *args, backend=worker, **kwargs)
        except BaseException:
            self.nodes[place] -= 1
            raise
        self._where[made] = place, worker
        return made

    async def end(self, node: ActorRef, dead: bool = False) -> None:
        """End a node. With `dead`, also end its worker, which may not answer. A node that is gone is no error."""
        if node in self._where:
            place, worker = self._where.pop(node)
            self.nodes[place] -= 1
            await (self._bury(place, worker) if dead else node.aclose())

    async def close(self) -> None:
        """End all workers and their nodes. May be called twice."""
        for place, worker in enumerate(self._places):
            if worker is not None:
                await self._bury(place, worker)

    async def __aenter__(self) -> Workers:
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self.close()

    async def _place(self) -> tuple[int, Backend]:
        """Count a new node at the place where it will live, and return place and worker.

        Raises ActorError if no worker lives, and none starts.
        """
        while True:
            living = [place for place, worker in enumerate(self._places) if worker is not None]
            place = min(living if self._full and living else range(len(self)), key=self.nodes.__getitem__)
            self.nodes[place] += 1
            try:
                return place, await self._worker(place)
            except BaseException as error:
                self.nodes[place] -= 1
                if not isinstance(error, ActorError):
                    raise
                for starting in self._starting:  # others may start at this moment
                    async with starting:
                        pass
                if not any(self._places):
                    raise
                if not self._full:
                    log.warning("%s; nodes share the other workers", one_line(error))
                self._full = True

    async def _worker(self, place: int) -> Backend:
        """Return the worker of this place. The first call starts it; if it fails, so do those that waited for it."""
        failed = self._failed
        async with self._starting[place]:
            worker = self._places[place]
            if worker is None:
                if self._failed is not None and self._failed is not failed and any(self._places):
                    raise self._failed
                worker = resolve(self._backend, **self._options)
                try:
                    await worker.start(f"worker-{place}")
                except ActorError as error:
                    self._failed = error
                    raise
                self._places[place] = worker
            return worker

    async def _bury(self, place: int, worker: Backend) -> None:
        async with self._starting[place]:
            if self._places[place] is worker:
                self._places[place], self._full = None, False
        await worker.close()


INLINE = "inline"


class VirtualNode:
    """A node that is described now and built later. Thousands of them need little memory.

        VirtualNode(MyNode, "a", args=(model,), backend="process:")
        VirtualNode(lambda: LearnerNode(make_model("mlp", shape, 10), data), 3, pool=Workers("process:", 4))

    Parameters
    ----------
    template : the node's class, or a function that returns the node. For workers that accept no code: a registered
        name.
    id, role, config, log : arguments of the template, if its signature has these names; the id also as `node_id`.
    args, kwargs : further arguments of the template.
    backend : "inline" for an object in this process. Otherwise a worker for this node alone: a URL ("thread:",
        "process:", "ray:", "tcp://host:7000"), a started `Backend`, or a function that returns one.
    pool : `Workers` that many nodes share, instead of a backend.

    If the node has a method `build`, it is called once, without arguments, after the node was made.
    """

    __slots__ = ("_backend", "_kwargs", "_making", "_pool", "args", "config", "handle", "id", "log", "role", "template")

    def __init__(
        self,
        template: Callable[..., Any] | str,
        id: NodeId,
        role: str = "train",
        config: Any = None,
        log: Any = None,
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        backend: str | Backend | Callable[[], Backend] = INLINE,
        pool: Workers | None = None,
    ) -> None:
        self.template, self.id, self.role, self.config, self.log = template, id, role, config, log
        self.args, self._kwargs = args, kwargs
        self._backend, self._pool = backend, pool
        self.handle: Any = None
        """The node, or an `ActorRef` if it lives on a worker; None before it is built."""
        self._making: asyncio.Lock | None = None

    def __repr__(self) -> str:
        return f"VirtualNode({self.id!r}, {self.role}, {'built' if self.built else 'not built'})"

    @property
    def built(self) -> bool:
        """Whether the node exists."""
        return self.handle is not None

    @property
    def kwargs(self) -> dict[str, Any]:
        """The given keyword arguments, and those of id, node_id, role, config and log that the template accepts."""
        mine = {"id": self.id, "node_id": self.id, "role": self.role, "config": self.config, "log": self.log}
        takes = _parameters(self.template)
        return {name: value for name, value in mine.items() if name in takes} | dict(self._kwargs or {})

    async def build(self, bundle_idx: int | None = None, placement_group: Any = None) -> Any:
        """Build the node, and return it. Further calls return the same node.

        `bundle_idx` and `placement_group` are its place on a Ray cluster; other workers ignore them. Raises the errors
        of the template, and ActorError if its worker does not start. Another call then tries again.
        """
        self._making = self._making or asyncio.Lock()
        async with self._making:
            if self.handle is None:
                handle = await self._make(bundle_idx, placement_group)
                try:
                    if callable(getattr(handle, "build", None)):
                        await ask(handle, "build")
                except BaseException:
                    await self.end(handle)
                    raise
                self.handle = handle
        return self.handle

    async def aclose(self) -> None:
        """End the node, and its worker if no other node uses it. `build` makes a new one. May be called twice."""
        handle, self.handle = self.handle, None
        await self.end(handle)

    async def end(self, handle: Any, dead: bool = False) -> None:
        """End a node that was built here. If it is `dead`, the worker that it shares ends, too."""
        if isinstance(handle, ActorRef):
            if self._pool is not None:
                await self._pool.end(handle, dead)
            else:
                await handle.aclose()

    def placed(self, pool: Workers) -> None:
        """Put the node on these workers, unless it has a backend or pool of its own."""
        if self._backend == INLINE and self._pool is None:
            self._pool = pool

    async def _make(self, bundle_idx: int | None, placement_group: Any) -> Any:
        if self._pool is not None:
            return await self._pool.spawn(self.template, *self.args, **self.kwargs)
        if self._backend == INLINE:
            made = self.template(*self.args, **self.kwargs)  # type: ignore[operator]
            return await made if inspect.isawaitable(made) else made
        where: Any = self._backend
        if placement_group is not None and isinstance(where, str) and where.startswith("ray:"):
            bundle = -1 if bundle_idx is None else bundle_idx
            where = partial(resolve, where, placement_group=placement_group, bundle=bundle)
        return await spawn(self.template, *self.args, backend=where, **self.kwargs)


def _parameters(template: Any) -> frozenset[str]:
    """Return the names of the template's arguments; none if only its worker knows the template."""
    makers = [each.__dict__["__init__"] for each in template.__mro__ if "__init__" in each.__dict__] if (
        isinstance(template, type)
    ) else [template]  # fmt: skip
    names: set[str] = set()
    for maker in makers:
        try:
            taken = inspect.signature(maker).parameters
        except (TypeError, ValueError):
            break
        names |= taken.keys()
        if not any(each.kind is each.VAR_KEYWORD for each in taken.values()):
            break  # without **kwargs, the parent class gets no further arguments
    return frozenset(names) - {"args", "kwargs"}


@dataclass(eq=False)
class Member:
    """One node, as the owner of the federation sees it.

    `node` is an object, an `ActorRef`, or the result of a `VirtualNode`. `role` joins "train", "eval", "test" and
    "aggregate" by "-".
    """

    id: NodeId
    node: Any
    role: str = "train-eval"
    byzantine: bool = False
    restarts: int = 0
    lost: str = ""
    """Why the node left the run for good; empty if it did not."""
    virtual: VirtualNode | None = None
    """The description from which the node is built, and built again after a crash."""
    away: bool = False
    """Whether it waits for the end of the round to join."""
    died: str = ""
    """Why its worker counts as dead; empty once a new worker has replaced it."""
    program: asyncio.Task[Any] | None = None
    context: NodeContext | None = None

    @classmethod
    def of(cls, id: NodeId, node: Any, role: str = "", byzantine: bool = False, workers: Workers | None = None) -> Self:
        """Return the member for a node.

        The node is Byzantine if `byzantine` is true or its class is a `ByzantineNode`. A `VirtualNode` has a role of
        its own, which `role` replaces. It lives on `workers` unless it has a backend or pool of its own.
        """
        virtual = node if isinstance(node, VirtualNode) else None
        kind = virtual.template if virtual is not None else type(node)
        if virtual is not None and workers is not None:
            virtual.placed(workers)
        lies = byzantine or (isinstance(kind, type) and issubclass(kind, ByzantineNode))
        return cls(id, node, role or ("train-eval" if virtual is None else virtual.role), lies, virtual=virtual)

    @cached_property
    def ready(self) -> asyncio.Event:
        """An event that is set, except while a dead worker is replaced."""
        event = asyncio.Event()
        event.set()
        return event

    @property
    def here(self) -> bool:
        """Whether it takes part now."""
        return not (self.lost or self.away)

    @property
    def mortal(self) -> bool:
        """Whether it lives on a worker, which can die."""
        return isinstance(self.node, ActorRef)

    def trains(self) -> bool:
        """Return whether it sends vectors."""
        return "train" in self.role.split("-")


def numbered(nodes: Sequence[Any]) -> dict[NodeId, Any]:
    """Return nodes by id: their place, or the id of a `VirtualNode`. Raises FederationError for a repeated id."""
    found: dict[NodeId, Any] = {}
    for place, node in enumerate(nodes):
        id = node.id if isinstance(node, VirtualNode) else place
        if id in found:
            raise FederationError(f"two nodes have the id {id!r}: give each its own")
        found[id] = node
    return found
