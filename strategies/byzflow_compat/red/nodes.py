"""Red's nodes: they run their own programs on threads or workers, and send and receive at any time."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from byzflow.actors import Backend, resolve
from byzflow.errors import FederationError, Stopped
from byzflow.federation.runtime import members
from byzflow.peers.network.messages import NodeId
from byzflow_compat.messages import SEND_TIMEOUT_S, copy_detached
from byzflow_compat.red.ray import get_remote_options, run_in_thread
from byzflow_compat.red.remote_handle import RemoteHandle
from byzflow_compat.red.resources import Resources

if TYPE_CHECKING:
    from byzflow_compat.red.placement import Placement
    from byzflow_compat.red.topology_manager import TopologyManager

LOG = logging.getLogger("byzflow.node")
EndProcessException = Stopped
IN_PROCESS_SCHEMES = (members.INLINE, "thread")
RAY_DEMANDS = ("num_cpus", "num_gpus", "memory", "resources")


@dataclass(frozen=True)
class Message:
    """A header, which is the message's type, and any body. Receivers may read the body, but not change it."""

    header: str
    sender_id: NodeId = ""
    body: Any = None
    timestamp: datetime = field(default_factory=lambda: datetime.now(UTC))
    round: int | None = None


class Versions:
    """The versions that a node publishes, numbered from 1. The last `keep` are stored. Any thread may use this."""

    def __init__(self, node: NodeId, keep: int = 4) -> None:
        self.node, self.number, self.ended = node, 0, False
        self._stored: deque[dict[str, Any]] = deque(maxlen=keep)
        self._changed = threading.Condition()

    def publish(self, **values: Any) -> None:
        """Store a copy of these values as the next version."""
        with self._changed:
            self.number += 1
            header = {"id": self.node, "n_version": self.number, "version": self.number, "timestamp": time.time()}
            self._stored.append(header | {"model": copy_detached(values)})
            self._changed.notify_all()

    def end(self) -> None:
        """End all waiting calls, because no version follows for now."""
        with self._changed:
            self.ended = True
            self._changed.notify_all()

    def pull(self, number: int | None = None, timeout: float | None = None) -> dict[str, Any] | None:
        """Return the latest version, or that of a number; None if it does not come within `timeout` seconds.

        Raises FederationError for a version that is no longer stored.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.ended or self.number >= (number or 1), timeout)
            if self.number < (number or 1):
                return None
            first = self._stored[0]["n_version"]
            if number is not None and number < first:
                raise FederationError(f"version {number} of {self.node} is gone: {first} to {self.number} are kept")
            version: dict[str, Any] = copy_detached(self._stored[-1 if number is None else number - first])
            return version


class FederatedNode:
    """Base class for nodes. `build` creates models and data, and `train` is the program, on its own thread.

        class Client(FederatedNode):
            def build(self):
                self.model = make_model("softmax", (8, 8), 10)

            def train(self, rounds):
                for t in range(rounds):
                    self.send("update", {"weights": self.model.state_dict()}, to="server", round=t)
                    answer = self.receive(block=True, type="model", round=t)

    Messages pass only along the edges of the federation's graph. Further keyword arguments of the constructor go to
    `build`, which is called once.
    """

    def __init__(self, node_id: NodeId, role: str = "train", config: Any = None, log: Any = None, **kwargs: Any):
        self.id, self.role, self.config, self.log = node_id, role, config, log or LOG
        self.metrics: dict[str, Any] = {}
        self.versions = Versions(node_id)
        self._manager: TopologyManager | None = None
        if kwargs:
            self.build = partial(self.build, **kwargs)  # type: ignore[method-assign]

    def build(self, **kwargs: Any) -> None:
        """Create models and data."""

    def train(self, **kwargs: Any) -> Any:
        """Run the node's program, and return metrics or any other result."""
        raise FederationError(f"{type(self).__name__} needs a method train(**args)")

    def test(self, phase: str, **kwargs: Any) -> Any:
        """Evaluate the model in the phase "train", "eval" or "test"."""
        raise FederationError(f"{type(self).__name__} needs a method test(phase, **args)")

    @property
    def neighbors(self) -> list[NodeId]:
        """The nodes to which this node may send now."""
        return self._get_manager().get_neighbors(self.id)

    def send(
        self,
        header: str,
        body: Any = None,
        to: NodeId | Sequence[NodeId] | None = None,
        *,
        round: int | None = None,
        timeout: float = SEND_TIMEOUT_S,
    ) -> None:
        """Send a copy to some neighbours, or to all by default, once they have room for it.

        Raises NotANeighbour before anything is sent, MailboxFull after `timeout` seconds, and Stopped if the run is
        over.
        """
        self._get_manager().publish(Message(header, self.id, copy_detached(body), round=round), to, timeout)

    def receive(
        self, block: bool = False, timeout: float | None = None, type: str | None = None, round: int | None = None
    ) -> Message | None:
        """Take the oldest message, of this type and round if they are given. All others stay.

        Return None if there is none; with `block`, only after `timeout` seconds, or if a node has died and all
        others wait, too. Raises Stopped if the run is over, which ends `train`.
        """
        return self._get_manager().receive(self.id, type, round, timeout if block else 0.0)

    def enqueue(self, msg: Message) -> bool:
        """Put a message into this node's own mailbox. Return False if it is refused: its sender may be no neighbour."""
        return self._get_manager().enqueue(self.id, msg)

    def stop(self) -> None:
        """End the waiting calls of this node, and so its program."""
        self._get_manager().supervise("STOP", None, [self.id])

    def ping(self) -> str:
        return "pong"

    @property
    def version(self) -> int:
        """Number of versions that the node has published."""
        return self.versions.number

    def update_version(self, **values: Any) -> None:
        """Publish these values as the next version, for example weights=model.state_dict()."""
        self.versions.publish(**values)

    def log_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Add metrics to those that `train` returns."""
        self.metrics.update(metrics)

    @property
    def is_train_node(self) -> bool:
        return "train" in self.role.split("-")

    @property
    def is_eval_node(self) -> bool:
        return "eval" in self.role.split("-")

    @property
    def is_test_node(self) -> bool:
        return "test" in self.role.split("-")

    def join(self, manager: TopologyManager) -> None:
        """Use this manager for all messages from now on."""
        self._manager = manager

    def _setup_train(self) -> bool:
        self._get_manager()
        self.versions.ended = False
        return True

    def _train(self, **kwargs: Any) -> Any:
        """Run `train` to its end, or until the run is stopped."""
        result = None
        try:
            result = self.train(**kwargs)
        except Stopped:
            pass
        finally:
            self.versions.end()
            if end_program := getattr(self._manager, "_end_program", None):  # a manager may be of any class
                end_program(self.id)
        if result is None or isinstance(result, Mapping):
            return {**self.metrics, **(result or {})}
        return {"result": result, **self.metrics} if self.metrics else result

    def _get_manager(self) -> TopologyManager:
        if self._manager is None:
            raise FederationError(f"node {self.id} is in no federation yet: it has neighbours once `train` was called")
        return self._manager


class VirtualNode(members.VirtualNode):
    """A node that is created by `build`, once. Its `handle` has the node's methods, each with a `remote`.

    With a `backend` such as "process:" or "ray:", the node lives on a worker of its own. If that dies, the node is
    built again up to the `max_restarts` of its class's `remote` decorator, and `train` is called again.
    """

    __slots__ = ("_building", "_placement")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._building = threading.Lock()
        self._placement: Placement | None = None

    def build(self, bundle_idx: int | None = None, placement_group: Any = None) -> Any:
        """Create the node if needed, and return its handle.

        On "ray:", the arguments may name a bundle in a placement group of your own. By default the node gets its share
        of its federation's resources. Raises ActorError if no worker starts.
        """
        with self._building:
            if self.handle is not None:
                return self.handle
            options = get_remote_options(self.template)
            if self._pool is not None:
                _warn_once("pool= has no effect on Red's nodes: give each a backend, such as 'process:'")
            if self._needs_worker:
                recipe = (self.template, self.args, self.kwargs)
                make_backend = partial(self._make_backend, bundle_idx, placement_group)
                self.handle = RemoteHandle(Versions(self.id), recipe, make_backend, options)
                return self.handle
            for name in ("max_restarts", "max_task_retries"):
                if options.get(name):
                    _warn_once(f"remote: {name}={options[name]} has no effect on a thread: pass backend='process:'")
            node = self.template(*self.args, **self.kwargs)  # type: ignore[operator]
            node.build()
            self.handle = Handle(node)
        return self.handle

    @property
    def _scheme(self) -> str:
        return self._backend.partition(":")[0] if isinstance(self._backend, str) else ""

    @property
    def _needs_worker(self) -> bool:
        return self._backend is not None and self._scheme not in IN_PROCESS_SCHEMES

    @property
    def _ray_demands(self) -> dict[str, Any]:
        return {name: value for name, value in get_remote_options(self.template).items() if name in RAY_DEMANDS}

    async def _make_backend(self, bundle_idx: int | None, placement_group: Any) -> Backend:
        if isinstance(self._backend, Backend):
            raise FederationError(f"node {self.id} starts its own workers: pass backend= a URL, or a function")
        options = self._ray_demands if self._scheme == "ray" else {}
        if self._scheme == "ray" and not isinstance(placement_group, Resources | None):
            bundle = -1 if bundle_idx is None else bundle_idx
            options = {"num_cpus": 0, **options, "placement_group": placement_group, "bundle": bundle}
        elif self._placement is not None:
            options = await self._placement.reserve(self.id)
        backend = resolve(self._backend, **options)
        if not backend.trusted:
            raise FederationError(f"backend {self._backend!r} accepts no code, so no node: use 'process:' or 'ray:'")
        return backend


@cache  # and not for each node
def _warn_once(message: str) -> None:
    logging.getLogger("byzflow").warning("%s", message)


class Handle:
    """A node with Ray's interface: `handle.method.remote(...)` returns a future at once, for `ray.get`."""

    def __init__(self, node: Any) -> None:
        self.node = node

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.node, name)
        if isinstance(attribute, MethodType | FunctionType | partial):
            attribute = partial(attribute)
            attribute.remote = partial(run_in_thread, attribute)  # type: ignore[attr-defined]
        return attribute
