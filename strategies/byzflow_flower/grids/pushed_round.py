"""A training round whose replies a server loop pulls one by one, while an attack needs the honest ones first."""

from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from flwr.app import Message

STRAGGLER_FACTOR = 3
MIN_WAIT_S = 0.2


@dataclass(eq=False)
class PushedRound:
    """The messages that were pushed together. `held` are attackers' replies that the attack has not yet replaced."""

    timeout: float | None
    messages: list[Message] = field(default_factory=list)
    pending_ids: set[str] = field(default_factory=set)
    replies: list[Message] = field(default_factory=list)
    held: list[Message] = field(default_factory=list)
    was_pulled: bool = False
    attack_state: dict[str, Any] | None = None
    """The attack's state before this round, from which a late attacker starts again."""

    def __post_init__(self) -> None:
        self._started = monotonic()
        self._latest_reply_s = 0.0

    @property
    def pending_nodes(self) -> set[int]:
        asked = (message.metadata for message in self.messages)
        return {metadata.dst_node_id for metadata in asked if metadata.message_id in self.pending_ids}

    def add_reply(self, reply: Message) -> None:
        self.replies.append(reply)
        self.pending_ids.discard(reply.metadata.reply_to_message_id)
        self._latest_reply_s = monotonic() - self._started

    def is_attack_due(self) -> bool:
        """Return whether the attackers must answer now. Waiting for a straggler would make them miss the round too."""
        if not self.pending_ids:
            return True
        if len(self.held) in (0, len(self.replies)):
            return False
        elapsed = monotonic() - self._started
        if self.timeout is None:
            return elapsed > STRAGGLER_FACTOR * self._latest_reply_s + MIN_WAIT_S
        return elapsed > (self._latest_reply_s + self.timeout) / 2
