"""The inbox of asynchronous gossip, which keeps only the latest message of each sender."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from byzflow.actors.mailbox import Message
from byzflow.peers.network.local import MAX_TYPES_PER_SENDER
from byzflow.peers.network.messages import Heard, NodeId


class _Entry(NamedTuple):
    value: Any
    arrival: int
    """How often the receiver had collected this type of message before."""


class LatestInbox:
    """One slot for each sender and type of message, so a flood gets one vote and no further memory.

    A message's age is the number of times that the receiver has collected its type since it arrived. The round that
    its sender claims plays no part in that. It counts up to the age `staleness`.
    """

    def __init__(self, staleness: int) -> None:
        self.staleness = staleness
        self._entries: dict[NodeId, dict[str, _Entry]] = {}
        self._collections: Counter[str] = Counter()
        self.claimed_rounds: dict[NodeId, int] = {}
        """The round of each sender's latest message."""
        self.new_senders: set[NodeId] = set()
        """The nodes that have sent since the last call of `collect`."""

    def put(self, message: Message) -> bool:
        """Let a message replace the earlier one. Return False if its sender has used too many types."""
        entries = self._entries.setdefault(message.sender, {})
        if message.type not in entries and len(entries) >= MAX_TYPES_PER_SENDER:
            return False
        entries[message.type] = _Entry(message.value, self._collections[message.type])
        self.claimed_rounds[message.sender] = message.round or 0
        self.new_senders.add(message.sender)
        return True

    def peek(self, type: str, senders: Sequence[NodeId]) -> Heard:
        """Return the values of these senders that still count."""
        values = {}
        ages = {}
        for sender in senders:
            entry = self._entries.get(sender, {}).get(type)
            if entry is None or entry.value is None:
                continue
            age = self._collections[type] - entry.arrival
            if age > self.staleness:
                continue
            values[sender] = entry.value
            if age:
                ages[sender] = age
        missing = tuple(sender for sender in senders if sender not in values)
        is_early = self._collections[type] <= self.staleness  # a first message may be as late as any other
        awaited = frozenset(sender for sender in missing if is_early and sender not in self.claimed_rounds)
        return Heard(values, missing, ages=ages, lost=awaited)

    def collect(self, type: str, senders: Sequence[NodeId]) -> Heard:
        """Return the same as `peek`, and let all messages of this type age by one round."""
        heard = self.peek(type, senders)
        self._collections[type] += 1
        self.new_senders.clear()
        for entries in self._entries.values():
            entry = entries.get(type)
            if entry is not None and self._collections[type] - entry.arrival > self.staleness:
                del entries[type]
        return heard
