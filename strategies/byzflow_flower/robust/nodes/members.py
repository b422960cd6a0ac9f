"""The sites behind the node ids of a run.

A site that has replied stays a member when it disconnects, because the nodes that stay may be malicious. But a
SuperNode without a registered key gets a new id at each start, and the SuperLink lists the old one for a while. So an
id that first appears after the last reply of a disconnected one takes its place.
"""

from collections.abc import Collection, Iterable
from typing import ClassVar

from byzflow.common.attributes import StoredPart


class Members(StoredPart):
    """The round in which each member was first listed, and that of its last reply, by its latest id.

    A member whose id is unknown has a negative one.
    """

    STORED: ClassVar = {"round": "_round", "first_listed": "_first_listed", "last_reply": "_last_reply"}

    def __init__(self) -> None:
        self._round = 0
        self._first_listed: dict[int, int] = {}
        self._last_reply: dict[int, int] = {}

    def begin_round(self, connected: frozenset[int], excluded: Collection[int]) -> int:
        """Return the number of disconnected members. Those in `excluded` are retired, and do not count."""
        self._round += 1
        first_listed = self._first_listed
        first_listed |= dict.fromkeys(connected.difference(first_listed), self._round)
        if len(first_listed) == len(connected):
            return 0
        for node in first_listed.keys() - connected - self._last_reply.keys():
            del first_listed[node]
        unnamed = [node for node in first_listed.keys() - connected if node < 0]
        for old, new in zip(unnamed, sorted(set(excluded) - first_listed.keys()), strict=False):
            self._replace_id(old, new)
        absent = sorted(first_listed.keys() - connected - set(excluded))
        arrivals = iter(sorted((first, node) for node, first in first_listed.items()))  # each replaces at most one
        for old in sorted(absent, key=self._last_reply.__getitem__):
            for first, new in arrivals:
                if first > self._last_reply[old]:
                    self._replace_id(old, new)
                    break
        return sum(node in first_listed for node in absent)

    def get_ids(self) -> frozenset[int]:
        return frozenset(self._first_listed)

    def admit_nodes(self, connected: Iterable[int]) -> None:
        """Let these nodes stay members, even if they never reply."""
        for node in connected:
            self._last_reply.setdefault(node, self._round)

    def record_replies(self, nodes: Iterable[int]) -> None:
        for node in self._first_listed.keys() & nodes:  # another one has connected since the round began
            self._last_reply[node] = self._round

    def get_state(self) -> str:
        """Return "ID:FIRST:LAST" for each member, in rounds before the latest. LAST is empty without a reply."""
        entries = []
        for node, first in sorted(self._first_listed.items()):
            last = self._round - self._last_reply[node] if node in self._last_reply else ""
            entries.append(f"{node}:{self._round - first}:{last}")
        return " ".join(entries)

    def set_state(self, state: str) -> None:
        entries = [entry.split(":") for entry in state.split()]
        self._first_listed = {int(node): self._round - int(first) for node, first, _ in entries}
        self._last_reply = {int(node): self._round - int(last) for node, _, last in entries if last}

    def _replace_id(self, old: int, new: int) -> None:
        self._first_listed[new] = self._first_listed.pop(old)
        self._last_reply.setdefault(new, self._last_reply.pop(old))
