"""Messages between nodes: the bounded mailbox of a node, and the network for nodes in one process."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from logging import getLogger
from typing import TYPE_CHECKING, Any

from byzflow.actors.mailbox import Mailbox, Message
from byzflow.common.text.name_lists import join_names
from byzflow.errors import FederationError, MailboxFull, NotANeighbour, QuorumLost
from byzflow.peers.network.deadlines import MissedDeadlines
from byzflow.peers.network.messages import SUPERVISOR, Heard, NodeId
from byzflow.topology.graph import Topology
from byzflow.verdicts.pace import StepTimes

if TYPE_CHECKING:
    from byzflow.topology.varying import Varying

log = getLogger("byzflow")
MAX_ROUNDS_AHEAD = 2  # rounds that a sender may be ahead
FIRST_WAIT_WARNING_S = 60.0  # a mailbox then logs the senders that it waits for, and again after twice as long
MAX_QUEUED_PER_SENDER = 64  # messages outside of rounds
MAX_TYPES_PER_SENDER = 32
MAX_NAMED_NODES = 10


class NodeMailbox(Mailbox):
    """A mailbox that also collects the messages of rounds. A sender that floods it fills only its own few slots.

    Parameters
    ----------
    may_send : returns whether the sender of a message is a neighbour.
    ahead : how many rounds a message may be ahead of the node's own round.
    room : bytes of messages outside of rounds that may wait for each sender; at that size further ones are refused.
    owner : the node whose mailbox it is, for messages in the log.
    """

    def __init__(
        self,
        may_send: Callable[[Message], bool] = lambda message: True,
        ahead: int = MAX_ROUNDS_AHEAD,
        room: int | None = None,
        owner: NodeId = "",
    ) -> None:
        super().__init__(MAX_QUEUED_PER_SENDER, room, each=True)
        self.refused: dict[NodeId, Counter[str]] = {}
        self.round = 0
        self._may_send, self._ahead = may_send, ahead
        self._rounds: dict[tuple[str, int], dict[NodeId, Message]] = {}
        self._down: set[NodeId] = set()
        self._lost: set[NodeId] = set()
        self._replacing: set[NodeId] = set()
        self._replaced_at = -math.inf  # when the last worker was replaced
        self.missed = MissedDeadlines()
        self.times = StepTimes()
        self._changed = asyncio.Event()
        self._owner, self._awaited = owner, dict[tuple[str, int], list[NodeId]]()

    def __repr__(self) -> str:
        awaited = self._awaited.items()
        waits = [f"{type!r} of round {t} from {join_names(nodes, MAX_NAMED_NODES)}" for (type, t), nodes in awaited]
        return f"<mailbox of node {self._owner}: {'waits for ' + '; '.join(waits) if waits else 'waits for nobody'}>"

    def deliver(self, message: Message) -> bool:
        """Keep a message, or refuse it and count the reason. Return whether it was kept; a wrong one never raises."""
        sender, round = message.sender, message.round
        reason = self._find_refusal_reason(message, sender)
        self.missed.add_late_answer(sender)
        if reason is None and round is None:
            try:
                self.put(message)
            except MailboxFull:
                reason = "too many messages"
        if reason is not None:
            self.count_refusal(sender, reason)
        if reason is not None or round is None:
            return reason is None
        self._rounds.setdefault((message.type, round), {})[sender] = message
        self._changed.set()
        return True

    def accepts_round(self, round: int) -> bool:
        return self.round <= round <= self.round + self._ahead

    def count_refusal(self, sender: NodeId, reason: str) -> None:
        self.refused.setdefault(sender, Counter())[reason] += 1

    def begin_round(self, round: int) -> None:
        """Begin a round: forget messages of earlier rounds, and refuse them from now on."""
        self.round = round
        for key in [key for key in self._rounds if key[1] < round]:
            del self._rounds[key]

    def restart_at_round(self, round: int) -> None:
        """Continue with this round, earlier or later, and forget the messages of all rounds."""
        self.round = round
        self._rounds.clear()

    def has_message(self, type: str, round: int) -> bool:
        return bool(self._rounds.get((type, round)))

    def mark_down(self, sender: NodeId) -> None:
        """Stop waiting for this node."""
        self._down.add(sender)
        self._changed.set()

    def mark_lost(self, sender: NodeId) -> None:
        """Stop waiting for this node, and count it in no quorum."""
        self._lost.add(sender)
        self._changed.set()

    def mark_up(self, sender: NodeId) -> None:
        """Wait for this node again, and count it in quorums."""
        self._down.discard(sender)
        self._lost.discard(sender)
        self.missed.forget([sender])
        self._changed.set()

    def mark_replacing(self, sender: NodeId, over: bool = False) -> None:
        """Count no time of waiting while this node gets a new worker, until a call with `over`."""
        if over and sender in self._replacing:
            self._replacing.remove(sender)
            self._replaced_at = asyncio.get_running_loop().time()
        elif not over:
            self._replacing.add(sender)
        self._changed.set()

    def stop(self) -> None:
        """End all waiting calls and all later ones with `Stopped`."""
        super().stop()
        self._changed.set()

    async def collect(
        self,
        type: str,
        round: int,
        senders: Sequence[NodeId],
        quorum: int,
        deadline: float | None = None,
        patience: float | None = None,
        f: int = 1,
        grace: float | None = None,
    ) -> Heard:
        """Return the messages of one type and round from these senders.

        A sender that has no value for the round sends None. Once `quorum` values are there, the call waits for the
        other senders until `deadline`, and never longer than `patience`, both in seconds.

        With `grace`, it waits at most so many seconds after all but `f` have sent. It does not wait for a sender that
        has lately missed the deadline, or else the patience; see `MissedDeadlines`.

        Raises QuorumLost after `patience` seconds without the quorum, and Stopped at the end of the run. The patience
        begins anew when a node has got a new worker.
        """
        loop, slowest = asyncio.get_running_loop(), max(1, f)
        began = loop.time()
        arrivals: dict[NodeId, float] = {}
        patience = math.inf if patience is None else patience
        max_wait = patience if deadline is None else min(deadline, patience)
        quorum_end = max_wait
        warn_at = FIRST_WAIT_WARNING_S
        while True:
            self._changed.clear()
            self._raise_if_stopped()
            inbox = self._rounds.get((type, round), {})
            now = loop.time() - began
            for sender in inbox:
                arrivals.setdefault(sender, now)
            senders, quorum = self._drop_lost_senders(senders, quorum, inbox)
            present, missing, silent = self._classify_senders(senders, inbox)
            has_quorum = len(present) >= quorum or all(sender in inbox for sender in senders)
            if grace is not None and has_quorum and len(silent) <= slowest:
                quorum_end = min(quorum_end, now + grace)
            awaited = self.missed.select_awaited(silent, began)
            if has_quorum:
                end = quorum_end if awaited else now
            else:
                end = patience + (now if self._replacing else max(0.0, self._replaced_at - began))
            if now >= end:
                if has_quorum:
                    break
                raise QuorumLost(
                    f"{len(present)} of {len(senders)} sent {type!r} for round {round} within {patience:g} s, "
                    f"{quorum} are needed; missing: {', '.join(map(str, missing))}"
                )
            self._awaited[type, round] = silent or missing
            if now >= warn_at:
                log.warning("%r for %.0f s", self, now)
                warn_at = 2 * now
            try:
                await self._wait_for_change(min(end, warn_at) - now)
            finally:
                self._awaited.pop((type, round), None)
        self.missed.forget(arrivals)
        if now >= max_wait:
            self.missed.add_misses(awaited, began + now, max_wait, f)
        if deadline:
            self.times.add_step(began, now, arrivals, awaited)
        messages = self._rounds.pop((type, round), {})
        values = {sender: messages[sender].value for sender in present}
        return Heard(values, tuple(missing), tuple(silent))

    def _drop_lost_senders(
        self, senders: Sequence[NodeId], quorum: int, inbox: Mapping[NodeId, Message]
    ) -> tuple[Sequence[NodeId], int]:
        """Return the senders and the quorum without the nodes that were lost before they sent."""
        if lost := [sender for sender in senders if sender in self._lost and sender not in inbox]:
            return [node for node in senders if node not in lost], quorum - len(lost)
        return senders, quorum

    def _classify_senders(
        self, senders: Sequence[NodeId], inbox: Mapping[NodeId, Message]
    ) -> tuple[list[NodeId], list[NodeId], list[NodeId]]:
        """Return the senders with a value, those without one, and those of the latter that may still send."""
        present, missing = [], []
        for sender in senders:
            if sender in inbox and inbox[sender].value is not None:
                present.append(sender)
            else:
                missing.append(sender)
        return present, missing, [sender for sender in missing if sender not in inbox and sender not in self._down]

    def _find_refusal_reason(self, message: Message, sender: NodeId) -> str | None:
        if not self._may_send(message):
            return "not a neighbour"
        if message.round is None:
            return None
        if message.round < self.round:
            return "late: its round is over"
        if message.round > self.round + self._ahead:
            return "too far ahead"
        if sender in self._rounds.get((message.type, message.round), {}):
            return "sent twice"
        types = {kind for (kind, _), inbox in self._rounds.items() if sender in inbox}
        return "too many types" if len(types) >= MAX_TYPES_PER_SENDER and message.type not in types else None

    async def _wait_for_change(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                await self._changed.wait()
        except TimeoutError:
            return


@dataclass
class Traffic:
    """The numbers of messages that a network carried and refused."""

    sent: int = 0
    delivered: int = 0
    refused: int = 0
    serialised: int = 0
    """How often a value was prepared for sending: once for each call, however many nodes receive it."""


class LocalNetwork:
    """A network for nodes in one process. A message holds the value itself, which nobody may change.

    Setting `topology` changes the graph for senders and receivers at once. The supervisor is not a node, and its
    messages reach every node.
    """

    def __init__(self, topology: Topology | Varying, ahead: int = MAX_ROUNDS_AHEAD) -> None:
        """Accept messages that are at most `ahead` rounds ahead of their receiver."""
        self._topology, self.ahead = topology, ahead
        self.traffic = Traffic()
        self._mailboxes: dict[NodeId, NodeMailbox] = {}
        self._lost: set[NodeId] = set()
        self._in_neighbours: dict[tuple[NodeId, int], frozenset[NodeId]] = {}

    @property
    def topology(self) -> Topology | Varying:
        return self._topology

    @topology.setter
    def topology(self, graph: Topology | Varying) -> None:
        self._topology = graph
        self._in_neighbours.clear()  # the old graph may have the same version

    def mailbox(self, node: NodeId) -> NodeMailbox:
        """Return the mailbox of a node; the first call makes it."""
        if node not in self._mailboxes:
            mailbox = NodeMailbox(lambda message: self._is_from_neighbour(message, node), self.ahead, owner=node)
            self._mailboxes[node] = mailbox
            for lost in self._lost:
                mailbox.mark_lost(lost)
        return self._mailboxes[node]

    async def send(self, sender: NodeId, to: Sequence[NodeId], type: str, value: Any, round: int | None) -> None:
        """Send one message to all these nodes. Raises NotANeighbour."""
        graph = self.graph(round)
        self.check_neighbours(graph, sender, to)
        message = Message(type, value, sender, round, graph.version)
        self.traffic.serialised += 1
        for receiver in to:
            self.deliver(receiver, message)

    async def wait_for_room(self, sender: NodeId, receiver: NodeId, timeout: float | None = None) -> None:
        """Wait until the receiver has room for a message outside of rounds. Raises MailboxFull, and Stopped."""
        await self.mailbox(receiver).until_room(sender, timeout)

    def graph(self, round: int | None) -> Topology:
        """Return the graph of a round; for None that of round 0."""
        return self.topology if isinstance(self.topology, Topology) else self.topology.at(round or 0)

    @staticmethod
    def check_neighbours(graph: Topology, sender: NodeId, to: Sequence[NodeId]) -> None:
        """Raise NotANeighbour unless the graph joins the sender to all these nodes."""
        neighbours = dict.fromkeys(graph.neighbours(sender))
        if unreachable := [str(node) for node in to if node not in neighbours]:
            allowed = ", ".join(map(str, neighbours)) or "none"
            raise NotANeighbour(f"{sender} may not send to {', '.join(unreachable)}; its neighbours are {allowed}")

    def deliver(self, receiver: NodeId, message: Message) -> bool:
        """Put a message into the receiver's mailbox, and return whether it was kept.

        The mailbox checks the sender again, because a Byzantine sender skips its own check.
        """
        self.traffic.sent += 1
        accepted = self.mailbox(receiver).deliver(message)
        if accepted:
            self.traffic.delivered += 1
        else:
            self.traffic.refused += 1
        return accepted

    def supervise(self, type: str, value: Any, to: Sequence[NodeId] | None = None) -> None:
        """Send a message of the supervisor to these nodes, or to all. The edges of the graph do not limit it."""
        for node in self.topology.nodes if to is None else to:
            if node not in self.topology.nodes:
                raise FederationError(f"unknown node {node!r}; there are {', '.join(map(str, self.topology.nodes))}")
            self.deliver(node, Message(type, value, SUPERVISOR))

    def mark_down(self, node: NodeId) -> None:
        for mailbox in self._mailboxes.values():
            mailbox.mark_down(node)

    def mark_lost(self, node: NodeId) -> None:
        self._lost.add(node)
        for mailbox in self._mailboxes.values():
            mailbox.mark_lost(node)

    def mark_up(self, node: NodeId) -> None:
        self._lost.discard(node)
        for mailbox in self._mailboxes.values():
            mailbox.mark_up(node)

    def mark_replacing(self, node: NodeId, over: bool = False) -> None:
        """Let the other nodes be patient while this one gets a new worker, until a call with `over`."""
        for mailbox in self._mailboxes.values():
            mailbox.mark_replacing(node, over)

    def stop(self) -> None:
        """End all calls that wait at a mailbox with `Stopped`."""
        for mailbox in self._mailboxes.values():
            mailbox.stop()

    def _is_from_neighbour(self, message: Message, receiver: NodeId) -> bool:
        return message.sender == SUPERVISOR or message.sender in self._get_in_neighbours(receiver, message.round)

    def _get_in_neighbours(self, receiver: NodeId, round: int | None) -> frozenset[NodeId]:
        graph = self.graph(round)
        key = (receiver, graph.version)
        if key not in self._in_neighbours:
            if len(self._in_neighbours) > 4 * len(graph):
                self._in_neighbours.clear()  # most entries belong to old graphs
            self._in_neighbours[key] = frozenset(graph.in_neighbours(receiver))
        return self._in_neighbours[key]
