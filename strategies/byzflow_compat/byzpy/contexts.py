"""The process and the network of a decentralised node of ByzPy."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from byzflow.actors import ActorRef, here, resolve, spawn
from byzflow.actors.backend import Backend
from byzflow.actors.mailbox import Mailbox, Message
from byzflow.errors import FederationError, Stopped
from byzflow.federation.rounds import node_context
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import Check, Contract
from byzflow.peers.network.tcp import NetworkMode, TcpNetwork
from byzflow.transport.keys import Keys
from byzflow.transport.wire import Limits, encode_frame
from byzflow_compat.messages import SEND_TIMEOUT_S, copy_detached, make_node_context

if TYPE_CHECKING:
    from byzflow_compat.byzpy.decentralized import DecentralizedNode

MAX_MESSAGE_NUMBERS = 1 << 24
MAX_MESSAGE_ARRAYS = 256


class NodeContext(ABC):
    """Base class of a node's own way to exchange messages. Write the four abstract methods."""

    there: ActorRef | None = None
    """The node itself, if it runs in another process."""

    @abstractmethod
    async def start(self, node: DecentralizedNode) -> None:
        """Begin to carry the messages of this node."""

    @abstractmethod
    async def send_message(self, to_node_id: NodeId, message_type: str, payload: Any) -> None:
        """Send a message to another node."""

    @abstractmethod
    def receive_messages(self) -> AsyncIterator[Mapping[str, Any]]:
        """Yield the messages for this node, with the keys "from", "type" and "payload"."""

    @abstractmethod
    async def shutdown(self) -> None:
        """Stop carrying messages."""

    async def receive(self, message_type: str | None = None, timeout: float | None = None) -> Message:
        """Return the next message, of this type if one is given. Raises MessageTimeout, or Stopped at the end."""
        return await self._get_mailbox().take(message_type, timeout)

    @cached_property
    def _own_mailbox(self) -> Mailbox:
        """The messages of a node that has none of byzflow's networks."""
        return Mailbox()

    def _get_mailbox(self) -> Mailbox:
        return self._own_mailbox

    def _put(self, message: Message) -> None:
        self._get_mailbox().put(message)


def put_message(context: NodeContext, message: Message) -> None:
    """Put a message into the mailbox of a context, past its network. Raises MailboxFull."""
    context._put(message)


def end_waiting_calls(context: NodeContext) -> None:
    """End the calls that wait at a context's mailbox, and all later ones, by Stopped."""
    context._get_mailbox().stop()


class InProcessContext(NodeContext):
    """Context of a node in this process. A `DecentralizedCluster` gives it a network of such nodes."""

    _is_started = False

    def __init__(self, network: LocalNetwork | None = None) -> None:
        self.network: LocalNetwork | TcpNetwork | None = network
        self._node: node_context.NodeContext | None = None

    async def start(self, node: DecentralizedNode) -> None:
        """Add the node to the network, if there is one."""
        self._is_started = True
        if self.network is not None:
            self._node = make_node_context(node.node_id, node, self.network)

    async def send_message(self, to_node_id: NodeId, message_type: str, payload: Any) -> None:
        """Send a message once the receiver has room.

        Raises NotANeighbour, MailboxFull, and FederationError without a network.
        """
        await self._get_node_context().post([to_node_id], message_type, payload, SEND_TIMEOUT_S)

    async def receive(self, message_type: str | None = None, timeout: float | None = None) -> Message:
        """Return the next message, of this type if one is given. Raises MessageTimeout, or Stopped at the end."""
        if self._node is not None:
            return await self._node.take(message_type, timeout)
        if not self._is_started:
            raise FederationError("the node is not started, so no message can come: start it first")
        return await super().receive(message_type, timeout)

    async def receive_messages(self) -> AsyncIterator[Mapping[str, Any]]:
        """Yield the messages that no handler or step takes first, until the node ends."""
        with suppress(Stopped):
            while True:
                message = await self.receive()
                yield {"from": message.sender, "type": message.type, "payload": message.value}

    async def shutdown(self) -> None:
        """Leave the network. May be called twice."""
        end_waiting_calls(self)

    def _get_mailbox(self) -> Mailbox:
        if self._node is None:
            return self._own_mailbox
        return self._node.network.mailbox(self._node.id)

    def _get_node_context(self) -> node_context.NodeContext:
        if self._node is None:
            raise FederationError("the node has no network: add it to a DecentralizedCluster, or give its context one")
        return self._node


class ProcessContext(InProcessContext):
    """Context of a node in its own process, with its application, handlers and state.

    Its messages pass through this process. The node is pickled, so its handlers and pipelines may be any functions. In
    the other process they refer to the node there.
    """

    async def start(self, node: DecentralizedNode) -> None:
        """Start the process and the node in it."""
        await super().start(node)
        self._worker: Backend = resolve("process:")
        try:
            await self._worker.start(str(node.node_id), self._send_for_worker)
            self.there = await spawn(_attach_worker_context, node, backend=self._worker)
            await self.there.start()
        except BaseException:
            await self._worker.close()
            raise
        self._forwarding = asyncio.create_task(self._forward_to_worker())

    async def shutdown(self) -> None:
        """End the process."""
        await super().shutdown()
        self._forwarding.cancel()
        await asyncio.gather(self._forwarding, return_exceptions=True)
        await self._worker.close()

    async def _forward_to_worker(self) -> None:
        while True:
            message = await self.receive()
            await self._worker.deliver(Message(message.type, [message.sender, message.value]))

    async def _send_for_worker(self, to: str, message: Message) -> None:
        """Send a message of the process, always with this node as the sender."""
        receiver, payload = message.value
        await self.send_message(receiver, message.type, payload)


class _WorkerContext(InProcessContext):
    """The context inside the process of a `ProcessContext`."""

    async def send_message(self, to_node_id: NodeId, message_type: str, payload: Any) -> None:
        await here().send(str(to_node_id), message_type, [to_node_id, payload])

    async def receive(self, message_type: str | None = None, timeout: float | None = None) -> Message:
        assert message_type is not None
        sender, payload = (await here().receive(message_type, timeout)).value
        return Message(message_type, payload, sender)

    def _put(self, message: Message) -> None:
        here().deliver(Message(message.type, [message.sender, message.value]))


def _attach_worker_context(node: DecentralizedNode) -> DecentralizedNode:
    node.context = _WorkerContext()
    return node


class _AcceptAll(dict[str, Check]):
    """Checks that accept every type of message, with any value."""

    def __contains__(self, type: object) -> bool:
        return True

    def __missing__(self, type: str) -> Check:
        return lambda contract, value: None


class MeshRemoteContext(InProcessContext):
    """Context of a node that exchanges messages with other nodes directly over TCP.

        context = MeshRemoteContext("0.0.0.0", 9000, {"b": ("lab", 9001)}, keys="keys", names={"lab": "b"})
        node = DecentralizedNode(node_id="a", application=app, context=context, topology=graph)

    Messages are plain data, arrays and tensors.

    Parameters
    ----------
    local_host, local_port : address at which the other nodes reach this node.
    peer_addresses : host and port of each node. Of two neighbours, the later one in the graph connects to the other.
    connect_timeout : seconds that `start` waits for the neighbours. Later ones are linked when they come.
    reconnect_interval : unused. A lost link is dialled again after growing pauses.
    numbers : most numbers in one message. Up to 64 messages of each neighbour may wait, and twice the bytes of the
        largest one.
    keys, names, plain : as for `TcpNetwork`. Connections to other machines need keys.
    """

    def __init__(
        self,
        local_host: str,
        local_port: int,
        peer_addresses: Mapping[Any, tuple[str, int]],
        connect_timeout: float = 5.0,
        reconnect_interval: float = 0.0,
        *,
        numbers: int = MAX_MESSAGE_NUMBERS,
        keys: str | Path | Keys | None = None,
        names: Mapping[str, NodeId] | None = None,
        plain: bool = False,
    ) -> None:
        super().__init__()
        self.listen, self.peers = f"tcp://{local_host}:{local_port}", peer_addresses
        self.local_host = local_host
        self.local_port = local_port
        self.peer_addresses = peer_addresses
        self.connect_timeout = connect_timeout
        self.reconnect_interval = reconnect_interval
        self._contract = Contract("decentralized", "messages", numbers, arrays=MAX_MESSAGE_ARRAYS, dims=Limits.dims)
        self._security: dict[str, Any] = {"keys": keys, "names": names, "plain": plain}

    async def start(self, node: DecentralizedNode) -> None:
        """Listen, connect to the neighbours, and wait for them. Raises FederationError without a graph."""
        graph, me, linked = node.message_router.topology, node.node_id, asyncio.Event()
        if graph is None:
            raise FederationError(f"node {me} needs a topology, to know its neighbours before it connects")
        neighbours = {*graph.neighbours(me), *graph.in_neighbours(me)}
        dial = {
            peer: "tcp://{}:{}".format(*self.peers[peer]) for peer in neighbours if graph.place(peer) < graph.place(me)
        }
        self._tcp = self.network = TcpNetwork(
            me, graph, self._contract, {}, listen=self.listen, dial=dial, mode=NetworkMode(has_rounds=False),
            **self._security,
        )  # fmt: skip
        self._tcp.on_link = lambda other: linked.set() if neighbours <= {*self._tcp.lines} else None
        self._tcp.accepts = _AcceptAll()
        await self._tcp.__aenter__()
        await super().start(node)
        with suppress(TimeoutError):
            await asyncio.wait_for(linked.wait(), self.connect_timeout)

    def get_connected_peers(self) -> list[NodeId]:
        return list(self._tcp.linked)

    async def send_message(self, to_node_id: NodeId, message_type: str, payload: Any) -> None:
        """Send a copy of the payload.

        Raises WireError for data that cannot be sent, and FederationError for a neighbour that is not linked.
        """
        if to_node_id not in self._tcp.lines and to_node_id in self._tcp.topology.nodes:
            raise FederationError(f"{to_node_id} is not linked: it left, or did not come yet")
        payload = copy_detached(payload)  # it is sent later, and the caller may change it until then
        encode_frame(
            self._contract.message(message_type, payload, None, 0), 0, self._contract.limits
        )  # raise errors here
        await super().send_message(to_node_id, message_type, payload)

    async def shutdown(self) -> None:
        """Send the waiting messages, and close all links."""
        await super().shutdown()
        await self._tcp.flush(1.0)
        await self._tcp.__aexit__(None, None, None)
