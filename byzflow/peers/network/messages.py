"""Node ids, and the messages that a node receives in one round."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

NodeId = str | int
SERVER = "server"
"""The id of the server, the centre of a star."""
SUPERVISOR = "supervisor"
"""The id under which the owner of a run sends messages; no node may have it."""


@dataclass(frozen=True, slots=True)
class Heard:
    """Received messages in sender order, and the senders that did not reply."""

    values: Mapping[NodeId, Any]
    missing: tuple[NodeId, ...] = ()
    silent: tuple[NodeId, ...] = ()
    """The missing nodes that are late. The other missing nodes are down, or said that they send no value."""
    ages: Mapping[NodeId, int] = field(default_factory=dict)
    """The ages of the values from earlier rounds, in rounds. All other values are from this round."""
    lost: frozenset[NodeId] = frozenset()
    """The nodes whose messages a simulated network lost or delayed. They are missing, but not broken."""

    @property
    def failed(self) -> tuple[NodeId, ...]:
        """The missing nodes for which a simulated network is not the reason."""
        return tuple(node for node in self.missing if node not in self.lost)
