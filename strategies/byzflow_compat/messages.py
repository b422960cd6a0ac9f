"""Messages of nodes that run their own programs, outside of a `Federation`'s rounds."""

import copy
from typing import Any

from torch import Tensor

from byzflow.federation.rounds.node_context import NodeContext, Participant
from byzflow.federation.rounds.schedule import RoundBarrier, Run
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.tcp import TcpNetwork

SEND_TIMEOUT_S = 60.0  # seconds that a sender waits for room in a mailbox


def make_node_context(id: NodeId, node: Any, network: LocalNetwork | TcpNetwork) -> NodeContext:
    """Return the context with which a node sends and takes messages on a network."""
    run = Run(lambda: network.topology, frozenset(network.topology.nodes))
    return NodeContext(Participant(id, node), run, network, RoundBarrier())


def copy_detached(value: Any) -> Any:
    """Return a copy that does not change when the sender trains on. Tensors are copied without their graphs."""
    if isinstance(value, Tensor):
        return value.detach().clone()
    if type(value) is dict:
        return {key: copy_detached(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(copy_detached, value))
    return copy.deepcopy(value)
