"""The Byzantine nodes of a run: the honest vectors that they see, and their attacks on the protocol."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Hashable, Sequence, Set
from dataclasses import dataclass
from typing import Any, Literal, Self

from byzflow.errors import FederationError, did_you_mean
from byzflow.federation.network.messages import NodeId
from byzflow.federation.rounds.schedule import Run
from byzflow.topology.analysis import fiedler

KEPT = 3  # rounds whose vectors are kept
MANY = 100  # messages instead of one
LATE = 0.9  # of the deadline

Lies = Sequence[tuple[tuple[NodeId, ...], Any]]
"""Receivers, and the vector for them."""
Sent = list[tuple[tuple[NodeId, ...], Any, int]]
"""Receivers, the vector for them, and the round in the message."""


@dataclass(frozen=True)
class Adversary:
    """The Byzantine nodes of a run, and how much they see and receive.

    Parameters
    ----------
    nodes : ids of Byzantine nodes that are not instances of `ByzantineNode`, such as those on workers.
    knowledge : "omniscient" nodes see the honest vectors that their receivers get; "own" nodes see only their own data.
    receives : whether Byzantine nodes receive the result of each round, too.
    misconduct : an attack on the protocol: "equivocate", "selective_silence", "replay", "flood" or "delay".

    Raises
    ------
    FederationError : for another `knowledge`.
    """

    nodes: Sequence[NodeId] = ()
    knowledge: Literal["omniscient", "own"] = "omniscient"
    receives: bool = True
    misconduct: str = ""

    def __post_init__(self) -> None:
        if self.knowledge not in ("omniscient", "own"):
            raise FederationError(f"knowledge is 'omniscient' or 'own', got {self.knowledge!r}")


@dataclass(frozen=True)
class Audience:
    """One receiver of an attack: the nodes whose vectors it aggregates."""

    receiver: NodeId
    honest: tuple[NodeId, ...]
    """Itself among them, where it is honest and has a vector."""
    attackers: tuple[NodeId, ...]

    @classmethod
    def of(cls, run: Run, t: int, receiver: NodeId, attackers: Set[NodeId], asked: Collection[str]) -> Self:
        """Return the audience of round t. The receiver comes first where the attack asks for something about it."""
        graph, sampled, away = run.at(t), run.sampled(t), run.away(t)
        near = (each for each in graph.in_neighbours(receiver) if each not in away)
        heard = sorted((receiver, *near), key=graph.place)
        honest = [node for node in heard if node in sampled and node not in attackers]
        if asked:
            honest.sort(key=lambda node: node != receiver)
        if "fiedler" in asked:  # the attack looks at the whole graph
            honest += [node for node in graph.nodes if node in sampled and node not in (*attackers, *honest)]
        return cls(receiver, tuple(honest), tuple(node for node in heard if node in attackers))

    def about(self, run: Run, t: int, seen: Collection[NodeId], asked: Collection[str]) -> dict[str, list[float]]:
        """Return the numbers that an attack needs, one for each honest vector that was seen.

        "weights" are the receiver's mixing weights. The attackers have the rest, up to 1. "fiedler" is the Fiedler
        vector of the honest graph.
        """
        w = run.mixing(t)
        around = w.around(self.receiver)
        weights = [around.get(node, 0.0) for node in seen]
        if weights:  # honest nodes that are silent leave their weight to the receiver's own vector
            weights[0] += max(0.0, 1 - sum(weights) - sum(around.get(node, 0.0) for node in self.attackers))
        about = {"weights": weights}
        if "fiedler" in asked:
            vector = fiedler(w, tuple(sorted(self.honest, key=w.topology.place)))
            about["fiedler"] = [vector[node] for node in seen]
        return about


class AdversaryView:
    """The honest vectors of the latest rounds, for which omniscient attackers wait. Belongs to one event loop."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, int], dict[NodeId, Any]] = {}
        self._gone: set[NodeId] = set()
        self._passed: dict[NodeId, int] = {}  # the last round that each node has finished
        self._changed = asyncio.Condition()
        self._made: tuple[int, dict[Hashable, Any]] = -1, {}

    def shared(self, round: int, key: Hashable, make: Callable[[], Any]) -> Any:
        """Return the result of `make` for this key. Each round calls it once, for the first attacker."""
        if self._made[0] != round:
            self._made = round, {}
        if key not in self._made[1]:
            self._made[1][key] = make()
        return self._made[1][key]

    async def show(self, type: str, round: int, sender: NodeId, value: Any) -> None:
        """Record the vector that an honest node sends; None if it sends none."""
        async with self._changed:
            self._seen.setdefault((type, round), {})[sender] = value
            for key in [key for key in self._seen if key[1] < round - KEPT]:
                del self._seen[key]
            self._changed.notify_all()

    async def listens(self, type: str, round: int, sender: NodeId) -> None:
        """Record that an honest node waits for messages of a type, and so sends no further one itself."""
        async with self._changed:
            self._seen.setdefault((type, round), {}).setdefault(sender, None)
            self._changed.notify_all()

    async def finished(self, round: int, sender: NodeId) -> None:
        """Record that an honest node has finished a round, and so sends nothing more in it."""
        async with self._changed:
            self._passed[sender] = round
            self._changed.notify_all()

    async def gone(self, node: NodeId) -> None:
        """Stop waiting for the vectors of this node."""
        async with self._changed:
            self._gone.add(node)
            self._changed.notify_all()

    async def back(self, node: NodeId) -> None:
        """Wait for the vectors of this node again."""
        async with self._changed:
            self._gone.discard(node)

    async def honest(
        self, type: str, round: int, senders: Sequence[NodeId], patience: float | None
    ) -> dict[NodeId, Any]:
        """Return the vectors of these nodes, in order, once all have sent theirs in this round.

        After `patience` seconds, return those that are there.
        """
        seen = self._seen.setdefault((type, round), {})

        def complete() -> bool:
            return all(
                sender in seen or sender in self._gone or self._passed.get(sender, -1) >= round for sender in senders
            )

        try:
            async with asyncio.timeout(patience), self._changed:
                await self._changed.wait_for(complete)
        except TimeoutError:
            pass
        return {sender: seen[sender] for sender in senders if seen.get(sender) is not None}


# ------------------------------------------------------------------ attacks on the protocol


def equivocate(lies: Lies, t: int) -> Sent:
    """Send every other neighbour the reversed vector."""
    return [(to, -lie if k % 2 and lie is not None else lie, t) for k, (to, lie) in enumerate(_each(lies))]


def selective_silence(lies: Lies, t: int) -> Sent:
    """Send nothing to every other neighbour."""
    return [(to, lie, t) for to, lie in _each(lies)[::2]]


def replay(lies: Lies, t: int) -> Sent:
    """Send each vector for the round before, too."""
    return [(to, lie, round) for to, lie in lies for round in (max(0, t - 1), t)]


def flood(lies: Lies, t: int) -> Sent:
    """Send each vector a hundred times."""
    return [(to, lie, t) for to, lie in lies for _ in range(MANY)]


def delay(lies: Lies, t: int) -> Sent:
    """Send just before the deadline, which `messages` waits for."""
    return [(to, lie, t) for to, lie in lies]


MISCONDUCT: dict[str, Callable[[Lies, int], Sent]] = {
    each.__name__: each for each in (equivocate, selective_silence, replay, flood, delay)
}

IMPOSSIBLE = {
    "lie_degree": "all nodes take the mixing weights from the shared graph",
    "sampler_flood": "all nodes draw the graph of each round from the shared seed",
}
"""Attacks on other protocols, and why they do not exist here."""


async def messages(misconduct: str, lies: Lies, run: Run, t: int) -> Sent:
    """Return the messages of a Byzantine node in a round, when it is time to send them."""
    if misconduct == "delay":
        await asyncio.sleep(LATE * (run.rounds.real_deadline or 0))
    return MISCONDUCT[misconduct](lies, t) if misconduct else [(to, lie, t) for to, lie in lies]


def check_misconduct(name: str, run: Run) -> None:
    """Raise FederationError for an unknown name, and for an attack that would have no effect in this run."""
    if not name:
        return
    if name in IMPOSSIBLE:
        raise FederationError(f"{name} has nothing to attack: {IMPOSSIBLE[name]}")
    if name not in MISCONDUCT:
        raise FederationError(f"no attack {name!r} on the protocol; {did_you_mean(name, MISCONDUCT)}")
    if run.rounds.lockstep:
        raise FederationError(f"lockstep=True has no messages that {name} could attack: leave one out")
    if name in ("delay", "selective_silence") and run.rounds.real_deadline is None:
        raise FederationError(f"under {name}, nodes wait for ever: set a deadline of the rounds, such as 1 second")
    if name in ("equivocate", "selective_silence") and run.centre is not None:
        raise FederationError(f"{name} needs several receivers, and a star has one: take another topology")


def _each(lies: Lies) -> Lies:
    """Name the receivers one by one."""
    return [((receiver,), lie) for receivers, lie in lies for receiver in receivers]
