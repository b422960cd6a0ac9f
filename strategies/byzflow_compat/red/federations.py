"""Red's federations: nodes that run their own programs, each on a thread or a worker."""

import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import suppress
from typing import Any, ClassVar, Self

from byzflow.errors import FederationError
from byzflow.federation.clusters import Clusters, Groups
from byzflow.federation.runtime.members import INLINE
from byzflow.peers.network.messages import NodeId
from byzflow_compat.red.nodes import VirtualNode
from byzflow_compat.red.placement import Placement
from byzflow_compat.red.ray import run_in_thread
from byzflow_compat.red.remote_handle import RemoteHandle
from byzflow_compat.red.resources import Resources, plan
from byzflow_compat.red.topology_manager import STOP, TopologyManager

Arguments = Mapping[str, Any] | None
STOP_GRACE_S = 10.0


class FederatedBase:
    """Virtual nodes and a graph. `train` creates the nodes, joins them, and runs their programs.

        nodes = [VirtualNode(Client, f"client_{k}") for k in range(4)]
        with FederatedBase(nodes, "ring") as federation:
            metrics = federation.train(blocking=True, rounds=10)
            newest = federation.pull_version("client_0")

    An error in one node's program ends the run. The call that waits for the end raises it. Subclasses may define their
    own `train`.

    Parameters
    ----------
    nodes : `VirtualNode`s with different ids.
    topology : any source that `byzflow.topology.topology` reads. With "star", the first node is the centre.
    config : the user's own configuration. Its `FEDERATION_ID`, if it has one, names the federation.
    resources : "uniform" or "random" shares of this machine, or a plan; see `byzflow_compat.red.resources.plan`.
    is_tune, bundle_offset : unused; subclasses pass them on.
    backend : the backend of each node that has none, such as "process:" or "ray:". On Ray, the nodes share one
        placement group with the bundles and the strategy of `resources`.
    min_nodes : the run goes on without nodes whose workers stay dead, while so many nodes with the role train are
        left. The result of a lost node is None. By default, a lost node ends the run with WorkerDied.
    """

    _ray_placement: Placement | None = None
    _min_nodes: int | None = None

    def __init__(
        self,
        nodes: Sequence[VirtualNode],
        topology: Any,
        config: Any = None,
        resources: str | Resources = "uniform",
        is_tune: bool = False,
        bundle_offset: int = 0,
        *,
        backend: str | None = None,
        min_nodes: int | None = None,
    ) -> None:
        self._nodes, self._topology, self.config = list(nodes), topology, config
        if len({*self.node_ids}) < max(1, len(self._nodes)):
            raise FederationError(f"a federation needs nodes with ids of their own, got {self.node_ids}")
        self._name = str(getattr(config, "FEDERATION_ID", None) or f"federation-{uuid.uuid4().hex[:8]}")
        self._pg = plan(len(self._nodes), split=resources) if isinstance(resources, str) else resources
        self._tp_manager: TopologyManager | None = None
        self._runtime_remotes: list[Future[Any]] = []
        self._stopped = False
        self._min_nodes = min_nodes
        self._place_nodes(backend, may_shrink=isinstance(resources, str))
        if min_nodes is not None:
            self._check_min_nodes(min_nodes)

    def _place_nodes(self, backend: str | None, may_shrink: bool) -> None:
        for index, node in enumerate(self._nodes):
            if backend is not None and node._backend == INLINE and not node.built:
                node._backend = backend
            if _needs_worker(node) and node._scheme == "ray":
                if index >= len(self._pg.bundles):
                    count = len(self._pg.bundles)
                    raise FederationError(f"resources need a bundle for each of {self.num_nodes} nodes, got {count}")
                self._ray_placement = node._placement = self._ray_placement or Placement(self._pg, may_shrink)
                self._ray_placement.add_node(node.id, index, node._ray_demands)

    def _check_min_nodes(self, min_nodes: int) -> None:
        trainers = len(self._select_nodes("train"))
        if not 1 <= min_nodes <= trainers:
            raise FederationError(f"min_nodes must be 1 to {trainers}, the nodes that train, got {min_nodes!r}")
        if not any(map(_needs_worker, self._nodes)):
            raise FederationError(f"min_nodes={min_nodes} has no effect on threads: pass backend='process:'")

    def _select_nodes(self, *roles: str) -> list[VirtualNode]:
        return [node for node in self._nodes if {*roles} & {*node.role.split("-")}]

    @property
    def nodes(self) -> list[VirtualNode]:
        return list(self._nodes)

    @property
    def node_ids(self) -> list[NodeId]:
        return [node.id for node in self._nodes]

    @property
    def num_nodes(self) -> int:
        return len(self._nodes)

    @property
    def running(self) -> bool:
        return any(not future.done() for future in self._runtime_remotes)

    @property
    def state(self) -> str:
        """IDLE, RUNNING or STOPPED. After STOPPED, `train` starts another run."""
        return "RUNNING" if self.running else "STOPPED" if self._stopped else "IDLE"

    @property
    def tp_manager(self) -> TopologyManager | None:
        """The graph of the nodes with their mailboxes; None before the first run, and after `stop`."""
        return self._tp_manager

    @property
    def resources(self) -> dict[NodeId, dict[str, float]]:
        """The planned CPUs and GPUs of each node."""
        shares = [{"CPU": bundle.cpus} | ({"GPU": bundle.gpus} if bundle.gpus else {}) for bundle in self._pg.bundles]
        return dict(zip(self.node_ids, shares, strict=False))

    def __getitem__(self, id: NodeId) -> VirtualNode:
        """Return a virtual node. Raises FederationError with the known ids."""
        by_id = {node.id: node for node in self._nodes}
        if id not in by_id:
            raise FederationError(f"unknown node {id!r}; there are {', '.join(map(str, by_id))}")
        return by_id[id]

    def train(self, *, blocking: bool = False, **train_args: Any) -> Any:
        """Run `train(**train_args)` of all nodes with the role train or aggregate; see `run_nodes`."""
        return self.run_nodes(lambda node: train_args, blocking)

    def run_nodes(self, arguments: Callable[[VirtualNode], Mapping[str, Any]], blocking: bool) -> list[Any] | None:
        """Run the programs of all nodes with the role train or aggregate, each with its arguments.

        With `blocking`, return their metrics, otherwise None at once. Raises FederationError while another run is
        active.
        """
        if self.running:
            raise FederationError("the nodes are training: wait for the end, or call stop()")
        self._stopped = False
        self._build_nodes()
        if self._tp_manager is not None:
            self._tp_manager.close()
        self._tp_manager = self.create_topology_manager()
        for node in self._nodes:
            node.handle._setup_train()
        self._runtime_remotes = [
            run_in_thread(node.handle._train, **arguments(node)) for node in self._select_nodes("train", "aggregate")
        ]
        for future in self._runtime_remotes:
            future.add_done_callback(self._stop_on_error)
        return self.wait() if blocking else None

    def _build_nodes(self) -> None:
        """Build the nodes of this process in their order, and the others at the same time. All start, or none."""
        starts = [run_in_thread(node.build) for node in self._nodes if _needs_worker(node)]
        try:
            for node in self._nodes:
                if not _needs_worker(node):
                    node.build()
            for start in starts:
                start.result()
        except Exception:
            wait(starts)
            self._end_workers()
            raise

    def _end_workers(self) -> None:
        handles = [node.handle for node in self._nodes if isinstance(node.handle, RemoteHandle)]
        if handles:
            wait(self._runtime_remotes, STOP_GRACE_S)
        for handle in handles:
            handle._end_worker()
        if self._ray_placement is not None:
            self._ray_placement.release()

    def _stop_on_error(self, program: Future[Any]) -> None:
        """Stop the other nodes after an error in one of them, because they might wait for it."""
        if program.exception() is not None:
            with suppress(FederationError):  # the run has ended already
                self.send(STOP)

    def wait(self, timeout: float | None = None) -> list[Any]:
        """Wait until all programs end, and return their metrics.

        Raises the error of a program, and TimeoutError after `timeout` seconds.
        """
        finished, pending = wait(self._runtime_remotes, timeout, return_when=FIRST_EXCEPTION)
        for future in finished:
            future.result()
        if pending:
            raise TimeoutError(f"{len(pending)} nodes still train after {timeout:g} s")
        return [future.result() for future in self._runtime_remotes]

    def test(self, phase: str, **kwargs: Any) -> list[Any]:
        """Run `test(phase, ...)` of all live nodes with that role, and return the results in their order."""
        if phase not in ("train", "eval", "test"):
            raise FederationError(f"a phase is 'train', 'eval' or 'test', got {phase!r}")
        lost = set() if self._tp_manager is None else self._tp_manager._lost
        tested = [node for node in self._select_nodes(phase) if node.id not in lost]
        return [future.result() for future in [node.build().test.remote(phase, **kwargs) for node in tested]]

    def pull_version(self, node_ids: NodeId | Sequence[NodeId], timeout: float | None = None) -> Any:
        """Return the newest version that a node has published, or those of several nodes in this order.

        The nodes keep them. While nodes run, this waits for their first version. The result is None for a node without
        a version after `timeout` seconds.
        """
        several = not isinstance(node_ids, str | int)
        end = None if timeout is None else time.monotonic() + timeout
        ids: Any = node_ids if several else [node_ids]
        versions = []
        for node in [self[id] for id in ids]:
            remaining = 0.0 if not self.running else None if end is None else max(0.0, end - time.monotonic())
            versions.append(node.handle.versions.pull(None, remaining) if node.built else None)
        return versions if several else versions[0]

    def send(self, header: str, body: Any = None, to: NodeId | Sequence[NodeId] | None = None) -> None:
        """Send a message of the federation to all nodes or to some, even without an edge. STOP ends their programs.

        Raises FederationError for unknown nodes, and before a run.
        """
        if self._tp_manager is None:
            raise FederationError("the nodes are not linked yet: call `train` before `send`")
        self._tp_manager.supervise(header, body, [to] if isinstance(to, str | int) else to)

    def stop(self) -> None:
        """End the run. Programs end at their next send or receive. May be called in any state, and twice.

        Workers end, too, and only the versions of their nodes stay.
        """
        self._stopped = True
        if self._tp_manager is not None:
            self._tp_manager.close()
            self._tp_manager = None
        self._end_workers()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.stop()

    def create_topology_manager(self, graph: Any = None) -> TopologyManager:
        """Join the nodes by `graph`, or else by the federation's graph. Nodes that exist already use it from now on."""
        manager = TopologyManager(self._name)
        manager.link_nodes(self.node_ids, self._topology if graph is None else graph)
        running = [node.id for node in self._select_nodes("train", "aggregate")]
        manager._expect_programs(running, [node.id for node in self._select_nodes("train")], self._min_nodes)
        for node in self._nodes:
            if node.built:
                node.handle.join(manager)
        return manager

    def collect_federation_metrics(self) -> dict[str, Any]:
        """Return how many nodes exist and run, their shares of the machine, and the message counts."""
        return {
            "active_nodes": sum(node.built for node in self._nodes),
            "running_nodes": sum(not future.done() for future in self._runtime_remotes),
            "resource_utilization": self.get_resource_stats(),
            "message_throughput": {} if self._tp_manager is None else self._tp_manager.get_stats(),
        }

    def get_resource_stats(self) -> dict[NodeId, dict[str, float]]:
        return {id: share for id, share in self.resources.items() if self[id].built}


def _needs_worker(node: Any) -> bool:
    return isinstance(node, VirtualNode) and node._needs_worker  # a program may have its own class of virtual nodes


class _Schema(FederatedBase):
    """Clients client_0, client_1, ..., one for each role. `shape` is their graph unless `topology` is given."""

    shape: ClassVar[Any]

    def __init__(
        self,
        client_template: Any,
        roles: Sequence[str] = ("train", "train"),
        config: Any = None,
        log: Any = None,
        *,
        topology: Any = None,
        first: Sequence[VirtualNode] = (),
        **placement: Any,
    ) -> None:
        clients = [VirtualNode(client_template, f"client_{k}", role, config, log) for k, role in enumerate(roles)]
        super().__init__([*first, *clients], self.shape if topology is None else topology, config, **placement)

    def train(self, client_args: Arguments = None, blocking: bool = False) -> Any:  # type: ignore[override]
        """Run the clients' programs, all with the same arguments."""
        return self.run_nodes(lambda node: client_args or {}, blocking)


class RingFederatedLearningSchema(_Schema):
    """Federation in a ring: each client is joined to the one before and the one after it."""

    shape = "ring"


class MeshFederatedLearningSchema(_Schema):
    """Federation in which all clients are joined to each other."""

    shape = "full"


class KRegularFederatedLearningSchema(_Schema):
    """Federation in which each client is joined to k others.

    k is 4, or less if there are fewer clients. Set another k with topology="k_regular:6".
    """

    shape = "k_regular"


class ClusterFederatedLearningSchema(_Schema):
    """Federation of fixed clusters, whose heads are joined. `topology=Clusters(...)` sets the clusters."""

    shape = Clusters()

    def create_topology_manager(self, graph: Any = None) -> TopologyManager:
        groups = self._topology.initial(self.node_ids)
        shape = Groups(groups, tuple(group[0] for group in groups), self._topology.period)
        return super().create_topology_manager(shape.graph(self.node_ids))


class StarFederatedLearningSchema(_Schema):
    """Federation of clients that are joined to a server. The server is a node with the role "aggregate"."""

    shape = "star"

    def __init__(
        self,
        server_template: Any,
        client_template: Any,
        roles: Sequence[str] = ("train", "train"),
        config: Any = None,
        log: Any = None,
        server_id: str = "server",
        **placement: Any,
    ) -> None:
        self.server_id = server_id
        server = VirtualNode(server_template, server_id, "aggregate", config, log)
        super().__init__(client_template, roles, config, log, first=[server], **placement)

    def train(  # type: ignore[override]
        self, server_args: Arguments = None, client_args: Arguments = None, blocking: bool = False
    ) -> Any:
        """Run the programs of the server and the clients, each with its arguments."""
        return self.run_nodes(lambda node: (server_args if node.id == self.server_id else client_args) or {}, blocking)

    def pull_version(self, node_ids: NodeId | Sequence[NodeId] | None = None, timeout: float | None = None) -> Any:
        """Return the newest version of these nodes, by default the server's."""
        return super().pull_version(self.server_id if node_ids is None else node_ids, timeout)
