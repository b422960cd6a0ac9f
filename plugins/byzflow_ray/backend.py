"""Workers of `ray:`. Each is a Ray actor, with a link made of two calls."""

import asyncio
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self

from byzflow.actors.backend_api import (
    Frame,
    Link,
    LinkBackend,
    LinkWorker,
    MemoryLink,
    fork_loader_workers,
    pickle_frame,
    serve_link,
    unpickle_frame,
)
from byzflow.errors import ActorError, LinkClosed
from byzflow_ray.cluster import join_cluster
from byzflow_ray.tasks import MIN_AMOUNT, RayTasks, check_resources, get_resource_amounts

RESOURCE_OPTIONS = ("num_cpus", "num_gpus", "memory", "resources")
OPTIONS = {*RESOURCE_OPTIONS, "max_restarts", "placement_group", "bundle", "address"}
# This must stay below `start_timeout` of `Supervision`.
PLACEMENT_TIMEOUT_S = 50.0
START_TIMEOUT_S = 300.0


class RayBackend(LinkBackend):
    """Worker that is a Ray actor, on the cluster that `byzflow_ray.cluster.join_cluster` finds or starts.

    Options:

    - `num_cpus` (default 1) and `num_gpus` (default 0; a fraction of one, or a whole number), `memory` in bytes, and
      other `resources`
    - `max_restarts` by Ray itself (default 0, because a pool replaces dead workers)
    - a `placement_group` and its `bundle` (default -1: any)
    - the `address` of the cluster, as for `ray.init`

    Never make another organisation's machine a Ray worker: Ray's processes run any code that another one sends.
    """

    scheme = "ray"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        """Return a worker for the URL "ray:"."""
        if url != "ray:" or options.keys() - OPTIONS:
            raise ActorError(
                f"a Ray worker is 'ray:' with options of {', '.join(sorted(OPTIONS))}; got {url!r} {options}"
            )
        return cls(**options)

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.address = options.pop("address", None)
        self.options = {"num_cpus": 1, "num_gpus": 0, "max_restarts": 0} | options
        check_resources(self.options)
        self.capabilities = frozenset({"gpu" if self.options["num_gpus"] else "cpu"})
        self._actor: Any = None
        self._placement_group: Any = None

    async def connect(self, name: str) -> Link:
        """Create the actor. Raises ActorError without Ray, or if the cluster has no room for it."""
        join_cluster(self.address)
        try:
            return await self._create_actor(name)
        except BaseException:
            await self.close()
            raise

    async def _create_actor(self, name: str) -> Link:
        import ray

        options = dict(self.options)
        bundle = options.pop("bundle", -1)
        group: Any = options.pop("placement_group", None)
        if not group and get_resource_amounts(self.options):
            group = await self._reserve_group([self.options], f"worker {name!r}")
        if group:
            from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

            options["scheduling_strategy"] = PlacementGroupSchedulingStrategy(
                placement_group=group, placement_group_bundle_index=bundle
            )
        self._actor = ray.remote(Place).options(max_concurrency=1000, **options).remote(name)
        ready = self._actor.ready.remote()
        done, _ = await asyncio.to_thread(ray.wait, [ready], timeout=START_TIMEOUT_S)
        if not done:
            raise ActorError(f"worker {name!r} did not start on Ray within {START_TIMEOUT_S:g} s; see `ray status`")
        return RayLink(self._actor, f"worker {name!r} on Ray")

    async def _reserve_group(self, demands: Sequence[Mapping[str, Any]], label: str, strategy: str = "PACK") -> Any:
        """Return a placement group with a bundle for each set of options. Others may share it until `_release_group`.

        Only a reservation tells a full cluster from a slow start. Raises ActorError if the cluster stays full.
        """
        from ray.util import placement_group, placement_group_table

        bundles = [get_resource_amounts(demand) or {"CPU": MIN_AMOUNT} for demand in demands]  # Ray takes no empty one
        group = self._placement_group = placement_group(bundles, strategy)
        try:
            async with asyncio.timeout(PLACEMENT_TIMEOUT_S):
                while placement_group_table(group)["state"] != "CREATED":  # its `wait` starts a process
                    await asyncio.sleep(0.05)
        except BaseException as error:
            self._release_group()
            if not isinstance(error, TimeoutError):
                raise
            problem = f"Ray has no room for {label}, which needs {', '.join(map(str, bundles))}"
            raise ActorError(f"{problem}; `ray status` shows what is free") from None
        return group

    def _release_group(self) -> None:
        if self._placement_group is not None:
            import ray

            if ray.is_initialized():  # else the call would start a cluster
                with suppress(Exception):  # Ray itself may be gone
                    ray.util.remove_placement_group(self._placement_group)
            self._placement_group = None

    def _count_cluster_cpus(self) -> float:
        """Join the cluster, and return the number of its CPUs."""
        join_cluster(self.address)
        import ray

        return float(ray.cluster_resources().get("CPU", math.inf))  # type: ignore[no-untyped-call, unused-ignore]

    def tasks(self, size: int | None) -> RayTasks:
        """Return a pool for functions alone, which Ray places, queues and repeats."""
        resources = {name: self.options[name] for name in RESOURCE_OPTIONS if name in self.options}
        return RayTasks(size, self.address, resources)

    async def close(self) -> None:
        """End the link and the actor."""
        await super().close()
        if self._actor is not None:
            import ray

            with suppress(Exception):  # Ray itself may be gone
                ray.kill(self._actor)
            self._actor = None
        self._release_group()


class Place:
    """Ray actor that passes frames to and from a worker. Other machines find it and its methods by name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._serving: asyncio.Task[None] | None = None
        self._link: MemoryLink | None = None
        self._early_frames: dict[int, Frame] = {}
        self._next_position = 0

    async def ready(self) -> None:
        fork_loader_workers()
        self._link, inside = MemoryLink.pair(limit=0)
        self._serving = asyncio.create_task(serve_link(inside, LinkWorker(self._name)))

    async def put(self, head: bytes, buffers: list[Any], position: int) -> None:
        """Take a frame from the owner. `position` counts the frames of this link."""
        await self._forward_in_order(position, unpack_frame(head, buffers))

    async def put_shared(self, number: int, packed: tuple[bytes, list[Any]], position: int) -> None:
        """Take a frame that other workers get too, each under its own number."""
        frame = unpack_frame(*packed)
        await self._forward_in_order(position, Frame(frame.kind, number, frame.body))

    async def _forward_in_order(self, position: int, frame: Frame) -> None:
        """Ray starts a call once its arguments have arrived, so a small frame can overtake a large one."""
        assert self._link is not None
        self._early_frames[position] = frame
        while self._next_position in self._early_frames:
            await self._link.send(self._early_frames.pop(self._next_position))
            self._next_position += 1

    async def take(self) -> tuple[bytes, list[Any]]:
        """Return the next frame for the owner."""
        assert self._link is not None
        return pack_frame(await self._link.recv())


class RayLink(Link):
    """The owner's end of the link. Arrays travel as numpy arrays, which Ray shares between processes of one machine."""

    trusted = True
    uses_pickle_frame = True

    def __init__(self, actor: Any, peer: str) -> None:
        super().__init__()
        self.peer, self._actor, self._closed = peer, actor, asyncio.Event()
        self._next_position = 0

    async def send(self, frame: Frame) -> None:
        """Send a frame. Raises TypeError for a value that cannot be sent.

        Links that are given the same request at the same time, as in a broadcast, serialise it once.
        """
        with _join_broadcast(frame) as broadcast:
            await asyncio.sleep(0)  # the other links join now; all frames wait alike, and so keep their order
        if broadcast.receivers == 1:
            reference = self._submit("put", *pack_frame(frame), self._next_position)
        else:
            reference = self._submit("put_shared", frame.number, broadcast.pack_once(frame), self._next_position)
        self._next_position += 1  # only now: the worker would wait for ever for a frame that could not be sent
        await self._wait_for_call(reference)

    async def recv(self) -> Frame:
        head, buffers = await self._wait_for_call(self._submit("take"))
        self.frames_in += 1
        return unpack_frame(head, buffers)

    async def close(self) -> None:
        """Close this side. The backend ends the actor."""
        self._closed.set()

    def _submit(self, method: str, *arguments: Any) -> Any:
        if self._closed.is_set():
            raise LinkClosed("this link was closed")
        return getattr(self._actor, method).remote(*arguments)

    async def _wait_for_call(self, reference: Any) -> Any:
        from ray.exceptions import RayError

        call = asyncio.ensure_future(reference)
        closing = asyncio.ensure_future(self._closed.wait())
        try:
            await asyncio.wait([call, closing], return_when=asyncio.FIRST_COMPLETED)
            if not call.done():
                raise LinkClosed("this link was closed")
            return call.result()
        except RayError as error:
            self._closed.set()  # no later frame could pass a lost one
            raise LinkClosed(f"{self.peer} is gone: {type(error).__name__}") from None
        finally:
            closing.cancel()
            call.cancel()


MIN_STORED_BYTES = 100 * 1024  # Ray sends a smaller argument within the call, which is faster than its object store


@dataclass
class _Broadcast:
    """A request that links send at the same time."""

    receivers: int = 0
    packed: Any = None

    def pack_once(self, frame: Frame) -> Any:
        """Return the packed frame, or for a large one its reference in Ray's object store."""
        import ray

        if self.packed is None:
            head, buffers = pack_frame(frame)
            size = len(head) + sum(buffer.nbytes for buffer in buffers)
            if size < MIN_STORED_BYTES:
                self.packed = (head, [buffer.copy() for buffer in buffers])
            else:
                self.packed = ray.put((head, buffers))
        return self.packed


_open_broadcasts: dict[Hashable, _Broadcast] = {}


@contextmanager
def _join_broadcast(frame: Frame) -> Iterator[_Broadcast]:
    """Yield the broadcast of this request. Others may join it until its first link leaves the block.

    It is packed only after that, so no link sends a value from before its own call.
    """
    key = (asyncio.get_running_loop(), frame.kind, _identify_request(frame))
    broadcast = _open_broadcasts.setdefault(key, _Broadcast())
    broadcast.receivers += 1
    try:
        yield broadcast
    finally:
        if _open_broadcasts.get(key) is broadcast:
            del _open_broadcasts[key]


def _identify_request(frame: Frame) -> Hashable:
    """Return a key that requests share if they hold the same objects. It is valid while the frame exists."""
    match frame.kind, frame.body:
        case "deliver", [*parts]:
            return tuple(map(id, parts))
        case "call" | "invoke", [*target, list(args), dict(kwargs)]:
            named_ids = tuple((name, id(value)) for name, value in kwargs.items())
            return tuple(map(id, target)), tuple(map(id, args)), named_ids
    return id(frame)


def pack_frame(frame: Frame) -> tuple[bytes, list[Any]]:
    """Return a frame as bytes and numpy arrays."""
    import numpy as np

    head, buffers = pickle_frame(frame)
    return head, [np.frombuffer(buffer, np.uint8) for buffer in buffers]


def unpack_frame(head: bytes, buffers: list[Any]) -> Frame:
    """Return the frame, with copies of its arrays, because Ray's shared memory is read-only."""
    return unpickle_frame(head, [memoryview(buffer.copy()) for buffer in buffers])
