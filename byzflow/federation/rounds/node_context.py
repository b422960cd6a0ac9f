"""The context of a node's program, through which it reaches the network, the clock and the model."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING, Any

from torch import Tensor

from byzflow.actors.mailbox import Message
from byzflow.actors.subtask import Pool
from byzflow.aggregation.arrays.layers import count_coordinates, split_layers
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.errors import FederationError, Stopped, WorkerDied, format_error
from byzflow.federation.rounds.adversary import DERIVED_FROM, AdversaryView, Attacker, Audience, Audiences, Observation
from byzflow.federation.rounds.aggregation import NodeAggregator, Outcome
from byzflow.federation.rounds.schedule import RoundBarrier, Run
from byzflow.ledger import Ledger
from byzflow.operators import takes_bridges, takes_round_start
from byzflow.peers.lone_heads import HEAD_ROUNDS
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.vector_aggregator import NO_VECTOR, is_valid_vector, is_vector

if TYPE_CHECKING:
    from byzflow.peers.network.tcp import TcpNetwork

STEPS = {
    "gradients": ("honest_gradient_for_next_batch", "apply_server_gradient"),
    "updates": ("local_update", "apply_server_update"),
    "models": ("half_step", "adopt"),
}
"""The two methods of a node, by kind of exchange: one returns the node's vector, one takes the aggregate."""


@dataclass(slots=True)
class Participant:
    """One node, with the methods that each round calls.

    `node` is an object here, or an `ActorRef` of one on a worker. `train` is its method that returns the vector of a
    round. `take` is its method that takes the aggregate; with None the node gets none. `accomplices` are the ids of all
    Byzantine nodes in their order, from which each of them knows its index.
    """

    id: NodeId
    node: Any
    train: str = "honest_gradient_for_next_batch"
    take: str | None = "apply_server_gradient"
    byzantine: bool = False
    accomplices: Sequence[NodeId] = ()
    knowledge: str = "omniscient"
    misconduct: str = ""


@dataclass(frozen=True)
class NodeEvent:
    """The outcome or the error of one node in one round."""

    node: NodeId
    round: int
    outcome: Outcome | None = None
    error: str = ""
    heard: Heard | None = None
    stage: str = ""


def has_method(node: Any, method: str) -> bool:
    return callable(getattr(node, method, None))


def is_training_attacker(participant: Participant) -> bool:
    """Return whether a node is Byzantine, and makes its attack from a model that it trains."""
    if not participant.byzantine:
        return False
    return participant.knowledge == "own" or getattr(participant.node, "learner", None) is not None


async def call_node(node: Any, method: str, *arguments: Any, limit: float | None = None) -> Any:
    """Call a method of a node, here or on a worker, and return its result.

    Raises WorkerDied if a worker does not answer within `limit` seconds. The call then ends with the worker's
    connection, which the caller has to close.
    """
    result = getattr(node, method)(*arguments)
    if result is None or isinstance(result, Tensor) or not hasattr(type(result), "__await__"):
        return result
    if limit is None:
        return await result
    answer = asyncio.ensure_future(result)
    try:
        await asyncio.wait({answer}, timeout=limit)
    except asyncio.CancelledError:
        answer.cancel()
        raise
    if answer.done():
        return answer.result()
    answer.add_done_callback(lambda task: task.cancelled() or task.exception())
    raise WorkerDied(f"no answer to {method} within {limit:g} s")


async def set_scheduled_lr(context: NodeContext) -> None:
    """Give a node the step size of its round, if the run has a schedule."""
    schedule, node = context.run.lr, context.participant.node
    if schedule is not None and has_method(node, "set_lr"):
        await call_node(node, "set_lr", schedule(context.round), limit=context.limit)


@dataclass(slots=True)
class NodeContext:
    """The methods that a node's program may use.

    Programs use no sockets, threads or clocks themselves, so they run anywhere. A program awaits one step at a time. A
    host may thus run the same step of many nodes as one operation.
    """

    participant: Participant
    run: Run
    network: LocalNetwork | TcpNetwork
    barrier: RoundBarrier
    aggregator: NodeAggregator | None = None
    adversary_view: AdversaryView | None = None
    tell: Callable[[NodeEvent], None] = lambda event: None
    """Called with each aggregation and each error."""
    patience: float | None = None
    """The longest time of each wait, in seconds."""
    pool: Pool | None = None
    """Workers that compute the aggregation; None computes it here."""
    stages: Mapping[str, NodeAggregator] = field(default_factory=dict)
    """The aggregators of a program that has several, by the name of the stage."""
    ledger: Ledger | None = None
    """The ledger that records each aggregation, if there is one."""
    limit: float | None = None
    """Seconds after which a worker that does not answer counts as dead."""
    audits: Callable[[int], bool] = lambda round: True
    """Whether the report of a round needs the weights of its aggregation."""
    again: bool = False
    """Whether results are kept until the next round. A node that may die needs them to repeat a round."""
    round: int = field(default=0, init=False)
    _results: dict[tuple[str, int], Any] = field(default_factory=dict, init=False)
    _received: dict[tuple[str, int], Heard] = field(default_factory=dict, init=False)
    _round_start: tuple[int, Any] = field(default=(-1, None), init=False, repr=False, compare=False)
    _cached_attacker: Attacker | None = field(default=None, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.adversary_view is None:
            return
        self.adversary_view.receivers[self.participant.id] = self
        if self.participant.id == self.run.centre:
            self.adversary_view.server = self

    @property
    def id(self) -> NodeId:
        """The id of this node."""
        return self.participant.id

    @property
    def contributes(self) -> bool:
        """Whether this node sends vectors. A node that only evaluates does not."""
        return self.id in self.run.contributors

    @property
    def centre(self) -> NodeId:
        """The id of the server in a star. Raises FederationError in any other graph."""
        if self.run.centre is None:
            raise FederationError("this federation has no centre")
        return self.run.centre

    def sampled(self, t: int) -> bool:
        """Return whether this node's vector counts in round t."""
        return self.id in self.run.sampled(t)

    def receivers(self, t: int) -> tuple[NodeId, ...]:
        """Return the nodes to which this one may send in round t."""
        return self.run.receivers(self.id, t)

    def senders(self, t: int) -> tuple[NodeId, ...]:
        """Return the nodes whose vectors this one waits for in round t, in the order of the nodes."""
        return self.run.senders(self.id, t)

    async def turn(self) -> int | None:
        """Wait until the next round may begin, and return its number, from 0; None after the last round.

        Skips rounds in which the node is away.
        """
        while True:
            if (view := self._watching_view) is not None:
                await view.record_round_end(self.barrier.current_round.get(self.id, -1), self.id)
            turn = await self.barrier.wait_for_turn(self.id)
            if turn is None:
                return None
            if turn != self.round:
                self._results.clear()
                self._received.clear()
            self.round = turn
            self.network.mailbox(self.id).begin_round(turn)
            if self.id not in self.run.find_away_nodes(turn):
                await set_scheduled_lr(self)
                return turn

    async def train(self, t: int) -> Any:
        """Take a local step, and return its result, a flat vector (d,).

        Returns None if the node's own code fails; the round's report then holds the error. A round that is repeated
        after a crash returns its first result.
        """
        if self.participant.byzantine:
            return None  # `send` makes the attack, from the vectors that the node sees then
        if self.barrier.finished_rounds > t and ("train", t) not in self._results:
            return None  # too late: this node skips the round to catch up
        try:
            if self.aggregator is not None and takes_round_start(self.aggregator.operator):
                self._round_start = t, await self._call_node("get_parameters")  # the step may change the model in place
            vector = self._validate_vector(await self._call_node(self.participant.train), t)
            return self._results.setdefault(("train", t), vector) if self.again else vector
        except WorkerDied, Stopped:
            raise
        except Exception as error:
            self._report_error(error, t)
            return None

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        """Send a message to neighbours; a Byzantine node sends its attack instead.

        Raises NotANeighbour for a receiver that the round's graph does not join to this node.
        """
        if (f"sent {type}", t) in self._results:
            return
        if self.participant.byzantine:
            for receivers, vector, round in await self._attacker.prepare_messages(to, type, t):
                await self.network.send(self.id, receivers, type, self.run.quantize_for_wire(vector), round)
        else:
            value = self.run.quantize_for_wire(value)
            if (view := self._watching_view) is not None and type not in DERIVED_FROM:
                await view.record_vector(type, t, self.id, value)
            self.run.store_sent_vector(self.id, to, type, t, value)
            await self.network.send(self.id, tuple(to), type, value, t)
        self._results[f"sent {type}", t] = True

    async def recv(self, type: str, t: int, senders: Sequence[NodeId], quorum: int | None = None) -> Heard:
        """Return one message of this type and round from each of these nodes.

        Waits for all live nodes, or until the run's deadline if `quorum` of them have sent. Other messages stay in the
        mailbox. Raises QuorumLost if the quorum does not arrive within `patience`.
        """
        key = (type, t)
        if key not in self._received:  # a round that is repeated after a crash gets the same messages
            if (view := self._watching_view) is not None:
                await view.record_receiving(type, t, self.id)
            is_over = self.barrier.skips and self.barrier.finished_rounds > t
            lost = self.run.find_lost_senders(self.id, t)
            reachable = tuple(sender for sender in senders if sender not in lost)
            needed = self.run.compute_quorum(reachable) if quorum is None else min(quorum, len(reachable))
            needed, deadline = (0, 0.0) if is_over else (needed, self.run.rounds.real_deadline)
            mailbox, grace = self.network.mailbox(self.id), self.run.rounds.grace
            heard = await mailbox.collect(*key, reachable, needed, deadline, self.patience, self.run.f, grace)
            if len(reachable) < len(senders):
                ages = self.run.find_stale_ages(self.id, t)
                stale = {sender: self.run.get_sent_vector(sender, type, t - age) for sender, age in ages.items()}
                arrived = {**heard.values} | stale
                values = {sender: arrived[sender] for sender in senders if arrived.get(sender) is not None}
                missing = tuple(sender for sender in senders if sender not in values)
                heard = replace(heard, values=values, missing=missing, ages=ages, lost=lost)
            self._received[key] = heard
        return self._received[key]

    async def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        """Return the aggregate of the received vectors and the node's own one; None if the aggregation fails.

        It is recorded in the ledger and in the round's report. `stage` names the aggregator if the program has several.
        """
        aggregator = self.stages.get(stage, self.aggregator)
        if aggregator is None:
            raise FederationError(f"node {self.id} has no aggregator")
        return await self._aggregate_with(aggregator, t, heard, own, stage)

    async def _aggregate_with(self, aggregator: NodeAggregator, t: int, heard: Heard, own: Any, stage: str) -> Any:
        if own is None and aggregator.operator.starts_from_own and is_training_attacker(self.participant):
            aggregator = NodeAggregator(resolve_aggregator("median", 0), neutral="none")  # so that its model follows
        key = (f"aggregated {stage}", t)
        if key in self._results:  # the aggregator's memory contains this round already
            return self._extract_aggregate(self._results[key])
        outcome = await self._mix(aggregator, t, heard, own)
        if self.again:
            self._results[key] = outcome
        if self.ledger is not None and outcome.record is not None:
            self.ledger.record(t, **outcome.record)
        self.tell(NodeEvent(self.id, t, outcome, heard=heard, stage=stage))
        return self._extract_aggregate(outcome)

    async def _mix(
        self, aggregator: NodeAggregator, t: int, heard: Heard, own: Any, start: Any = None, weights: Any = None
    ) -> Outcome:
        """Return an outcome without reporting it. `start` and `weights` replace the round's first model and weights."""
        facts = aggregator.describe_round(t, self.audits(t))
        if aggregator.neutral == "own" and not self.participant.byzantine and not is_valid_vector(own, None):
            own = await self.model()
        if aggregator.needs_layers and aggregator.layers is None:
            has_layers = has_method(self.participant.node, "describe_layers")
            aggregator.layers = (await self._call_node("describe_layers") if has_layers else None) or self.run.layers
        own_row = None if own is None else (self.id, own)
        if weights is None and self.run.centre is None:
            weights = self._compute_mixing_weights(t, heard)
        if weights is not None and takes_bridges(aggregator.operator):
            aggregator.bridges = self._list_bridges(heard)
        losses = await self._compute_losses(heard, own) if "losses" in aggregator.operator.accepts else None
        needs_server = self.run.server_trains or aggregator.operator.needs_server_update
        server = await self.train(t) if needs_server else None
        if takes_round_start(aggregator.operator) and own is not None:
            if start is None:
                start = self._round_start[1] if self._round_start[0] == t else await self._read_model()
            is_watched = t < HEAD_ROUNDS and not self.participant.byzantine and is_valid_vector(start, own)
            layers = aggregator.layers or {}
            if is_watched and self.run.lone_heads is not None and count_coordinates(layers) == len(own):
                self.run.lone_heads.add_update(self.id, split_layers(own, layers), split_layers(start.to(own), layers))
            if self.run.is_sparse(t):
                aggregator.measure_lag(heard.values, own, start)
        else:
            start = None
        if needs_server and server is None:
            problem = "the server made no update of its own"
            return Outcome(operator=str(aggregator.operator), missing=heard.missing, problem=problem)
        if self.pool is None:
            return aggregator.aggregate(heard, own_row, weights, losses, server, start, facts)
        return await aggregator.aggregate_on_pool(
            self.pool, heard, own_row, weights, losses, server, start, facts=facts
        )

    async def apply(self, step: Any, t: int) -> None:
        """Take the round's step, a flat vector (d,) that all nodes get; None changes nothing.

        An error in the node's own code is reported, and the run goes on.
        """
        if step is None or self.participant.take is None:
            return
        try:
            await call_node(self.participant.node, self.participant.take, step, limit=self.limit)
        except WorkerDied, Stopped:
            raise
        except Exception as error:
            self._report_error(error, t)

    def adopt(self, model: Any, t: int) -> Coroutine[Any, Any, None]:
        """Continue from this model, a flat vector (d,); None keeps the node's own model."""
        return self.apply(model, t)

    async def post(self, to: Sequence[NodeId], type: str, value: Any, timeout: float | None = None) -> None:
        """Send a message outside of rounds, once its receivers have room for it.

        Raises NotANeighbour, and MailboxFull for a receiver that has no room within `timeout` seconds.
        """
        for receiver in to:
            await self.network.wait_for_room(self.id, receiver, timeout)
        await self.network.send(self.id, tuple(to), type, value, None)

    async def take(
        self,
        type: str | None = None,
        timeout: float | None = None,
        fits: Callable[[Message], bool] = lambda message: True,
    ) -> Message:
        """Take the oldest message outside of rounds for which `fits` is true, of this type if one is given.

        Each message is taken once. Raises MessageTimeout after `timeout` seconds, and Stopped at the end of the run.
        """
        return await self.network.mailbox(self.id).take(type, timeout, fits)

    async def sample_peers(self, t: int, count: int) -> tuple[NodeId, ...]:
        """Return `count` other nodes, drawn for this round from the node's own random numbers."""
        others = [node for node in self.run.at(t).nodes if node != self.id]
        return tuple(Random(f"{self.run.seed}/peers/{self.id}/{t}").sample(others, count))

    async def sleep(self, seconds: float) -> None:
        """Wait for a time. To wait for other nodes, use `recv`."""
        await asyncio.sleep(seconds)

    def now(self) -> float:
        """Return the time on the runtime's clock, in seconds."""
        return asyncio.get_running_loop().time()

    def _compute_mixing_weights(self, t: int, heard: Heard) -> Mapping[NodeId, float]:
        weights = self.run.mixing(t).around(self.id)
        if not heard.ages:
            return weights
        return {node: weight / (1 + heard.ages.get(node, 0)) for node, weight in weights.items()}

    def _list_bridges(self, heard: Heard) -> Collection[NodeId]:
        return self.run.find_bridges().get(self.id, ())

    def _extract_aggregate(self, outcome: Outcome) -> Any:
        """Return the aggregate; at the server as the workers get it, because all take the same step."""
        return self.run.quantize_for_wire(outcome.value) if self.id == self.run.centre else outcome.value

    @property
    def _watching_view(self) -> AdversaryView | None:
        """The view of the attackers that wait for this honest node's vectors, if there are any."""
        participant = self.participant
        is_watched = participant.accomplices and not participant.byzantine and self.id != self.run.centre
        return self.adversary_view if is_watched else None

    @property
    def _attacker(self) -> Attacker:
        if self._cached_attacker is None:
            self._cached_attacker = Attacker(self, self._call_node, self._report_error)
        return self._cached_attacker

    async def audiences(self, to: Sequence[NodeId], t: int) -> Audiences:
        """Return the receivers of this node's attack in groups that get the same vector, each with its audience."""
        return await self._attacker.group_receivers(to, t)

    async def known(self, audience: Audience, type: str, t: int) -> Observation:
        """Return the honest vectors that this node's attack is made from, and the extras that it needs."""
        return await self._attacker.observe_honest_vectors(audience, type, t)

    def _validate_vector(self, own: Any, t: int) -> Any:
        """Return the node's vector if an aggregator can use it; else report the error and return None."""
        if own is None or is_vector(own):
            return own
        self.tell(NodeEvent(self.id, t, error=f"its result is {NO_VECTOR}, but {type(own).__name__}"))
        return None

    async def _compute_losses(self, heard: Heard, own: Any) -> dict[NodeId, float] | None:
        """Return the losses of the own and the received models on the node's batch; None without a method `loss_of`."""
        if not has_method(self.participant.node, "loss_of"):
            return None
        models = {self.id: own, **heard.values}
        valid = {id: model for id, model in models.items() if is_valid_vector(model, own)}
        return {id: float(await self._call_node("loss_of", model)) for id, model in valid.items()}

    async def model(self) -> Any:
        """Return the node's model, a flat vector (d,); None if the node has none or does not return it."""
        model = await self._read_model()
        return model if is_valid_vector(model, None) else None

    async def _read_model(self) -> Any:
        try:
            return await self._call_node("get_parameters")
        except WorkerDied, Stopped:
            raise
        except Exception:
            return None  # `train` has already reported the error

    def _report_error(self, error: Exception, t: int) -> None:
        self.tell(NodeEvent(self.id, t, error=format_error(error)))

    def _call_node(self, method: str, *arguments: Any) -> Coroutine[Any, Any, Any]:
        return call_node(self.participant.node, method, *arguments, limit=self.limit)
