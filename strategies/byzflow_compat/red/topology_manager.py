"""Red's topology manager: the graph of nodes that run their own programs, and their mailboxes."""

from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from logging import getLogger
from typing import Any

import networkx as nx

from byzflow.actors import mailbox
from byzflow.errors import (
    ArgumentError,
    FederationError,
    GraphError,
    MessageTimeout,
    NotANeighbour,
    Stopped,
    WorkerDied,
)
from byzflow.graph.session import ExecutionSession
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import SUPERVISOR, NodeId
from byzflow.topology.repair import remove_node
from byzflow.topology.topology import Source, Topology, topology
from byzflow_compat.messages import SEND_TIMEOUT_S, make_node_context
from byzflow_compat.red.nodes import Message
from byzflow_compat.red.waits import Waits

STOP = "STOP"
NODE_FAILURE = "NODE_FAILURE"
MIN_GRAPH_NODES = 2
log = getLogger("byzflow")


class TopologyManager:
    """The graph of the nodes, their mailboxes, and message counts. Any thread may use it.

        manager = TopologyManager("run-1")
        manager.link_nodes(["a", "b", "c"], "ring")
        manager.get_neighbors("a")                      # ["b", "c"]
        manager.update_topology("star")                 # from now on, also during a run

    `close` ends its event loop.
    """

    def __init__(self, federation_id: str = "federation") -> None:
        self.federation_id = federation_id
        self.sent: Counter[NodeId] = Counter()
        """Number of messages by sender."""
        self._network: LocalNetwork | None = None
        self._loop = ExecutionSession()
        self._waits = Waits()
        self._is_closed = False
        self._lost: set[NodeId] = set()
        self._trainers: set[NodeId] = set()
        self._min_nodes: int | None = None

    @property
    def network(self) -> LocalNetwork:
        """The network that carries the messages. Raises FederationError before `link_nodes`."""
        if self._network is None:
            raise FederationError("no nodes are joined yet: call link_nodes(node_ids, topology)")
        return self._network

    def __getattr__(self, name: str) -> nx.Graph:
        """Return the present topology as a read-only NetworkX graph, for `graph` and for Red's `_graph`.

        They are no properties, so that a subclass may have its own attributes of these names.
        """
        if name.removeprefix("_") != "graph":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        if self._network is None:
            raise AttributeError(f"there is no {name} yet: call link_nodes(node_ids, topology)")
        return nx.freeze(self._network.graph(None).graph())

    def link_nodes(
        self, node_ids: Sequence[NodeId], graph: Source | None = None, k: int | None = None, *, topology: Any = None
    ) -> None:
        """Join nodes by a graph that `byzflow.topology.topology` reads. Red calls it `topology`.

        `k` is the number of neighbours for Red's "k_connect".

        Raises SpecError for fewer than 2 nodes, and ArgumentError unless exactly one of the two names is given.
        """
        if (graph is None) == (topology is None):
            raise ArgumentError('link_nodes needs one graph, as in link_nodes(node_ids, topology="ring")')
        if SUPERVISOR in node_ids:
            raise FederationError(f"{SUPERVISOR!r} is the id of the federation itself: call the node otherwise")
        source = topology if graph is None else graph
        if k is not None:
            if not isinstance(source, str) or source not in ("k_connect", "k_regular"):
                raise ArgumentError(f'k={k} needs the topology "k_connect", got {source!r:.80}: remove k')
            source = f"k_regular:{k}"
        self._network = LocalNetwork(_make_fixed_topology(source, node_ids))

    def get_neighbors(self, node_id: NodeId) -> list[NodeId]:
        """Return the nodes to which a node may send. Raises SpecError for an unknown node."""
        return [node for node in self.network.graph(None).neighbours(node_id) if node not in self._lost]

    def update_topology(self, graph: Source) -> None:
        """Use another graph of the same nodes, from the next message on. Messages in mailboxes stay there."""
        nodes = self.network.topology.nodes
        self._call_on_loop(setattr, self.network, "topology", _make_fixed_topology(graph, nodes))

    def handle_node_failure(self, node_id: NodeId) -> None:
        """Remove a node, join its neighbours if the graph would break, and send the others a message NODE_FAILURE."""
        self._call_on_loop(setattr, self.network, "topology", remove_node(self.network.graph(None), node_id))
        self.supervise(NODE_FAILURE, {"failed_node": node_id})

    def publish(
        self, msg: Message, ids: NodeId | Sequence[NodeId] | None = None, timeout: float = SEND_TIMEOUT_S
    ) -> None:
        """Send a node's message to some neighbours, or to all by default, once they have room.

        See `FederatedNode.send`.
        """
        receivers = None if ids is None else [ids] if isinstance(ids, str | int) else [*ids]
        count = self._run_on_loop(self._post(msg, receivers, timeout))
        self.sent[msg.sender_id] += count

    async def _post(self, msg: Message, ids: Sequence[NodeId] | None, timeout: float) -> int:
        """Return the number of receivers. If a node is lost during the wait for room, they are chosen again."""
        sender = make_node_context(msg.sender_id, None, self.network)
        while True:
            lost_before = len(self._lost)
            to = self.get_neighbors(msg.sender_id) if ids is None else [id for id in ids if id not in self._lost]
            if self._waits.has_seen_death:  # a restarted node may go on for longer than its neighbours
                finished = self._trainers - self._waits.running
                to = [id for id in to if id not in finished or not self.network.mailbox(id).fault(msg.sender_id)]
            try:
                await sender.post(to, msg.header, msg, timeout)
            except NotANeighbour:
                if len(self._lost) == lost_before:
                    raise
            else:
                return len(to)

    def broadcast(self, msg: Message) -> None:
        """Send a message of the federation to all nodes."""
        self.supervise(msg.header, msg.body)

    def supervise(self, header: str, body: Any, to: Iterable[NodeId] | None = None) -> None:
        """Send a message of the federation to some nodes, or to all by default. STOP ends their waiting calls."""
        if header != STOP:
            self._call_on_loop(
                self.network.supervise, header, Message(header, SUPERVISOR, body), None if to is None else [*to]
            )
            return
        for node in self.network.topology.nodes if to is None else to:
            self._call_on_loop(self.network.mailbox(node).stop)

    def enqueue(self, node_id: NodeId, msg: Message) -> bool:
        """Put a message into a node's mailbox, as if its sender had sent it. Return False if it is refused."""
        return self._call_on_loop(self.network.deliver, node_id, mailbox.Message(msg.header, msg, msg.sender_id))

    def receive(
        self, node_id: NodeId, header: str | None = None, round: int | None = None, timeout: float | None = None
    ) -> Message | None:
        """Take a node's oldest message, of this header and round if they are given. Return None after `timeout`."""
        take = partial(make_node_context(node_id, None, self.network).take, header, timeout)
        try:
            received = self._run_on_loop(self._waits.wait_for_message(node_id, round, timeout is None, take))
        except MessageTimeout, TimeoutError:
            return None
        message: Message = received.value
        return message

    def get_stats(self) -> dict[str, Any]:
        """Return the numbers of messages sent, delivered and refused, and figures of the graph."""
        return {
            "total_messages": self.network.traffic.sent,
            "node_loads": {node: self.sent[node] for node in self.network.topology.nodes},
            "topology_efficiency": nx.global_efficiency(self.network.graph(None).graph().to_undirected()),
            **asdict(self.network.traffic),
        }

    def close(self) -> None:
        """End all waiting calls and the event loop. May be called twice."""
        self._is_closed = True
        try:
            self.supervise(STOP, None)
        except Stopped:
            return
        self._loop.close()

    def _expect_programs(self, running: Iterable[NodeId], trainers: Iterable[NodeId], min_nodes: int | None) -> None:
        self._waits.running = set(running)
        self._trainers = set(trainers)
        self._min_nodes = min_nodes

    def _end_program(self, node_id: NodeId) -> None:
        with suppress(Stopped):
            self._call_on_loop(self._waits.end_program, node_id)

    def _record_death(self, node_id: NodeId) -> None:
        with suppress(Stopped):
            self._call_on_loop(self._waits.end_waits_of, node_id)

    def _continue_without(self, node_id: NodeId, death: WorkerDied) -> None:
        """Remove a node that stays dead. Raises WorkerDied if the run cannot go on without it."""
        if node_id not in self._trainers:  # such as a server
            raise death
        if self._min_nodes is None:
            raise WorkerDied(f"{death}; set min_nodes to go on without it")
        with suppress(Stopped):
            self._run_on_loop(self._remove_lost_node(node_id))
        alive = len(self._trainers - self._lost)
        if alive < self._min_nodes:
            raise WorkerDied(f"{death}; {alive} nodes are left to train, and min_nodes is {self._min_nodes}")
        log.warning("%s; %d nodes go on", death, alive)
        self._end_program(node_id)

    async def _remove_lost_node(self, node_id: NodeId) -> None:
        graph = self.network.graph(None)
        self._lost.add(node_id)
        if node_id in graph.nodes:  # else the program has removed it
            self._waits.neighbours_of_lost.update(graph.neighbours(node_id))
            if len(graph) > MIN_GRAPH_NODES:
                self.network.topology = remove_node(graph, node_id)
            self.network.supervise(NODE_FAILURE, Message(NODE_FAILURE, SUPERVISOR, {"failed_node": node_id}))
        unread = self.network.mailbox(node_id)
        while len(unread):  # senders may wait for room there
            await unread.take()

    def _run_on_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._loop.run(coroutine).result()
        except GraphError, CancelledError:
            raise Stopped("the federation was stopped") from None

    def _call_on_loop[T](self, call: Callable[..., T], *arguments: Any) -> T:
        """Run a call on the event loop, because networks belong to it."""

        async def invoke() -> T:
            return call(*arguments)

        return self._run_on_loop(invoke())


def _make_fixed_topology(source: Source, nodes: Sequence[NodeId]) -> Topology:
    graph = topology(source, nodes)
    if not isinstance(graph, Topology):
        raise FederationError("nodes with their own programs have no rounds, so their graph cannot vary")
    return graph
