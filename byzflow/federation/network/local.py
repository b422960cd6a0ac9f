"""Messages between nodes: the bounded mailbox of a node, and the network for nodes in one process."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from logging import getLogger
from typing import Any

from byzflow.actors.mailbox import Mailbox, Message
from byzflow.errors import FederationError, MailboxFull, NotANeighbour, QuorumLost
from byzflow.federation.network.messages import SUPERVISOR, Heard, NodeId
from byzflow.topology.topology import Topology
from byzflow.topology.varying import Varying

log = getLogger("byzflow")
AHEAD = 2  # rounds that a sender may be ahead
STUCK = 60.0  # seconds of waiting after which a mailbox says for whom it waits, and after twice as long again
LOOSE = 64  # messages outside of rounds that may wait for each sender
PERIOD = 11  # deadlines in which late senders may cost one, so that rounds take at most 10 % longer
KINDS = 32  # message types that each sender may use at a time
SHOWN = 10  # nodes that a message names


@dataclass
class _Delay:
    """The seconds that were spent on waiting for a sender alone, and the time at which they are forgotten."""

    forgotten: float
    seconds: float = 0.0


def wait_until(
    now: float, enough: bool, costs: Sequence[float], complete: float, longest: float, patience: float
) -> float:
    """Return the time until which a mailbox waits for further messages of a round. At `now` or earlier the wait ends.

    All times are in seconds since the wait began.

    1. Too few values are there: until `patience`. Then the quorum is lost.
    2. No sender is silent: no longer.
    3. Each silent sender has cost `longest` seconds lately: no longer.
    4. Otherwise until `longest`, or earlier: `longest` after `complete`, when all but f had sent, less the seconds that
       the best of the silent senders has cost lately.

    Parameters
    ----------
    enough : whether the quorum is there, or all have answered.
    costs : for each silent sender, the seconds that were spent on it alone.
    complete : when all but f had sent; inf if they have not.
    longest : the deadline, or the patience if that is shorter.
    """
    if not enough:
        return patience
    if not costs or min(costs) >= longest:
        return now
    return min(longest, complete + longest - min(costs))


class NodeMailbox(Mailbox):
    """A mailbox that also collects the messages of rounds. A sender that floods it fills only its own few places.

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
        ahead: int = AHEAD,
        room: int | None = None,
        owner: NodeId = "",
    ) -> None:
        super().__init__(LOOSE, room, each=True)
        self.refused: dict[NodeId, Counter[str]] = {}
        self.round = 0
        self._may_send, self._ahead = may_send, ahead
        self._rounds: dict[tuple[str, int], dict[NodeId, Message]] = {}
        self._down: set[NodeId] = set()
        self._lost: set[NodeId] = set()
        self._replacing: set[NodeId] = set()
        self._replaced = -math.inf  # when the last worker was replaced
        self._delays: dict[NodeId, _Delay] = {}
        self._changed = asyncio.Event()
        self._owner, self._awaited = owner, dict[tuple[str, int], list[NodeId]]()

    def __repr__(self) -> str:
        waits = [f"{kind!r} of round {t} from {_named(who)}" for (kind, t), who in self._awaited.items()]
        return f"<mailbox of node {self._owner}: {'waits for ' + '; '.join(waits) if waits else 'waits for nobody'}>"

    def deliver(self, message: Message) -> bool:
        """Keep a message, or refuse it and count the reason. Return whether it was kept; a wrong one never raises."""
        sender, round = message.sender, message.round
        reason = self._refusal(message, sender)
        if reason is None and round is None:
            try:
                self.put(message)
            except MailboxFull:
                reason = "too many messages"
        if reason is not None:
            self.refuse(sender, reason)
        if reason is not None or round is None:
            return reason is None
        self._rounds.setdefault((message.type, round), {})[sender] = message
        self._changed.set()
        return True

    def near(self, round: int) -> bool:
        """Return whether a message of this round may be kept now."""
        return self.round <= round <= self.round + self._ahead

    def refuse(self, sender: NodeId, reason: str) -> None:
        """Count a refused message of this sender."""
        self.refused.setdefault(sender, Counter())[reason] += 1

    def begin(self, round: int) -> None:
        """Begin a round: forget messages of earlier rounds, and refuse them from now on."""
        self.round = round
        for key in [key for key in self._rounds if key[1] < round]:
            del self._rounds[key]

    def restart(self, round: int) -> None:
        """Continue with this round, earlier or later, and forget the messages of all rounds."""
        self.round = round
        self._rounds.clear()

    def holds(self, type: str, round: int) -> bool:
        """Return whether a message of this type and round is waiting."""
        return bool(self._rounds.get((type, round)))

    def down(self, sender: NodeId) -> None:
        """Stop waiting for this node."""
        self._down.add(sender)
        self._changed.set()

    def lose(self, sender: NodeId) -> None:
        """Stop waiting for this node, and count it in no quorum."""
        self._lost.add(sender)
        self._changed.set()

    def up(self, sender: NodeId) -> None:
        """Wait for this node again, and count it in quorums."""
        self._down.discard(sender)
        self._lost.discard(sender)
        self._changed.set()

    def replacing(self, sender: NodeId, over: bool = False) -> None:
        """Count no time of waiting while this node gets a new worker, until a call with `over`."""
        if over and sender in self._replacing:
            self._replacing.remove(sender)
            self._replaced = asyncio.get_running_loop().time()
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
    ) -> Heard:
        """Return the messages of one type and round from these senders.

        A sender that has no value for the round sends None. Once `quorum` values are there, the call waits for the
        other senders until `deadline`, and never longer than `patience`, both in seconds.

        The last `f` senders together make rounds at most 10 % longer. So the mailbox counts how long it waits for each
        sender after all but f have sent. Once this is a whole deadline, the sender only counts if it is in time, until
        `PERIOD` * f deadlines are over. Without a deadline, this is so for senders that are silent until `patience`.

        Raises QuorumLost after `patience` seconds without the quorum, and Stopped at the end of the run. The patience
        begins anew when a node has got a new worker.
        """
        loop, last = asyncio.get_running_loop(), max(1, f)
        began = loop.time()
        came: dict[NodeId, float] = {}
        complete = math.inf  # the time at which all but the last had sent
        patience = math.inf if patience is None else patience
        longest = patience if deadline is None else min(deadline, patience)
        stuck = STUCK
        self._delays = {sender: delay for sender, delay in self._delays.items() if delay.forgotten > began}
        while True:
            self._changed.clear()
            self._check()
            kept = self._rounds.get((type, round), {})
            now = loop.time() - began
            for sender in kept:
                came.setdefault(sender, now)
            if lost := [sender for sender in senders if sender in self._lost and sender not in kept]:
                senders, quorum = [each for each in senders if each not in lost], quorum - len(lost)
            present = [sender for sender in senders if sender in kept and kept[sender].value is not None]
            silent = [sender for sender in senders if sender not in kept and sender not in self._down]
            enough = len(present) >= quorum or all(sender in kept for sender in senders)
            if enough and len(silent) <= last:
                complete = min(complete, now)
            costs = [self._delays[each].seconds if each in self._delays else 0.0 for each in silent]
            paused = now if self._replacing else max(0.0, self._replaced - began)
            end = wait_until(now, enough, costs, complete, longest, paused + patience)
            if now >= end and enough:
                break
            if now >= end:
                raise QuorumLost(
                    f"{len(present)} of {len(senders)} sent {type!r} for round {round} within {patience:g} s, "
                    f"{quorum} are needed; missing: {', '.join(str(s) for s in senders if s not in present)}"
                )
            self._awaited[type, round] = silent or [each for each in senders if each not in present]
            if now >= stuck:
                log.warning("%r for %.0f s", self, now)
                stuck = 2 * now
            try:
                await self._wait(min(end, stuck) - now)
            finally:
                self._awaited.pop((type, round), None)
        late = dict.fromkeys(silent, now - complete if complete < math.inf else now)
        if deadline is not None:
            late |= {sender: came[sender] - complete for sender in senders if came.get(sender, 0.0) > complete}
        for sender, seconds in late.items():
            self._delays.setdefault(sender, _Delay(began + PERIOD * last * longest)).seconds += seconds
        taken = self._rounds.pop((type, round), {})
        return Heard(
            {sender: taken[sender].value for sender in present},
            tuple(sender for sender in senders if sender not in present),
            tuple(silent),
        )

    def _refusal(self, message: Message, sender: NodeId) -> str | None:
        """Return why a message is refused; None if it is accepted."""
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
        kinds = {kind for (kind, _), kept in self._rounds.items() if sender in kept}
        return "too many types" if len(kinds) >= KINDS and message.type not in kinds else None

    async def _wait(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                await self._changed.wait()
        except TimeoutError:
            return


def _named(nodes: Sequence[NodeId]) -> str:
    more = f" and {len(nodes) - SHOWN} more" if len(nodes) > SHOWN else ""
    return ", ".join(map(str, nodes[:SHOWN])) + more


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

    def __init__(self, topology: Topology | Varying, ahead: int = AHEAD) -> None:
        """Accept messages that are at most `ahead` rounds ahead of their receiver."""
        self._topology, self.ahead = topology, ahead
        self.traffic = Traffic()
        self._mailboxes: dict[NodeId, NodeMailbox] = {}
        self._lost: set[NodeId] = set()
        self._heard: dict[tuple[NodeId, int], frozenset[NodeId]] = {}

    @property
    def topology(self) -> Topology | Varying:
        """The graph. Its edges say which nodes may send to each other."""
        return self._topology

    @topology.setter
    def topology(self, graph: Topology | Varying) -> None:
        self._topology = graph
        self._heard.clear()  # the old graph may have the same version

    def mailbox(self, node: NodeId) -> NodeMailbox:
        """Return the mailbox of a node; the first call makes it."""
        if node not in self._mailboxes:
            mailbox = self._mailboxes[node] = NodeMailbox(
                lambda message: self._joined(message, node), self.ahead, owner=node
            )
            for lost in self._lost:
                mailbox.lose(lost)
        return self._mailboxes[node]

    async def send(self, sender: NodeId, to: Sequence[NodeId], type: str, value: Any, round: int | None) -> None:
        """Send one message to all these nodes. Raises NotANeighbour."""
        graph = self.graph(round)
        self.check(graph, sender, to)
        message = Message(type, value, sender, round, graph.version)
        self.traffic.serialised += 1
        for receiver in to:
            self.deliver(receiver, message)

    async def room(self, sender: NodeId, receiver: NodeId, timeout: float | None = None) -> None:
        """Wait until the receiver has room for a message outside of rounds. Raises MailboxFull, and Stopped."""
        await self.mailbox(receiver).until_room(sender, timeout)

    def graph(self, round: int | None) -> Topology:
        """Return the graph of a round; for None that of round 0."""
        return self.topology.at(round or 0) if isinstance(self.topology, Varying) else self.topology

    @staticmethod
    def check(graph: Topology, sender: NodeId, to: Sequence[NodeId]) -> None:
        """Raise NotANeighbour unless the graph joins the sender to all these nodes."""
        known = dict.fromkeys(graph.neighbours(sender))
        if strangers := [str(each) for each in to if each not in known]:
            raise NotANeighbour(
                f"{sender} may not send to {', '.join(strangers)}; "
                f"its neighbours are {', '.join(map(str, known)) or 'none'}"
            )

    def deliver(self, receiver: NodeId, message: Message) -> bool:
        """Put a message into the receiver's mailbox, and return whether it was kept.

        The mailbox checks the sender again, because a Byzantine sender skips its own check.
        """
        self.traffic.sent += 1
        kept = self.mailbox(receiver).deliver(message)
        if kept:
            self.traffic.delivered += 1
        else:
            self.traffic.refused += 1
        return kept

    def supervise(self, type: str, value: Any, to: Sequence[NodeId] | None = None) -> None:
        """Send a message of the supervisor to these nodes, or to all. The edges of the graph do not limit it."""
        for node in self.topology.nodes if to is None else to:
            if node not in self.topology.nodes:
                raise FederationError(f"no node {node!r}; there are {', '.join(map(str, self.topology.nodes))}")
            self.deliver(node, Message(type, value, SUPERVISOR))

    def down(self, node: NodeId) -> None:
        """Let no node wait for this one."""
        for mailbox in self._mailboxes.values():
            mailbox.down(node)

    def lose(self, node: NodeId) -> None:
        """Let no node wait for this one, and no quorum count it."""
        self._lost.add(node)
        for mailbox in self._mailboxes.values():
            mailbox.lose(node)

    def up(self, node: NodeId) -> None:
        """Let the other nodes wait for this one again, and quorums count it."""
        self._lost.discard(node)
        for mailbox in self._mailboxes.values():
            mailbox.up(node)

    def replacing(self, node: NodeId, over: bool = False) -> None:
        """Let the other nodes be patient while this one gets a new worker, until a call with `over`."""
        for mailbox in self._mailboxes.values():
            mailbox.replacing(node, over)

    def stop(self) -> None:
        """End all calls that wait at a mailbox with `Stopped`."""
        for mailbox in self._mailboxes.values():
            mailbox.stop()

    def _joined(self, message: Message, receiver: NodeId) -> bool:
        return message.sender == SUPERVISOR or message.sender in self._hears(receiver, message.round)

    def _hears(self, receiver: NodeId, round: int | None) -> frozenset[NodeId]:
        graph = self.graph(round)
        key = (receiver, graph.version)
        if key not in self._heard:
            if len(self._heard) > 4 * len(graph):
                self._heard.clear()  # most entries belong to old graphs
            self._heard[key] = frozenset(graph.in_neighbours(receiver))
        return self._heard[key]
