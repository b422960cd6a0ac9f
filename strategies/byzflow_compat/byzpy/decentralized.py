"""ByzPy's decentralised nodes, which pass messages to handlers and run pipelines, without common rounds."""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cached_property
from typing import Any, Self

from byzflow.actors.calls import task_group
from byzflow.actors.mailbox import Mailbox, Message, MessageFilter
from byzflow.errors import FederationError, NotANeighbour, format_error
from byzflow.graph import make_single_operator_graph
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import NodeId
from byzflow.topology.repair import remove_node
from byzflow.topology.topology import Source, Topology, topology
from byzflow_compat.byzpy.applications import NodeApplication
from byzflow_compat.byzpy.contexts import InProcessContext, NodeContext, end_waiting_calls, put_message
from byzflow_compat.byzpy.conventions import InvalidId, accept_alias
from byzflow_compat.byzpy.steps import MessageAwareNodeScheduler

Handler = Callable[[NodeId, Any], Any]
LOG = logging.getLogger("byzflow.node")
MAX_STORED_ERRORS = 100


class MessageRouter:
    """The neighbours of one node in a graph, and methods to send to them. `node_id_map` renames the graph's nodes."""

    def __init__(
        self, topology: Topology | None = None, node_id: NodeId = "", node_id_map: Mapping[int, NodeId] | None = None
    ) -> None:
        """Create the router. Raises SpecError for a node that is not in the graph."""
        if topology is not None and node_id_map:
            topology = topology.renamed([node_id_map[int(node)] for node in topology.nodes])
        if topology is not None:
            topology.place(node_id)
        self.node_id, self.topology = node_id, topology

    def get_out_neighbors(self) -> list[NodeId]:
        return [] if self.topology is None else list(self.topology.neighbours(self.node_id))

    def get_in_neighbors(self) -> list[NodeId]:
        return [] if self.topology is None else list(self.topology.in_neighbours(self.node_id))

    def can_send_to(self, target_node_id: NodeId) -> bool:
        """Return whether there is an edge to a node. Without a graph, there is one to every other node."""
        return target_node_id != self.node_id if self.topology is None else target_node_id in self.get_out_neighbors()

    async def route_direct(self, target_node_id: NodeId, message_type: str, payload: Any, context: Any) -> None:
        """Send to one neighbour. Raises NotANeighbour, and MailboxFull if it has no room for too long."""
        if _has_own_transport(context) and not self.can_send_to(target_node_id):  # a network checks this itself
            raise NotANeighbour(f"{self.node_id} may not send to {target_node_id}, which is not its neighbour")
        await context.send_message(target_node_id, message_type, payload)

    route_message = route_direct

    async def route_multicast(
        self, target_node_ids: Sequence[NodeId], message_type: str, payload: Any, context: Any
    ) -> dict[NodeId, BaseException]:
        """Send to some neighbours, and return the errors by node. Raises NotANeighbour before anything is sent."""
        if self.topology is not None:
            LocalNetwork.check_neighbours(self.topology, self.node_id, target_node_ids)
        receivers = list(dict.fromkeys(target_node_ids))
        sending = (context.send_message(node, message_type, payload) for node in receivers)
        outcomes = await asyncio.gather(*sending, return_exceptions=True)
        return {node: error for node, error in zip(receivers, outcomes, strict=True) if error is not None}

    async def route_broadcast(self, message_type: str, payload: Any, context: Any) -> dict[NodeId, BaseException]:
        """Send to all neighbours, and return the errors by node."""
        return await self.route_multicast(self.get_out_neighbors(), message_type, payload, context)

    @accept_alias("original_message", "original")
    async def route_reply(self, original: Mapping[str, Any], message_type: str, payload: Any, context: Any) -> None:
        """Send to the node that is "from" in a message."""
        await self.route_direct(original["from"], message_type, payload, context)


def _has_own_transport(context: Any) -> bool:
    """Return whether a context carries messages without one of byzflow's networks."""
    return isinstance(context, NodeContext) and not isinstance(context, InProcessContext)


class _Inbox(Mailbox):
    """The messages of a node that no handler takes. Steps of a pipeline wait for them."""

    def __init__(self, node: DecentralizedNode) -> None:
        super().__init__()
        self._node = node

    def put(self, message: Message) -> None:
        put_message(self._node.context, message)

    async def take(
        self, type: str | None = None, timeout: float | None = None, fits: MessageFilter = lambda message: True
    ) -> Message:
        assert type is not None
        return Message(type, await self._node.wait_for_message(type, timeout))


class DecentralizedNode:
    """Node of a network without a server.

        node = DecentralizedNode(node_id="a", application=app, context=InProcessContext(network), topology=graph)
        node.register_message_handler("gradient", on_gradient)     # on_gradient(sender, payload), plain or a coroutine
        await node.start()
        await node.broadcast_message("gradient", tensor)

    Each message is taken once: by the handler of its type, or by a call that waits for it. A handler gets one message
    after the other. Its errors are logged and stored in `errors`, and the node continues. A node without a network
    sends nothing, and gets only the messages of `handle_incoming_message`.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        application: NodeApplication | None = None,
        context: NodeContext | None = None,
        topology: Topology | None = None,
        metadata: Mapping[str, Any] | None = None,
        node_id_map: Mapping[int, NodeId] | None = None,
    ) -> None:
        """Create the node. Raises FederationError for an empty id, and SpecError for one that is not in the graph."""
        if not isinstance(node_id, str | int) or node_id == "":
            raise InvalidId(f"a node needs an id that is a string or a number, got {node_id!r}")
        self.node_id, self.metadata = node_id, {"node_id": node_id, **(metadata or {})}
        self.application = application or NodeApplication(name=str(node_id))
        self.context = context or InProcessContext()
        self.message_router = MessageRouter(topology, node_id, node_id_map)
        self.errors: deque[str] = deque(maxlen=MAX_STORED_ERRORS)
        self._handlers: dict[str, Handler] = {}
        self._init_callback: Callable[[DecentralizedNode], Any] | None = None  # called in the node's process
        self._tasks: dict[str, asyncio.Task[Any]] = {}
        self._running = False

    def __getstate__(self) -> dict[str, Any]:
        """Return the attributes for pickle, without the context and the running tasks."""
        return self.__dict__ | {"context": None, "_tasks": {}, "_running": False}

    async def start(self) -> None:
        """Start to take messages. May be called twice."""
        if self._running:
            return
        self._running = True
        try:
            await self.context.start(self)
        except BaseException:
            self._running = False
            raise
        if self.context.there is None:
            for message_type in self._handlers:
                self._start_handler(message_type)
            if _has_own_transport(self.context):
                self._tasks["incoming messages"] = asyncio.create_task(self._read_own_transport())
            if self._init_callback is not None:
                await self._init_callback(self)

    async def shutdown(self) -> None:
        """Stop all tasks, and leave the network. May be called twice."""
        if not self._running:
            return
        self._running = False
        others = {*self._tasks.values()} - {asyncio.current_task()}  # a handler may stop its own node
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self.context.shutdown()
        if _has_own_transport(self.context):
            end_waiting_calls(self.context)
        await self.application.shutdown()

    async def send_message(self, to_node_id: NodeId, message_type: str, payload: Any) -> None:
        """Send to a neighbour. Raises NotANeighbour, and MailboxFull if it has no room for too long."""
        await self.message_router.route_direct(to_node_id, message_type, payload, self._require_running())

    async def broadcast_message(self, message_type: str, payload: Any) -> dict[NodeId, BaseException]:
        """Send to all neighbours, and return the errors by node."""
        return await self.message_router.route_broadcast(message_type, payload, self._require_running())

    async def multicast_message(
        self, to_node_ids: Sequence[NodeId], message_type: str, payload: Any
    ) -> dict[NodeId, BaseException]:
        """Send to some neighbours, and return the errors by node. Raises NotANeighbour before anything is sent."""
        return await self.message_router.route_multicast(to_node_ids, message_type, payload, self._require_running())

    def register_message_handler(self, message_type: str, handler: Handler) -> None:
        """Call handler(sender, payload) for all messages of a type.

        A node in another process needs its handlers before it starts.
        """
        if self._running and self.context.there is not None:
            raise FederationError(f"node {self.node_id} runs in another process: register handlers before it starts")
        self._handlers[message_type] = handler
        if self._running:
            self._start_handler(message_type)

    async def handle_incoming_message(self, from_node_id: NodeId, message_type: str, payload: Any) -> None:
        """Call the handler of a message, or keep the message for a call that waits for it.

        Raises the handler's error, and MailboxFull.
        """
        if self.context.there is not None or message_type not in self._handlers:
            put_message(self.context, Message(message_type, payload, from_node_id))
        else:
            await self._call_handler(from_node_id, message_type, payload)

    @cached_property
    def scheduler(self) -> MessageAwareNodeScheduler:
        """A scheduler on this node's pool and messages. Its `graph` does nothing until you set another."""
        graph = make_single_operator_graph(node_name="nothing", operator=dict, input_keys=())
        return MessageAwareNodeScheduler(
            graph, pool=self.application.pool, metadata=self.metadata, mailbox=_Inbox(self)
        )

    async def wait_for_message(self, message_type: str, timeout: float | None = None) -> Any:
        """Return the payload of the next message of a type that has no handler. Raises MessageTimeout."""
        if self.context.there is not None:
            return await self.context.there.wait_for_message(message_type, timeout)
        return (await self.context.receive(message_type, timeout)).value

    def get_neighbors(self) -> list[NodeId]:
        return self.message_router.get_out_neighbors()

    def get_in_neighbors(self) -> list[NodeId]:
        return self.message_router.get_in_neighbors()

    async def execute_pipeline(
        self, pipeline_name: str, inputs: Mapping[str, Any] | None = None, *, triggered_by: str | None = None
    ) -> dict[str, Any]:
        """Run a pipeline and return its outputs by name. Its steps may wait for messages."""
        remote_node = self._require_running().there
        if remote_node is not None:
            outputs: dict[str, Any] = await remote_node.execute_pipeline(
                pipeline_name, inputs, triggered_by=triggered_by
            )
            return outputs
        metadata = self.metadata | {"triggered_by": triggered_by}
        return await self.application.scheduler(pipeline_name, metadata, _Inbox(self)).run(inputs)

    async def start_autonomous_task(
        self, task_coro: Coroutine[Any, Any, Any], name: str = "autonomous_task"
    ) -> asyncio.Task[Any]:
        """Run a coroutine in the background until it or the node ends."""
        self._require_running()
        if name in self._tasks:
            task_coro.close()
            raise InvalidId(f"node {self.node_id} has a task {name!r} already")
        self._tasks[name] = asyncio.create_task(task_coro)
        return self._tasks[name]

    def _require_running(self) -> NodeContext:
        if not self._running:
            raise FederationError(f"node {self.node_id} is not running: start it first")
        return self.context

    def _start_handler(self, message_type: str) -> None:
        name = f"messages {message_type}"
        if name not in self._tasks:
            self._tasks[name] = asyncio.create_task(self._dispatch_messages(message_type))

    async def _dispatch_messages(self, message_type: str) -> None:
        while True:
            try:
                message = await self.context.receive(message_type)
            except FederationError:  # the network has stopped
                return
            try:
                await self._call_handler(message.sender, message_type, message.value)
            except Exception as error:
                self._record_error(f"{message_type} from {message.sender}", error)

    async def _read_own_transport(self) -> None:
        try:
            async for message in self.context.receive_messages():
                await self._accept_message(message)
        except Exception as error:
            self._record_error("receive_messages has ended", error)

    async def _accept_message(self, message: Mapping[str, Any]) -> None:
        """Handle a message of the node's own transport, if it comes from a neighbour."""
        try:
            sender = message["from"]
            if self.message_router.topology is not None and sender not in self.get_in_neighbors():
                raise NotANeighbour(f"{sender} may not send to {self.node_id}, which is not its neighbour")
            await self.handle_incoming_message(sender, message["type"], message.get("payload"))
        except Exception as error:
            self._record_error("a message", error)

    async def _call_handler(self, sender: NodeId, message_type: str, payload: Any) -> None:
        outcome = self._handlers[message_type](sender, payload)
        if inspect.isawaitable(outcome):
            await outcome

    def _record_error(self, subject: str, error: Exception) -> None:
        self.errors.append(f"{subject}: {format_error(error)}")
        LOG.error("node %s, %s", self.node_id, self.errors[-1])


class DecentralizedCluster:
    """Nodes on one network that start and end together.

        cluster = DecentralizedCluster("ring")
        for name in "abcd":
            await cluster.add_node(name, NodeApplication(name=name))
        async with cluster:
            await cluster["a"].broadcast_message("hello", 1)

    Two clusters in one process are independent.
    """

    def __init__(self, graph: Source = "full") -> None:
        """Create a cluster without nodes. `graph` is any source that `byzflow.topology.topology` reads."""
        self._graph = graph
        self.nodes: dict[NodeId, DecentralizedNode] = {}
        self.network: LocalNetwork | None = None

    async def add_node(
        self,
        node_id: NodeId,
        application: NodeApplication | None = None,
        *,
        topology: Source | None = None,
        **settings: Any,
    ) -> DecentralizedNode:
        """Add a node before the start. `topology` replaces the cluster's graph, and `settings` are those of the node.

        Raises FederationError for an id that is taken.
        """
        if node_id in self.nodes:
            raise InvalidId(f"there is a node {node_id!r} already")
        if self.network is not None:
            raise FederationError("nodes are added before the cluster starts")
        self._graph = self._graph if topology is None else topology
        self.nodes[node_id] = DecentralizedNode(node_id=node_id, application=application, **settings)
        return self.nodes[node_id]

    def get_node(self, node_id: NodeId) -> DecentralizedNode | None:
        return self.nodes.get(node_id)

    def __getitem__(self, node_id: NodeId) -> DecentralizedNode:
        """Return a node. Raises FederationError with the known ids."""
        if node_id not in self.nodes:
            raise FederationError(f"unknown node {node_id!r}; there are {', '.join(map(str, self.nodes))}")
        return self.nodes[node_id]

    async def start_all(self) -> None:
        """Start all nodes. If one fails to start, end the others."""
        if self.network is not None:
            return
        graph = topology(self._graph, list(self.nodes))
        if not isinstance(graph, Topology):
            raise FederationError("a cluster has no rounds, so its graph cannot vary: use a fixed graph")
        self.network = LocalNetwork(graph)
        self._share_network()
        try:
            async with task_group() as group:
                for node in self.nodes.values():
                    group.create_task(node.start())
        except BaseException:
            await self.shutdown_all()
            raise

    async def shutdown_all(self) -> None:
        """End all nodes. May be called twice."""
        await asyncio.gather(*(node.shutdown() for node in self.nodes.values()))

    async def remove_node(self, node_id: NodeId) -> None:
        """End one node, and remove it from the graph. The others continue."""
        if node_id in self.nodes:
            await self.nodes.pop(node_id).shutdown()
            if self.network is not None and len(self.nodes) > 1:
                self.network.topology = remove_node(self.network.graph(None), node_id)
                self._share_network()

    def _share_network(self) -> None:
        assert self.network is not None
        for node in self.nodes.values():
            node.message_router.topology = self.network.graph(None)
            context: Any = node.context
            if not _has_own_transport(context):
                context.network = context.network or self.network

    async def __aenter__(self) -> Self:
        await self.start_all()
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self.shutdown_all()
