"""The Byzantine nodes of a run: the honest vectors that they see, and their attacks on the protocol."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any, Literal, Self

from byzflow.errors import ExtraError, FederationError, SpecError, Stopped, WorkerDied, suggest_names
from byzflow.federation.attack_inputs import Target
from byzflow.federation.nodes import AttackNode
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.schedule import Run
from byzflow.operators import ROUND_START, takes_round_start
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.topology.analysis import fiedler

if TYPE_CHECKING:
    from byzflow.federation.rounds.node_context import NodeContext

DERIVED_FROM = {"head": "half", "mixed": "half"}
"""Types of message that are computed from another type. Attackers see the messages of that type instead."""
ATTACKER_WAIT_FRACTION = 0.9
MAX_ROUNDS_IN_VIEW = 3
JOINT_ATTACK = "joint attack"  # the type under which the view has the vector that all attackers send
FLOOD_COPIES = 100
DELAY_FRACTION = 0.9

AttackVectors = Sequence[tuple[tuple[NodeId, ...], Any]]
"""Receivers, and the vector for them."""
Messages = list[tuple[tuple[NodeId, ...], Any, int]]
"""Receivers, the vector for them, and the round in the message."""
Audiences = Sequence[tuple[tuple[NodeId, ...], "Audience"]]
Extras = dict[str, list[float]]
Observation = tuple[list[Any], list[Extras]]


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
            raise FederationError(f"knowledge must be 'omniscient' or 'own', got {self.knowledge!r}")


@dataclass(frozen=True)
class Audience:
    """One receiver of an attack: the nodes whose vectors it aggregates."""

    receiver: NodeId
    honest: tuple[NodeId, ...]
    """With the receiver itself, if it is honest and has a vector."""
    attackers: tuple[NodeId, ...]

    @classmethod
    def for_receiver(cls, run: Run, t: int, receiver: NodeId, attackers: Set[NodeId], needs: Collection[str]) -> Self:
        """Return the audience of round t. The receiver comes first where the attack asks for something about it."""
        graph, sampled, away = run.at(t), run.sampled(t), run.find_away_nodes(t)
        neighbours = (node for node in graph.in_neighbours(receiver) if node not in away)
        senders = sorted((receiver, *neighbours), key=graph.place)
        honest = [node for node in senders if node in sampled and node not in attackers]
        if needs:
            honest.sort(key=lambda node: node != receiver)
        if "fiedler" in needs:  # the attack looks at the whole graph
            honest += [node for node in graph.nodes if node in sampled and node not in (*attackers, *honest)]
        return cls(receiver, tuple(honest), tuple(node for node in senders if node in attackers))

    def compute_extras(self, run: Run, t: int, senders: Collection[NodeId], needs: Collection[str]) -> Extras:
        """Return the numbers that an attack needs, one for each honest vector that was seen.

        "weights" are the receiver's mixing weights. The attackers have the rest, up to 1. "fiedler" is the Fiedler
        vector of the honest graph.
        """
        mixing = run.mixing(t)
        by_sender = mixing.around(self.receiver)
        weights = [by_sender.get(node, 0.0) for node in senders]
        if weights:  # honest nodes that are silent leave their weight to the receiver's own vector
            weights[0] += max(0.0, 1 - sum(weights) - sum(by_sender.get(node, 0.0) for node in self.attackers))
        extras = {"weights": weights}
        if "fiedler" in needs:
            vector = fiedler(mixing, tuple(sorted(self.honest, key=mixing.topology.place)))
            extras["fiedler"] = [vector[node] for node in senders]
        return extras


class AdversaryView:
    """The honest vectors of the latest rounds, for which omniscient attackers wait. Belongs to one event loop."""

    def __init__(self) -> None:
        self._vectors: dict[tuple[str, int], dict[NodeId, Any]] = {}
        self._gone: set[NodeId] = set()
        self._last_finished: dict[NodeId, int] = {}  # the last round that each node has finished
        self._changed = asyncio.Condition()
        self._cache: tuple[int, dict[Hashable, Any]] = -1, {}
        self.server: NodeContext | None = None
        """The centre of a star, whose aggregator the attackers know."""
        self.receivers: dict[NodeId, NodeContext] = {}
        """The nodes of the run. In gossip, the attackers know the aggregator and the model of each."""

    def compute_once(self, round: int, key: Hashable, compute: Callable[[], Any]) -> Any:
        """Return the result of `compute` for this key. Each round calls it once, for the first attacker."""
        if self._cache[0] != round:
            self._cache = round, {}
        if key not in self._cache[1]:
            self._cache[1][key] = compute()
        return self._cache[1][key]

    async def record_vector(self, type: str, round: int, sender: NodeId, value: Any) -> None:
        """Record the vector that an honest node sends; None if it sends none."""
        async with self._changed:
            self._vectors.setdefault((type, round), {})[sender] = value
            for key in [key for key in self._vectors if key[1] < round - MAX_ROUNDS_IN_VIEW]:
                del self._vectors[key]
            self._changed.notify_all()

    async def record_receiving(self, type: str, round: int, sender: NodeId) -> None:
        """Record that an honest node waits for messages of a type, and so sends no further one itself."""
        async with self._changed:
            self._vectors.setdefault((type, round), {}).setdefault(sender, None)
            self._changed.notify_all()

    async def record_round_end(self, round: int, sender: NodeId) -> None:
        """Record that an honest node has finished a round, and so sends nothing more in it."""
        async with self._changed:
            self._last_finished[sender] = round
            self._changed.notify_all()

    async def mark_gone(self, node: NodeId) -> None:
        async with self._changed:
            self._gone.add(node)
            self.receivers.pop(node, None)
            self._changed.notify_all()

    async def mark_back(self, node: NodeId) -> None:
        async with self._changed:
            self._gone.discard(node)

    async def wait_for_vectors(
        self, type: str, round: int, senders: Sequence[NodeId], patience: float | None
    ) -> dict[NodeId, Any]:
        """Return the vectors of these nodes, in order, once all have sent theirs in this round.

        After `patience` seconds, return those that are there.
        """
        vectors = self._vectors.setdefault((type, round), {})

        def is_complete() -> bool:
            pending = (node for node in senders if node not in vectors and node not in self._gone)
            return all(self._last_finished.get(node, -1) >= round for node in pending)

        try:
            async with asyncio.timeout(patience), self._changed:
                await self._changed.wait_for(is_complete)
        except TimeoutError:
            pass
        return {sender: vectors[sender] for sender in senders if vectors.get(sender) is not None}


@dataclass(frozen=True, eq=False)
class ServerPreview:
    """The server's aggregation of this round, for a vector that all attackers send. It changes nothing there."""

    aggregator: NodeAggregator
    senders: Sequence[NodeId]
    honest: Mapping[NodeId, Any]
    attackers: Sequence[NodeId]

    def __call__(self, vector: Any) -> tuple[Any, float]:
        """Return the aggregate, and the attackers' weight: 1 as in a mean, and if the aggregator tells none."""
        sent = {**self.honest, **dict.fromkeys(self.attackers, vector)}
        missing = tuple(node for node in self.senders if node not in sent)
        heard = Heard({node: sent[node] for node in self.senders if node in sent}, missing)
        needs_server = self.aggregator.operator.needs_server_update  # the honest mean stands for its update
        outcome = self.aggregator.preview(heard, sum(self.honest.values()) / len(self.honest) if needs_server else None)
        weights = [outcome.weights.get(node, 0.0) for node in self.attackers]
        return outcome.value, len(sent) * fmean(weights) if outcome.weights else 1.0


@dataclass(slots=True, eq=False)
class Attacker:
    """The attack of one Byzantine node. `call_node` calls a method of that node; `report_error` takes its errors."""

    context: NodeContext
    call_node: Callable[..., Awaitable[Any]]
    report_error: Callable[[Exception, int], None]
    _informed_node: Any = None  # a restarted node has to be told the aggregator again
    _needs: Sequence[str] = ("vectors",)
    _extra_needs: Sequence[str] = ()
    _view: AdversaryView | None = None  # None if the attack sees no honest vectors

    async def prepare_messages(self, to: Sequence[NodeId], type: str, t: int) -> Messages:
        attacks, misconduct = await self.compute_vectors(to, type, t), self.context.participant.misconduct
        if misconduct == "delay":
            await asyncio.sleep(DELAY_FRACTION * (self.context.run.rounds.real_deadline or 0))
        return MISCONDUCT[misconduct](attacks, t) if misconduct else [(ids, vector, t) for ids, vector in attacks]

    async def compute_vectors(self, to: Sequence[NodeId], type: str, t: int) -> AttackVectors:
        attacks, participant = [], self.context.participant
        for receivers, audience in await self.group_receivers(to, t):
            vectors = await self._wait_for_honest_vectors(audience, type, t)
            honest, extras = self._describe_vectors(audience, vectors, t)
            node, index, f = participant.node, audience.attackers.index(participant.id), len(audience.attackers)
            method = "half_lie" if participant.train == "half_step" else "lie"
            try:
                if "clock" in self._needs and callable(getattr(node, "set_attack_round", None)):
                    await self.call_node("set_attack_round", t)
                target = Target()
                if self._takes_target:
                    target = await self._describe_target(audience, list(vectors), type)
                    await self.call_node("set_attack_target", target)
                if "round" in self._needs:
                    vector = await self._attack_in_round(audience, vectors, t)
                elif self._view is not None and honest and not extras and node.__class__ is AttackNode and node.steady:
                    key = type, str(node.attack), audience.honest, f, target.name
                    rows = self._view.compute_once(t, key, partial(node.lies, honest, f))
                    vector = rows[index if len(rows) > index else 0]
                else:
                    vector = await self.call_node(method, honest, index, f, *extras)
            except WorkerDied, Stopped, ExtraError, SpecError:  # wrong settings of the attack end the run
                raise
            except Exception as error:
                self.report_error(error, t)
                vector = None
            attacks.append((receivers, vector))
        return attacks

    async def _describe_target(self, audience: Audience, honest: Sequence[NodeId], type: str) -> Target:
        """Return a receiver as the attackers know it. It has ended the last round, since they saw the new vectors."""
        context, view = self.context, self.context.adversary_view
        attackers = audience.attackers
        if self._view is None:  # it knows only its own data, in a simulation as on a machine of its own
            return Target(senders=(context.participant.id,), state=None)
        if view is not None and view.server is not None and view.server.aggregator is not None:
            return view.server.aggregator.describe_target(honest, attackers)
        name = f"{type} to {audience.receiver}"
        receiver = self._view.receivers.get(audience.receiver)
        if receiver is None or receiver.aggregator is None or receiver.participant.byzantine:
            return Target(name, honest)
        target = receiver.aggregator.describe_target(honest, attackers)
        model = await receiver.model()
        if target.state is not None and takes_round_start(receiver.aggregator.operator):
            target = replace(target, state={**target.state, ROUND_START: model})
        return replace(target, name=name, center=model)

    async def _attack_in_round(self, audience: Audience, honest: Mapping[NodeId, Any], t: int) -> Any:
        """Return the vector of a `PoisoningNode`. If it needs the server, the first attacker computes it for all."""
        id, run, view = self.context.participant.id, self.context.run, self._view
        place = audience.attackers.index(id)
        server = view.server if view is not None and "server" in self._needs else None
        if view is None or server is None or server.aggregator is None or not honest:
            return await self.call_node("attack_in_round", t, place, list(honest.values()), None)
        attackers = [node for node in audience.attackers if node in run.sampled(t)]
        if id != attackers[0]:
            joint = await view.wait_for_vectors(JOINT_ATTACK, t, attackers[:1], self._patience)
            return joint.get(attackers[0])
        aggregator = server.aggregator.fork()  # it may travel to a worker, which the live members cannot
        aggregator.members = None
        aggregator.layers = aggregator.layers or run.layers
        preview = ServerPreview(aggregator, run.senders(audience.receiver, t), honest, attackers)
        vector = None
        try:
            vector = await self.call_node("attack_in_round", t, place, list(honest.values()), preview)
        finally:
            await view.record_vector(JOINT_ATTACK, t, id, vector)
        return vector

    async def group_receivers(self, to: Sequence[NodeId], t: int) -> Audiences:
        """Group receivers that get the same honest vectors: they get the same attack, unless it needs extras."""
        participant, run = self.context.participant, self.context.run
        if self._informed_node is not (node := participant.node) and callable(getattr(node, "attack_against", None)):
            self._needs = await self.call_node("attack_against", run.aggregator, participant.train)
            if run.layers is not None and callable(getattr(node, "set_layers", None)):
                await self.call_node("set_layers", run.layers)
            if run.server_loss is not None and isinstance(node, AttackNode):
                node.set_server_loss(run.server_loss)
            self._informed_node = node
        is_omniscient = participant.knowledge == "omniscient" and "vectors" in self._needs
        self._view = self.context.adversary_view if is_omniscient else None
        self._extra_needs = ()
        if self._view is not None and "round" not in self._needs:
            self._extra_needs = [need for need in self._needs[1:] if need not in ("target", "clock")]
        has_target = self._view is not None and self._takes_target
        attackers, away = set(participant.accomplices), run.find_away_nodes(t)
        groups: dict[Any, tuple[list[NodeId], Audience]] = {}
        for receiver in (id for id in to if id not in away):
            audience = Audience.for_receiver(run, t, receiver, attackers, self._extra_needs)
            key = () if self._view is None else (audience.honest, audience.attackers)
            groups.setdefault(receiver if self._extra_needs or has_target else key, ([], audience))[0].append(receiver)
        return [(tuple(receivers), audience) for receivers, audience in groups.values()]

    async def observe_honest_vectors(self, audience: Audience, type: str, t: int) -> Observation:
        """Return the honest vectors that the attack is made from, and the extras that it needs."""
        return self._describe_vectors(audience, await self._wait_for_honest_vectors(audience, type, t), t)

    def _describe_vectors(self, audience: Audience, vectors: Mapping[NodeId, Any], t: int) -> Observation:
        run, needs = self.context.run, self._extra_needs
        return list(vectors.values()), [audience.compute_extras(run, t, vectors, needs)] if needs else []

    async def _wait_for_honest_vectors(self, audience: Audience, type: str, t: int) -> dict[NodeId, Any]:
        if self._view is None or not audience.honest:
            return {}
        return await self._view.wait_for_vectors(DERIVED_FROM.get(type, type), t, audience.honest, self._patience)

    @property
    def _takes_target(self) -> bool:
        """A node of the user's may pass `attack_against` on to an `AttackNode`, and lack its other methods."""
        node = self.context.participant.node
        return "target" in self._needs and callable(getattr(node, "set_attack_target", None))

    @property
    def _patience(self) -> float | None:
        deadline = self.context.run.rounds.real_deadline
        return self.context.patience if deadline is None else ATTACKER_WAIT_FRACTION * deadline


def equivocate(attacks: AttackVectors, t: int) -> Messages:
    """Send every other neighbour the reversed vector."""
    pairs = enumerate(_split_by_receiver(attacks))
    return [(to, -vector if k % 2 and vector is not None else vector, t) for k, (to, vector) in pairs]


def selective_silence(attacks: AttackVectors, t: int) -> Messages:
    """Send nothing to every other neighbour."""
    return [(to, vector, t) for to, vector in _split_by_receiver(attacks)[::2]]


def replay(attacks: AttackVectors, t: int) -> Messages:
    """Send each vector for the round before, too."""
    return [(to, vector, round) for to, vector in attacks for round in (max(0, t - 1), t)]


def flood(attacks: AttackVectors, t: int) -> Messages:
    return [(to, vector, t) for to, vector in attacks for _ in range(FLOOD_COPIES)]


def delay(attacks: AttackVectors, t: int) -> Messages:
    """Send just before the deadline, which `prepare_messages` waits for."""
    return [(to, vector, t) for to, vector in attacks]


MISCONDUCT: dict[str, Callable[[AttackVectors, int], Messages]] = {
    attack.__name__: attack for attack in (equivocate, selective_silence, replay, flood, delay)
}


def check_misconduct(name: str, run: Run) -> None:
    """Raise FederationError for an unknown name, and for an attack that would have no effect in this run."""
    if not name:
        return
    if name not in MISCONDUCT:
        raise FederationError(f"no attack {name!r} on the protocol; {suggest_names(name, MISCONDUCT)}")
    if run.rounds.lockstep:
        raise FederationError(f"lockstep=True has no messages that {name} could attack: remove one of the two")
    if name in ("delay", "selective_silence") and run.rounds.real_deadline is None:
        raise FederationError(f"under {name}, nodes wait for ever: set a deadline of the rounds, such as 1 second")
    if name in ("equivocate", "selective_silence") and run.centre is not None:
        raise FederationError(f"{name} needs several receivers, and a star has one: use another topology")


def _split_by_receiver(attacks: AttackVectors) -> AttackVectors:
    return [((receiver,), vector) for receivers, vector in attacks for receiver in receivers]
