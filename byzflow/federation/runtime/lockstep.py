"""Many nodes in one process: their programs advance side by side, and equal steps run as one operation.

The programs are those of every federation. No message passes a mailbox and nobody waits for a clock: a step begins when
all nodes that can come to it are there.
"""

from __future__ import annotations

import asyncio
import gc
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress
from operator import attrgetter, not_
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.participation import votes_for_no_change
from byzflow.engine.execute import remembers
from byzflow.engine.stack import Vectors, run_stack
from byzflow.errors import FederationError, QuorumLost, one_line
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.nodes import AttackNode
from byzflow.federation.round_report import Ledgers
from byzflow.federation.rounds.adversary import Audience, Lies
from byzflow.federation.rounds.aggregation import Outcome, is_vector
from byzflow.federation.rounds.node_context import MADE_OF, Audiences, NodeContext, NodeEvent
from byzflow.federation.runtime.lifecycle import Lifecycle
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.supervision import Supervision
from byzflow.operators import Operator
from byzflow.registry.spec import parse_attack
from byzflow.topology.topology import Topology

ORDER = ("begin", "turn", "aggregate", "attack", "recv")  # attacks wait for all that honest nodes send
TURN = ("turn",)
RESULTS = 1 << 18  # numbers that nodes aggregate before they go on, so that not all results need memory at once
FEWEST = 64  # nodes that aggregate at once
MANY = 1000  # nodes from which on reports keep weights as an array, to save memory
NOTHING = Heard({})
NEVER: Mapping[Any, Any] = MappingProxyType({})
NO_NODES = frozenset[NodeId]()
SILENT: Any = object()  # in place of what has not been sent


class _Exchange:
    """All that was sent of one type in one round; a place is an index of `vectors`.

    The first places belong to the nodes, for the vector that each sends to all its neighbours. Behind them are those of
    earlier rounds that still count, the newest first, and then vectors that a node sends to some neighbours alone.
    """

    def __init__(self, nodes: int, speakers: int, earlier: Sequence[Any] = ()) -> None:
        self.vectors: list[Any] = [*[SILENT] * nodes, *earlier]
        self.senders = [place % nodes for place in range(len(self.vectors))]
        """By place: that of the node which sent it."""
        self.alone: dict[NodeId, dict[NodeId, int]] = {}
        """By receiver and sender: the place of what this receiver alone is told."""
        self.gaps = speakers
        """0 if all nodes that send have sent a value."""
        self.alike: tuple[Vectors, set[int], NDArray[np.int64]] | None = None
        """The result of `_alike` for these vectors, and their senders. None until it is computed."""
        self.told: _Told | None = None
        """About the aggregations of these vectors."""


@dataclass(slots=True, eq=False)
class _Told:
    """The weights and the missing nodes of all aggregations that ran together in a round, for its report."""

    tell: Callable[[NodeEvent], None]
    operator: str
    weights: NDArray[np.float64]
    """By sender: the sum of the weights that its receivers gave it."""
    receivers: NDArray[np.float64]
    missing: dict[NodeId, None] = field(default_factory=dict)
    votes: int = 0

    def outcome(self, graph: Topology) -> Outcome:
        """Return one outcome for all receivers."""
        counts = np.where(self.receivers > 0, self.receivers, np.nan)
        means, receivers = _Numbers(graph, self.weights / counts), _Numbers(graph, counts)
        missing = tuple(self.missing)
        if len(graph) <= MANY:
            return Outcome(
                None, self.operator, dict(means), missing=missing, votes=self.votes, receivers=dict(receivers)
            )
        return Outcome(None, self.operator, means, missing=missing, votes=self.votes, receivers=receivers)


@dataclass(frozen=True, eq=False)
class _Numbers(Mapping[NodeId, float]):
    """A number for each node but those with NaN. The history keeps one of these a round, in little memory."""

    graph: Topology
    by_place: NDArray[np.float64]

    def __getitem__(self, node: NodeId) -> float:
        if node in self.graph and not np.isnan(found := self.by_place[self.graph.place(node)]):
            return float(found)
        raise KeyError(node)

    def __iter__(self) -> Iterator[NodeId]:
        return compress(self.graph.nodes, ~np.isnan(self.by_place))

    def __len__(self) -> int:
        return int(np.count_nonzero(~np.isnan(self.by_place)))

    def __repr__(self) -> str:
        return repr(dict(self))

    def __deepcopy__(self, memo: Any) -> dict[NodeId, float]:
        return dict(self)


class _Values(Mapping[NodeId, Any]):
    """The vectors of these senders, at the places behind the first. They are looked up when somebody asks."""

    __slots__ = ("_found", "_places", "_senders", "_vectors")

    def __init__(self, vectors: Sequence[Any], senders: Sequence[NodeId], places: Sequence[int]) -> None:
        self._vectors, self._senders, self._places = vectors, senders, places
        self._found: dict[NodeId, Any] | None = None

    def __getitem__(self, sender: NodeId) -> Any:
        if self._found is None:
            vectors = map(self._vectors.__getitem__, self._places[1:])
            self._found = dict(zip(self._senders, vectors, strict=True))
        return self._found[sender]

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._senders)

    def __len__(self) -> int:
        return len(self._senders)


def _sent(value: Any) -> bool:
    return value is not None and value is not SILENT


class _Around(NamedTuple):
    """The neighbours of a node, for all rounds with the same graph and the same sample."""

    graph: Topology
    sampled: frozenset[NodeId]
    receivers: tuple[NodeId, ...]
    senders: tuple[NodeId, ...]
    places: Sequence[int]
    """Of the node itself and of the senders."""
    weights: Sequence[float]
    """Of these in the mixing."""


@dataclass(slots=True, eq=False)
class SteppedContext(NodeContext):
    """The context of one node among many. Its program awaits the context itself, and `step` names the reason."""

    id: NodeId = field(default="", init=False)
    host: Lockstep = field(init=False)
    program: Coroutine[Any, Any, None] = field(init=False)
    step: tuple[Any, ...] = field(default=("begin",), init=False)
    """The name of the step, and what it has in common with the equal steps of other nodes."""
    given: tuple[Any, ...] = field(default=(), init=False)
    _made: Any = field(default_factory=lambda: NEVER, init=False)  # no node here dies and repeats a round
    _heard: Any = field(default_factory=lambda: NEVER, init=False)
    exchange: _Exchange | None = field(default=None, init=False)
    """From which the node heard all its neighbours last, and what: `heard`, at the places `near` behind its own."""
    heard: Heard = field(default=NOTHING, init=False)
    near: Sequence[int] = field(default=(), init=False)
    weights: Sequence[float] = field(default=(), init=False)
    """The mixing weights of the vectors at the places `near`."""
    _around: _Around | None = field(default=None, init=False)
    _seen: int = field(default=-1, init=False)  # the round for which that was looked at

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self)

    def around(self, t: int) -> _Around:
        """Return the node's neighbours in a round."""
        if t == self._seen and self._around is not None:
            return self._around
        graph, sampled = self.host.shared(t)
        if self._around is None or self._around.graph is not graph or self._around.sampled is not sampled:
            senders, weights = self.run.senders(self.id, t), self.run.mixing(t).around(self.id)
            places = tuple(map(graph.place, (self.id, *senders)))
            shares = weights[self.id], *map(weights.__getitem__, senders)
            shares = self.host.shares.setdefault(shares, shares)
            self._around = _Around(graph, sampled, graph.neighbours(self.id), senders, places, shares)
        self._seen = t
        return self._around

    def receivers(self, t: int) -> tuple[NodeId, ...]:
        """Return the nodes to which this one may send in round t."""
        return self.around(t).receivers

    def senders(self, t: int) -> tuple[NodeId, ...]:
        """Return the nodes whose vectors this one waits for in round t, in the order of the nodes."""
        return self.around(t).senders

    def turn(self) -> Any:
        """Return the number of the next round; None when there is none any more."""
        self.step, self.given, self.exchange, self.heard, self._seen = TURN, (), None, NOTHING, -1
        return self

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        """Send a message to neighbours; a Byzantine node sends its attack instead, once all honest ones have sent."""
        exchange = self.host.exchange(type, t)
        if self.participant.byzantine:
            self.step, self.given = ("attack", type, t), (to,)
            lies = await self
            for receivers, lie in await self._lies(to, type, t) if lies is None else lies:
                self._tell(exchange, receivers, lie, t)
        else:
            self._tell(exchange, to, value, t)
            self.run.keep(self.id, to, type, t, value)
            if self.participant.accomplices and self.adversary_view is not None and type not in MADE_OF:
                await self.adversary_view.show(type, t, self.id, value)
        exchange.gaps -= 1

    def _tell(self, exchange: _Exchange, to: Sequence[NodeId], value: Any, t: int) -> None:
        """Put down a value for neighbours; None says that there is nothing to say. Raises NotANeighbour."""
        around, network = self.around(t), self.host.network
        exchange.alike = None
        if value is None:
            exchange.gaps += 1
        network.traffic.sent += len(to)
        network.traffic.delivered += len(to)
        if to is around.receivers:
            exchange.vectors[around.places[0]] = value
            return
        network.check(around.graph, self.id, to)
        for receiver in to:
            exchange.alone.setdefault(receiver, {})[self.id] = len(exchange.vectors)
        exchange.vectors.append(value)
        exchange.senders.append(around.places[0])

    def recv(self, type: str, t: int, senders: Sequence[NodeId], quorum: int | None = None) -> Any:
        """Return one message of this type and round from each of these nodes that sends one."""
        self.step, self.given = ("recv", type, t), (senders, quorum)
        return self

    def hear(self, exchange: _Exchange, last: bool) -> Heard | None:
        """Return the messages that the node waits for; None if more may come, unless this is the last chance."""
        (senders, quorum), around = self.given, self.around(self.step[2])
        near, lost = around.places, self.run.lost(self.id, self.step[2]) if self.host.lossy else NO_NODES
        if senders is not around.senders:
            near = [near[0], *map(around.graph.place, senders)]
        if (told := exchange.alone.get(self.id)) is not None:
            near = [near[0], *(told.get(sender, place) for sender, place in zip(senders, near[1:], strict=True))]
        vectors, weights, present, missing = exchange.vectors, around.weights, senders, ()
        ages = self.run.ages(self.id, self.step[2]) if lost else NEVER
        if ages:
            n, old = len(around.graph), [0, *(ages.get(sender, 0) for sender in senders)]
            near = [place + n * age for place, age in zip(near, old, strict=True)]
            weights = [weight / (1 + age) for weight, age in zip(weights, old, strict=True)]
        if exchange.gaps or lost:
            awaited = [vectors[place] for sender, place in zip(senders, near[1:], strict=True) if sender not in lost]
            silent = sum(value is SILENT for value in awaited)
            if silent and not last:
                return None
            if silent and len(awaited) - silent < (needed := self.run.needed(awaited) if quorum is None else quorum):
                why = f"{needed} are needed, and no other node will speak"
                raise QuorumLost(f"{len(awaited) - silent} of {len(awaited)} sent {self.step[1]!r}; {why}")
            pairs = zip(senders, near[1:], strict=True)
            came = [(sender in ages or sender not in lost) and _sent(vectors[place]) for sender, place in pairs]
            missing = tuple(compress(senders, map(not_, came)))
            present = tuple(compress(senders, came))
            near, weights = list(compress(near, [True, *came])), list(compress(weights, [True, *came]))
        values = _Values(vectors, present, near)
        heard = Heard(values, missing, ages=ages, lost=lost)
        if senders is around.senders:
            self.exchange, self.near, self.weights, self.heard = exchange, near, weights, heard
        return heard

    def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        """Return the aggregate of the vectors that were heard and of the node's own one; None if that fails."""
        self.step, self.given = ("aggregate", t, stage), (heard, own)
        return self


Waiting = dict[tuple[Any, ...], list[SteppedContext]]


class Lockstep(Lifecycle):
    """The programs of all nodes, which go through each round together."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        gc.collect()  # a graph of thousands of nodes leaves much behind, and the programs can use that memory
        self.network = self._state.network
        self._idle: list[SteppedContext] = []
        self._exchanges: dict[tuple[str, int], _Exchange] = {}
        self._shared: tuple[int, tuple[Topology, frozenset[NodeId]]] | None = None
        self.shares: dict[tuple[float, ...], tuple[float, ...]] = {}
        """The mixing weights of the nodes, once where several have the same."""
        self.lossy = False
        """Whether messages can be lost."""

    def _start(self, member: Member, context: NodeContext) -> None:
        assert isinstance(context, SteppedContext)
        context.id, context.host = member.id, self
        context.patience = 0.0  # what is not there when all wait will never come
        first = next(iter(self._contexts.values()))  # nodes share their equal parts, which saves memory
        context.tell, context.audits, context.stages = first.tell, first.audits, first.stages
        if not any(map(remembers, self._state.operator.parts)):
            context.aggregator = first.aggregator
        context.program = self._program(member.id)(context)
        ended: asyncio.Future[None] | None = next(iter(self.tasks.values()), None)
        self.tasks[member.id] = ended or asyncio.get_running_loop().create_future()
        self._idle.append(context)

    async def end(self) -> set[asyncio.Future[None]]:
        """End all programs."""
        self.ended = True
        for context in self._idle:
            if context.step is TURN and self.fault is None:
                await self._resume([context], [None], defaultdict(list))
        self._close()
        for each in self.tasks.values():
            each.cancel()
        return set()

    def _close(self) -> None:
        for context in self._idle:
            context.program.close()

    def shared(self, t: int) -> tuple[Topology, frozenset[NodeId]]:
        """Return the graph of a round, and the nodes that are sampled for it."""
        if self._shared is None or self._shared[0] != t:
            self._shared = t, (self._state.run.at(t), self._state.run.sampled(t))
        return self._shared[1]

    def exchange(self, type: str, t: int) -> _Exchange:
        """Return the messages of one type and round."""
        found = self._exchanges.get((type, t))
        if found is None:
            run = self._state.run
            nodes, rounds = self.shared(t)[0].nodes, range(t - 1, t - 1 - run.rounds.staleness, -1)
            earlier = [run.kept(node, type, round) for round in rounds for node in nodes]
            found = _Exchange(len(nodes), len(run.contributors - run.away(t)), earlier)
            self._exchanges[type, t] = found
        return found

    async def round(self, number: int, punctual: Collection[NodeId]) -> None:
        """Run all programs until each waits for the next round."""
        self._shared, self.lossy = None, bool(self._state.run.rounds.simulated)  # there may be another graph
        collecting = gc.isenabled()
        gc.disable()  # it would look through all programs again and again
        try:
            await self._round(number)
            for (_, t), exchange in self._exchanges.items():
                if (told := exchange.told) is not None:
                    told.tell(NodeEvent("", t, told.outcome(self.shared(t)[0])))
        finally:
            self._exchanges.clear()
            if collecting:
                gc.enable()

    async def _round(self, number: int) -> None:
        waiting: Waiting = defaultdict(list)
        for context in self._idle:
            if context.id in self.tasks:
                waiting[context.step].append(context)
            else:  # it was removed
                context.program.close()
        self._idle = []
        while waiting and self.fault is None and not self.ended:
            step = min(waiting, key=lambda step: ORDER.index(step[0]))
            if step[0] == "recv":
                contexts, outcomes = await self._received(waiting)
            else:
                contexts = waiting.pop(step)
                if step[0] == "aggregate" and len(contexts) > (most := _at_once(contexts)):
                    waiting[step] = later = contexts
                    contexts = later[:most]
                    del later[:most]
                outcomes = [None] * len(contexts)
            if step[0] == "turn":
                contexts, outcomes = self._turned(contexts, number)
            elif step[0] == "aggregate":
                outcomes = await self._aggregated(contexts, *step[1:])
            elif step[0] == "attack":
                outcomes = await _attacked(contexts, *step[1:])
            await self._resume(contexts, outcomes, waiting)
            await asyncio.sleep(0)  # somebody may want to stop the run
        self._idle += [context for contexts in waiting.values() for context in contexts]
        if self.ended:
            self._close()

    async def _resume(self, contexts: Sequence[SteppedContext], outcomes: Sequence[Any], waiting: Waiting) -> None:
        """Run programs to their next steps."""
        at = self._state.barrier.at
        for context, outcome in zip(contexts, outcomes, strict=True):
            try:
                awaited = context.program.send(outcome)
                if awaited is not context:
                    raise FederationError("in lock-step a program awaits nothing but the steps of its own node")
            except StopIteration:
                await self._state.barrier.leave([context.id])
            except Exception as error:
                context.program.close()
                await self._fail(FederationError(f"node {context.id}: {one_line(error)}"))
                return
            else:
                if context.step is TURN:
                    at[context.id] += 1
                waiting[context.step].append(context)

    def _turned(self, contexts: list[SteppedContext], number: int) -> tuple[list[SteppedContext], list[Any]]:
        """The nodes whose next round may begin, and its number."""
        at, away = self._state.barrier.at, self._state.run.away(number)
        for context in contexts:
            at[context.id] += context.id in away and at[context.id] == number
        ready = [context for context in contexts if at[context.id] <= number]
        self._idle += [context for context in contexts if at[context.id] > number]
        for context in ready:
            context.round = at[context.id]
        return ready, [context.round for context in ready]

    async def _received(self, waiting: Waiting) -> tuple[list[SteppedContext], list[Any]]:
        """Return the nodes whose messages are complete, and these messages. All nodes wait for messages here."""
        for last in (False, True):
            for step, contexts in waiting.items():
                exchange = self.exchange(*step[1:])
                ready, heard, left = list[SteppedContext](), list[Heard](), list[SteppedContext]()
                for context in contexts:
                    try:
                        came = context.hear(exchange, last)
                    except QuorumLost as error:
                        await self._fail(error)
                        return [], []
                    if came is None:
                        left.append(context)
                    else:
                        ready.append(context)
                        heard.append(came)
                if not ready:
                    continue
                if left:
                    waiting[step] = left
                else:
                    del waiting[step]
                return ready, heard
        raise AssertionError("a last chance leaves nobody waiting")

    async def _aggregated(self, contexts: list[SteppedContext], t: int, stage: str) -> list[Any]:
        """The aggregate of each node. Those that ask for more than one operation can do run one by one."""
        operator = self._state.operator
        results: dict[int, Any] = {}
        aggregator, exchange = contexts[0].aggregator, contexts[0].exchange
        weighted = aggregator is not None and aggregator.sample_weights
        plain = not operator.accepts & ({"losses", "sample_weights"} if weighted else {"losses"})
        if plain and not stage and not any(map(remembers, operator.parts)) and exchange is not None:
            results = _together(operator, exchange, contexts, t)
        for k, context in enumerate(contexts):
            if k not in results:
                heard, own = context.given
                results[k] = await NodeContext.aggregate(context, t, heard, own, stage)
        return [results[k] for k in range(len(contexts))]


async def _attacked(contexts: Sequence[SteppedContext], type: str, t: int) -> list[Lies | None]:
    """Return the attack vectors of each node, with their receivers; None for an attack that runs one by one."""
    told, found = list[Audiences](), dict[tuple[Any, Audience], Any]()
    stacks: dict[tuple[Any, int, int], list[tuple[Audience, list[Any], list[Any]]]] = defaultdict(list)
    for context in contexts:
        node = context.participant.node
        audiences: Audiences = ()
        if node.__class__ is AttackNode and node.learner is None and context.participant.knowledge == "omniscient":
            audiences = await context.audiences(context.given[0], t)
        for _, audience in audiences:
            if (node.attack, audience) not in found:
                found[node.attack, audience] = None
                seen, about = await context.known(audience, type, t)
                stacks[node.attack, len(audience.attackers), len(seen)].append((audience, seen, about))
        told.append(audiences)
    for (attack, f, n), group in stacks.items():
        operator = parse_attack(attack, f, own=True)
        rows = {id(vector): vector for _, seen, _ in group for vector in seen}
        vectors, odd = _alike(list(rows.values()))
        if not n or odd or operator.knowledge != "omniscient" or operator.accepts - {"own", "honest", "weights"}:
            continue
        place = dict(zip(rows, range(len(rows)), strict=True))
        near, extras = torch.tensor([[place[id(vector)] for vector in seen] for _, seen, _ in group]), {}
        if "weights" in operator.accepts:
            extras["weights"] = torch.tensor([about[0]["weights"] for *_, about in group], dtype=torch.float64)
        answers = run_stack(operator, vectors, near, **extras)
        found |= {(attack, group[k][0]): answers.values[k] for k in range(len(group)) if k not in answers.errors}
    return [_lies(context, audiences, found) for context, audiences in zip(contexts, told, strict=True)]


def _lies(context: SteppedContext, told: Audiences, found: Mapping[tuple[Any, Audience], Any]) -> Lies | None:
    """Return the attack vectors of a node, with their receivers; None if one is not found."""
    lies = []
    for receivers, audience in told:
        if (rows := found[context.participant.node.attack, audience]) is None:
            return None
        place = audience.attackers.index(context.id)
        lies.append((receivers, rows[place if len(rows) > place else 0]))
    return lies or None


def _together(operator: Operator, exchange: _Exchange, contexts: Sequence[SteppedContext], t: int) -> dict[int, Any]:
    """Return the aggregates of the nodes that pass on their messages unchanged."""
    if exchange.alike is None:
        exchange.alike = *_alike(exchange.vectors), np.array(exchange.senders)
    vectors, odd, senders = exchange.alike
    alike: dict[tuple[int, int, bool], list[int]] = defaultdict(list)
    for k, context in enumerate(contexts):
        (heard, own), near, byzantine = context.given, context.near, context.participant.byzantine
        handed_on = heard is context.heard and context.exchange is exchange
        if handed_on and (byzantine or own is exchange.vectors[near[0]]) and not (odd and odd & set(near[byzantine:])):
            alike[len(near), len(heard.missing), byzantine].append(k)
    results: dict[int, Any] = {}
    if (told := exchange.told) is None:
        n = len(contexts[0].around(t).graph)
        exchange.told = told = _Told(contexts[0].tell, str(operator), np.zeros(n), np.zeros(n))
    audited = contexts[0].audits(t)
    for (heard_by_each, missing, byzantine), group in alike.items():
        votes = 0 if byzantine else votes_for_no_change(operator, contexts[0].run.f, heard_by_each, missing)
        if byzantine and operator.starts_from_own:
            results |= dict.fromkeys(group)
            continue
        places = _table([contexts[k].near for k in group], np.int64)
        places = torch.cat([places, places[:, :1].expand(-1, votes)], 1)[:, byzantine:]  # such a node has no own row
        extras = {}
        if "weights" in operator.accepts:
            weights = _table([contexts[k].weights for k in group], np.float64)
            extras["weights"] = torch.cat([weights, weights.new_zeros(len(group), votes)], 1)
        answers = run_stack(operator.starting_from(0), vectors, places, **extras)
        values = answers.values.unbind()
        results |= zip(group, values, strict=True)
        for i in answers.errors:  # such a node says why, alone
            del results[group[i]]
        if byzantine:
            continue
        told.votes = max(told.votes, votes)
        if answers.weights is not None and audited:
            heard = senders[places.numpy()]
            told.weights += np.bincount(heard.ravel(), answers.weights.numpy().ravel(), len(told.weights))
            told.receivers += np.bincount(heard[:, :heard_by_each].ravel(), minlength=len(told.weights))
        for k in group if missing else ():
            told.missing |= dict.fromkeys(contexts[k].heard.failed)
    return results


def _table(rows: Sequence[Sequence[float]], dtype: type[np.number[Any]]) -> Tensor:
    """Return rows of equal length as a matrix."""
    return torch.from_numpy(np.fromiter(chain.from_iterable(rows), dtype).reshape(len(rows), -1))


def _at_once(contexts: Sequence[SteppedContext]) -> int:
    """Return how many of these nodes aggregate at once."""
    own = next((context.given[1] for context in contexts if isinstance(context.given[1], Tensor)), torch.zeros(1))
    return max(FEWEST, RESULTS // max(1, own.numel()))


_kind = attrgetter("shape", "dtype", "device", "layout")


def _alike(values: Sequence[Any]) -> tuple[Vectors, set[int]]:
    """The vectors, and the places of those that are not like most, or hold NaN or Inf."""
    first = next(filter(is_vector, values), torch.zeros(1))  # if it is malicious, the nodes are computed one by one
    kind = _kind(first)
    odd = {i for i, value in enumerate(values) if not isinstance(value, Tensor) or _kind(value) != kind}
    vectors = Vectors(first if i in odd else value.contiguous() for i, value in enumerate(values))
    return vectors, odd | set(vectors.bad.nonzero().flatten().tolist())


def check_lockstep(members: Iterable[Member], supervision: Supervision, free: bool, ledgers: Ledgers | None) -> None:
    """Raise FederationError for settings that do not work in lock-step."""
    if not free:
        raise FederationError("lockstep=True needs a graph without a server, such as 'random_regular:10'")
    if away := [member.id for member in members if member.mortal or member.virtual is not None]:
        raise FederationError(f"lockstep=True needs all nodes in this process, and node {away[0]!r} is a VirtualNode")
    if ledgers is not None or supervision.pool is not None:
        raise FederationError("lockstep=True runs without ledger=... and pool=...: leave one out")
