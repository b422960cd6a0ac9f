"""The context of one node in lock-step, and the messages that such nodes exchange without mailboxes."""

from collections.abc import Coroutine, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from operator import not_
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.engine.run.stack import Vectors
from byzflow.errors import QuorumLost
from byzflow.federation.rounds.adversary import DERIVED_FROM
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.topology.topology import Topology

if TYPE_CHECKING:
    from byzflow.federation.runtime.lockstep import Lockstep
    from byzflow.federation.runtime.lockstep_batches import WeightTotals


class Step(NamedTuple):
    """What a program waits for. Equal steps of several nodes run together."""

    name: str
    round: int = 0
    type: str = ""  # of the messages, for "attack" and "recv"
    stage: str = ""  # for "aggregate"


BEGIN = Step("begin")
TURN = Step("turn")
NO_MESSAGES = Heard({})
EMPTY: Mapping[Any, Any] = MappingProxyType({})
NO_NODES = frozenset[NodeId]()
UNSENT: Any = object()


class Exchange:
    """All messages of one type in one round; a slot is an index of `vectors`.

    The first slots belong to the nodes, for the vector that each sends to all its neighbours. Behind them are those of
    earlier rounds that still count, the newest first, and then vectors that a node sends to some neighbours only.
    """

    def __init__(self, num_nodes: int, num_senders: int, earlier: Sequence[Any] = ()) -> None:
        self.vectors: list[Any] = [*[UNSENT] * num_nodes, *earlier]
        self.senders = [slot % num_nodes for slot in range(len(self.vectors))]  # by slot: the index of its sender
        self.direct: dict[NodeId, dict[NodeId, int]] = {}  # by receiver and sender: the slot for this receiver only
        self.gaps = num_senders  # 0 once all senders have sent a value
        self.stacked: tuple[Vectors, set[int], NDArray[np.int64]] | None = None  # vectors, invalid slots, senders
        self.totals: WeightTotals | None = None


class _LazyVectors(Mapping[NodeId, Any]):
    """The vectors of these senders, in the slots after the first. They are looked up at the first access."""

    __slots__ = ("_by_sender", "_senders", "_slots", "_vectors")

    def __init__(self, vectors: Sequence[Any], senders: Sequence[NodeId], slots: Sequence[int]) -> None:
        self._vectors, self._senders, self._slots = vectors, senders, slots
        self._by_sender: dict[NodeId, Any] | None = None

    def __getitem__(self, sender: NodeId) -> Any:
        if self._by_sender is None:
            vectors = map(self._vectors.__getitem__, self._slots[1:])
            self._by_sender = dict(zip(self._senders, vectors, strict=True))
        return self._by_sender[sender]

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._senders)

    def __len__(self) -> int:
        return len(self._senders)


def _has_value(value: Any) -> bool:
    return value is not None and value is not UNSENT


class _Neighbourhood(NamedTuple):
    """The neighbours of a node, for all rounds with the same graph and the same sample."""

    graph: Topology
    sampled: frozenset[NodeId]
    receivers: tuple[NodeId, ...]
    senders: tuple[NodeId, ...]
    slots: Sequence[int]  # of the node itself, and then of the senders
    weights: Sequence[float]  # the mixing weight of each slot


@dataclass(slots=True, eq=False)
class SteppedContext(NodeContext):
    """The context of one node among many. Its program awaits the context itself, and `step` names the reason."""

    id: NodeId = field(default="", init=False)
    host: Lockstep = field(init=False)
    program: Coroutine[Any, Any, None] = field(init=False)
    step: Step = field(default=BEGIN, init=False)
    partners: Sequence[NodeId] = field(default=(), init=False)  # the receivers of "attack", or the senders of "recv"
    quorum: int | None = field(default=None, init=False)  # of "recv"
    to_aggregate: Heard = field(default=NO_MESSAGES, init=False)  # `heard`, unless the program has changed that
    own_vector: Any = field(default=None, init=False)  # of "aggregate"
    _results: Any = field(default_factory=lambda: EMPTY, init=False)  # no node here dies and repeats a round
    _received: Any = field(default_factory=lambda: EMPTY, init=False)
    exchange: Exchange | None = field(default=None, init=False)
    """The exchange from which the node last received from all its neighbours: `heard`, in `slots` after its own."""
    heard: Heard = field(default=NO_MESSAGES, init=False)
    slots: Sequence[int] = field(default=(), init=False)
    weights: Sequence[float] = field(default=(), init=False)  # the mixing weight of each slot
    _neighbourhood: _Neighbourhood | None = field(default=None, init=False)
    _neighbourhood_round: int = field(default=-1, init=False)

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self)

    def get_round_start(self, t: int) -> Any:
        """Return the model with which the node began round t; None if it did not train in that round."""
        return self._round_start[1] if self._round_start[0] == t else None

    def get_neighbourhood(self, t: int) -> _Neighbourhood:
        if t == self._neighbourhood_round and self._neighbourhood is not None:
            return self._neighbourhood
        graph, sampled = self.host.get_graph_and_sample(t)
        cached = self._neighbourhood
        if cached is None or cached.graph is not graph or cached.sampled is not sampled:
            senders, weights = self.run.senders(self.id, t), self.run.mixing(t).around(self.id)
            slots = tuple(map(graph.place, (self.id, *senders)))
            shares = weights[self.id], *map(weights.__getitem__, senders)
            shares = self.host.weight_cache.setdefault(shares, shares)
            cached = _Neighbourhood(graph, sampled, graph.neighbours(self.id), senders, slots, shares)
        self._neighbourhood, self._neighbourhood_round = cached, t
        return cached

    def receivers(self, t: int) -> tuple[NodeId, ...]:
        return self.get_neighbourhood(t).receivers

    def senders(self, t: int) -> tuple[NodeId, ...]:
        return self.get_neighbourhood(t).senders

    def turn(self) -> Any:
        """Return the number of the next round, or None after the last round."""
        self.step = TURN
        self.exchange = self.own_vector = None  # frees the round's vectors
        self.heard = self.to_aggregate = NO_MESSAGES
        self._neighbourhood_round = -1
        return self

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        """Send a message to neighbours; a Byzantine node sends its attack instead, once all honest ones have sent."""
        exchange = self.host.get_exchange(type, t)
        if self.participant.byzantine:
            self.step = Step("attack", t, type)
            self.partners = to
            attacks = await self
            for receivers, vector in await self._attacker.compute_vectors(to, type, t) if attacks is None else attacks:
                self._store_message(exchange, receivers, vector, t)
        else:
            self._store_message(exchange, to, value, t)
            self.run.store_sent_vector(self.id, to, type, t, value)
            if self.participant.accomplices and self.adversary_view is not None and type not in DERIVED_FROM:
                await self.adversary_view.record_vector(type, t, self.id, value)
        exchange.gaps -= 1

    def _store_message(self, exchange: Exchange, to: Sequence[NodeId], value: Any, t: int) -> None:
        """Store a value for neighbours; None means that the node sends no value. Raises NotANeighbour."""
        neighbourhood, network = self.get_neighbourhood(t), self.host.network
        exchange.stacked = None
        if value is None:
            exchange.gaps += 1
        network.traffic.sent += len(to)
        network.traffic.delivered += len(to)
        if to is neighbourhood.receivers:
            exchange.vectors[neighbourhood.slots[0]] = value
            return
        network.check_neighbours(neighbourhood.graph, self.id, to)
        for receiver in to:
            exchange.direct.setdefault(receiver, {})[self.id] = len(exchange.vectors)
        exchange.vectors.append(value)
        exchange.senders.append(neighbourhood.slots[0])

    def recv(self, type: str, t: int, senders: Sequence[NodeId], quorum: int | None = None) -> Any:
        """Return one message of this type and round from each of these nodes that sends one."""
        self.step = Step("recv", t, type)
        self.partners = senders
        self.quorum = quorum
        return self

    def collect_messages(self, exchange: Exchange, is_last_chance: bool) -> Heard | None:
        """Return the messages that the node waits for; None if more may come, unless this is the last chance."""
        senders = self.partners
        neighbourhood = self.get_neighbourhood(self.step.round)
        slots = neighbourhood.slots
        lost = self.run.find_lost_senders(self.id, self.step.round) if self.host.is_lossy else NO_NODES
        if senders is not neighbourhood.senders:
            slots = [slots[0], *map(neighbourhood.graph.place, senders)]
        if (direct := exchange.direct.get(self.id)) is not None:
            slots = [slots[0], *(direct.get(sender, slot) for sender, slot in zip(senders, slots[1:], strict=True))]
        vectors, weights, present = exchange.vectors, neighbourhood.weights, senders
        missing: tuple[NodeId, ...] = ()
        ages = self.run.find_stale_ages(self.id, self.step.round) if lost else EMPTY
        if ages:
            n, slot_ages = len(neighbourhood.graph), [0, *(ages.get(sender, 0) for sender in senders)]
            slots = [slot + n * age for slot, age in zip(slots, slot_ages, strict=True)]
            weights = [weight / (1 + age) for weight, age in zip(weights, slot_ages, strict=True)]
        if exchange.gaps or lost:
            awaited = [vectors[slot] for sender, slot in zip(senders, slots[1:], strict=True) if sender not in lost]
            silent = sum(value is UNSENT for value in awaited)
            if silent and not is_last_chance:
                return None
            needed = self.run.compute_quorum(awaited) if self.quorum is None else self.quorum
            if silent and len(awaited) - silent < needed:
                count = f"{len(awaited) - silent} of {len(awaited)}"
                raise QuorumLost(f"{count} sent {self.step.type!r}; {needed} are needed, and no other node will send")
            pairs = zip(senders, slots[1:], strict=True)
            arrived = [(sender in ages or sender not in lost) and _has_value(vectors[slot]) for sender, slot in pairs]
            missing = tuple(compress(senders, map(not_, arrived)))
            present = tuple(compress(senders, arrived))
            slots, weights = list(compress(slots, [True, *arrived])), list(compress(weights, [True, *arrived]))
        values = _LazyVectors(vectors, present, slots)
        heard = Heard(values, missing, ages=ages, lost=lost)
        if senders is neighbourhood.senders:
            self.exchange, self.slots, self.weights, self.heard = exchange, slots, weights, heard
        return heard

    def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        """Return the aggregate of the received vectors and the node's own one; None if that fails."""
        self.step = Step("aggregate", t, stage=stage)
        self.to_aggregate = heard
        self.own_vector = own
        return self
