"""Virtual time: when the messages of a simulated network arrive."""

from collections import defaultdict
from collections.abc import Mapping
from random import Random
from statistics import median
from typing import TYPE_CHECKING

from byzflow.peers.network.messages import NodeId

if TYPE_CHECKING:
    from byzflow.federation.rounds.schedule import Run

STRAGGLER_STEP_S = 10  # virtual seconds
MAX_STORED_ROUNDS = 4
NO_LATE_SENDERS: Mapping[NodeId, int] = {}


class Clocks:
    """The virtual time of each node, and the messages that are too late for a round. Both follow from the run's seed.

    A node waits for the vectors that it needs, and until the deadline for the others. With a deadline, a node that is
    behind gives up its round when half of the others have finished theirs, and begins the next one with them.

    With `staleness`, no node waits. Each round takes a second, and a slow step keeps its node away from 9 rounds.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self._now: dict[NodeId, float] = {}
        self._late: list[dict[NodeId, Mapping[NodeId, int]]] = []  # by round, empty for all but the last ones
        self._seconds: list[float] = []
        self._slow: list[frozenset[NodeId]] = []  # by round, the last ones: the nodes that begin a slow step
        self._busy: list[frozenset[NodeId]] = []  # by round, empty for all but the last ones
        self._in_flight: dict[int, list[tuple[NodeId, NodeId, int]]] = defaultdict(list)
        """By round: the messages that arrive in it, as receiver, sender, and the round in which it was sent."""
        self._newest: dict[NodeId, dict[NodeId, int]] = defaultdict(dict)
        """By receiver and sender: the round of the newest vector that has arrived."""

    def find_late_senders(self, node: NodeId, round: int) -> Mapping[NodeId, int]:
        """Return the nodes whose vectors are too late for this one, with the age of the older vector that counts.

        The age is 0 without an older vector.
        """
        self._advance_to(round)
        return self._late[round].get(node, NO_LATE_SENDERS)

    def get_round_end_time(self, round: int) -> float:
        """Return the time at which half of the honest nodes have finished a round."""
        self._advance_to(round)
        return self._seconds[round]

    def find_busy_nodes(self, round: int) -> frozenset[NodeId]:
        """Return the nodes that are still in a slow step, for which nobody waits."""
        while len(self._busy) <= round:
            stragglers = self._run.draw_honest_nodes(self._run.rounds.stragglers, f"slow/{len(self._busy)}")
            recent = self._slow[1 - STRAGGLER_STEP_S :]
            self._slow = [*recent, stragglers.difference(*recent)]
            if len(self._busy) >= MAX_STORED_ROUNDS:
                self._busy[-MAX_STORED_ROUNDS] = frozenset()
            self._busy.append(frozenset().union(*self._slow[1 - STRAGGLER_STEP_S :]))
        return self._busy[round]

    def _advance_to(self, round: int) -> None:
        advance = self._advance_async if self._run.rounds.staleness else self._advance_sync
        while len(self._late) <= round:
            if len(self._late) >= MAX_STORED_ROUNDS:
                self._late[-MAX_STORED_ROUNDS] = {}
            self._late.append(advance(len(self._late)))

    def _draw_delay(self, sender: NodeId, receiver: NodeId, round: int, random: Random) -> float:
        """Return the seconds from the end of a step to the arrival of its vector."""
        run, delay = self._run, random.expovariate(1) * self._run.rounds.latency
        if run.rounds.bandwidth:
            delay += (run.receivers(sender, round).index(receiver) + 1) / run.rounds.bandwidth
        return delay

    def _advance_sync(self, round: int) -> dict[NodeId, Mapping[NodeId, int]]:
        """Run the clocks through a round in which nodes wait for each other. Return the late nodes by receiver."""
        run, random = self._run, Random(f"{self._run.seed}/time/{round}")
        rounds, away, before = run.rounds, run.find_away_nodes(round), self._seconds[-1] if self._seconds else 0.0
        byzantine = frozenset(run.byzantine)
        honest = [node for node in run.at(round).nodes if node not in byzantine]
        ready = {node: self._now.get(node, before) + 1 for node in honest}
        for node in honest:
            ready[node] += (STRAGGLER_STEP_S - 1) * (random.random() < rounds.stragglers)
        late: dict[NodeId, Mapping[NodeId, int]] = {}
        for node in honest:
            if node in away:
                continue
            dropped, arrivals = run.find_dropped_senders(node, round), dict[NodeId, float]()
            for sender in run.senders(node, round):
                if sender not in dropped:
                    delay = self._draw_delay(sender, node, round, random) if sender in ready else 0.0
                    arrivals[sender] = ready.get(sender, 0.0) + delay
            order = sorted(arrivals.values())
            end = order[-1] if order else 0.0
            if rounds.deadline is not None:
                needed = run.compute_quorum(arrivals)
                limit = max(ready[node] + rounds.deadline, order[needed - 1] if needed else 0.0)
                end = limit if dropped else min(end, limit)  # the node does not know that they never come
            self._now[node] = max(ready[node], end)
            late[node] = {sender: 0 for sender, time in arrivals.items() if time > self._now[node]}
        self._seconds.append(median([self._now[node] for node in late] or [before]))
        self._now |= dict.fromkeys(away, self._seconds[-1])
        if rounds.deadline is not None:
            self._now = {node: min(time, self._seconds[-1]) for node, time in self._now.items()}
        return late

    def _advance_async(self, round: int) -> dict[NodeId, Mapping[NodeId, int]]:
        """Run the network through a round in which no node waits. Return the late nodes by receiver."""
        run, random = self._run, Random(f"{self._run.seed}/time/{round}")
        byzantine, away, oldest = frozenset(run.byzantine), run.find_away_nodes(round), round - run.rounds.staleness
        honest = [node for node in run.at(round).nodes if node not in byzantine]
        senders = {node: [other for other in run.senders(node, round) if other not in byzantine] for node in honest}
        for node in honest:
            dropped = run.find_dropped_senders(node, round)
            for sender in senders[node]:
                if sender not in dropped:
                    arrival = round + int(self._draw_delay(sender, node, round, random))
                    self._in_flight[arrival].append((node, sender, round))
        for node, sender, sent in self._in_flight.pop(round, ()):
            self._newest[node][sender] = max(sent, self._newest[node].get(sender, 0))
        late: dict[NodeId, Mapping[NodeId, int]] = {}
        for node in honest:
            newest = {sender: sent for sender, sent in self._newest[node].items() if sent >= oldest}
            self._newest[node] = newest
            if node not in away:
                ages = {sender: round - newest.get(sender, round) for sender in senders[node]}
                late[node] = {sender: age for sender, age in ages.items() if newest.get(sender) != round}
        self._seconds.append(round + 1.0)
        return late
