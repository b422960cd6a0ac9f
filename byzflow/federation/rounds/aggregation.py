"""Aggregation at one node of a federation: also on a pool, as a preview for attackers, and with the linear solver."""

import math
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, final

from torch import Tensor

from byzflow.actors.subtask import Pool, SubTask
from byzflow.aggregation.arrays.layers import Layers, join_layers, needs_layers
from byzflow.aggregation.monitor.neighbours import LagVote
from byzflow.aggregation.participation import Neutral, aggregate_round
from byzflow.aggregation.round.receiver import Receiver, RoundFacts, Step
from byzflow.errors import NotEnoughSenders, RowsError, SpecError
from byzflow.federation.attack_inputs import Target
from byzflow.learning.description.schema import Description
from byzflow.learning.linear.linear_rounds import take_server_step
from byzflow.learning.linear.robust_fit import FIT
from byzflow.learning.linear_solver import CONVERGED, LinearSolver
from byzflow.operators import Operator
from byzflow.peers.network.messages import SERVER, Heard, NodeId
from byzflow.peers.vector_aggregator import OwnRow, PerNode, VectorUpdates, is_valid_vector
from byzflow.records.record import RoundRecord
from byzflow.verdicts.rounds import SOLVER_CONVERGED, SOLVER_RUNNING

SOLVER_STATE = "solver state"  # no extra of an operator has a space
# With sizes of up to 10 to 1 and four neighbours, healthy models lagged by up to 2.4 of the receiver's steps.
MAX_LAG_STEPS = 3.0


@dataclass(frozen=True, kw_only=True)
class Outcome(RoundRecord):
    """The record of one node's aggregation, with its result."""

    round: int = 0
    seconds: float = 0.0
    connected: tuple[NodeId, ...] = ()
    value: Any = None
    """The aggregate, a flat vector (d,); None if there is none, and `problem` says why."""
    receivers: Mapping[NodeId, float] = field(default_factory=dict)
    """If the outcome stands for many nodes: how many of them received from each sender. `weights` are then means."""
    record: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)
    """The inputs and the output, as arguments of `Ledger.record`, where a ledger records them."""
    lag_votes: Sequence[LagVote] = field(default=(), repr=False, compare=False)


@final
class NodeAggregator:
    """Holds the receiver of one node, whose senders send flat vectors.

    `neutral` is the vote of a missing node, see `byzflow.aggregation.participation.aggregate_round`. Use "zero" where
    nodes send updates or gradients, and "own" where they send models and the node's own model comes first.

    Attributes
    ----------
    server_loss, members : as in `RoundFacts`. That loss takes a step, (d,).
    layers : those of this node's own model. An aggregator that `needs_layers` gets views of the vectors by name.
    recorded : whether outcomes contain their inputs.
    sample_weights : the weight of each node, such as its number of samples, for aggregators that use it; 1 by default.
    sizes : the declared size of each node, see `byzflow.aggregation.declared_sizes`.
    examples : as in `Rounds`.
    bridges : the neighbours that link this peer to another cluster, for `screened_gossip`.
    solver, description : they turn each aggregate into the step of the model "linear".
    """

    __slots__ = (
        *("receiver", "neutral", "needs_layers", "layers", "recorded", "sample_weights", "sizes", "examples"),
        *("bridges", "solver", "description", "last_weights", "server_loss", "members", "_audit", "_last_result"),
    )

    def __init__(
        self, operator: Operator, f: int = 0, neutral: Neutral = "zero", audit: bool = True, **options: Any
    ) -> None:
        self.receiver = Receiver(operator, f, is_peer=neutral == "own", **options)
        self.server_loss: Any = None
        self.members: Collection[NodeId] | None = None
        self._audit = audit
        self.neutral = neutral
        self.needs_layers = needs_layers(operator)
        self.layers: Layers | None = None
        self.recorded = False
        self.sample_weights: Mapping[NodeId, float] = {}
        self.sizes: PerNode = None
        self.examples: PerNode = None
        self.bridges: Collection[NodeId] = ()
        self.solver: LinearSolver | None = None
        self.description: Description | None = None
        self.last_weights: Mapping[NodeId, float] = {}
        self._last_result: Tensor | None = None  # it sets the length for later rounds

    @property
    def operator(self) -> Operator:
        return self.receiver.operator

    @property
    def state(self) -> dict[str, Any]:
        """The receiver's memory, which no later round will change."""
        return self.receiver.share_state()

    def describe_round(self, round_index: int | None = None, audit: bool | None = None) -> RoundFacts:
        """Return the facts of a round. By default, it has the number of the latest one, and the constructor's audit."""
        round_index = self.receiver.round_index if round_index is None else round_index
        return RoundFacts(round_index, self.members, self.server_loss, self._audit if audit is None else audit)

    def aggregate(
        self,
        heard: Heard,
        own: OwnRow = None,
        weights: PerNode = None,
        losses: PerNode = None,
        server: Any = None,
        start: Any = None,
        facts: RoundFacts | None = None,
    ) -> Outcome:
        """Return the outcome for the received vectors. `facts` are a result of `describe_round`.

        `own` is the id and the vector of this node, which becomes the first row. `weights` are mixing weights, for an
        aggregator that uses them. `losses` are the losses of the vectors, as models, on the node's own batch. `server`
        is the server's own vector, for an aggregator such as `fltrust`. `start` is the model with which this node
        began the round, for one such as `clamped_gossip`.

        The vectors need the length of `own` or `server`, else of the last result, and get its dtype and device. Without
        these, more than f nodes must agree on the length.
        """
        updates = self._decode(heard, own, weights, losses, server, start)
        return self._run_round(updates, facts or self.describe_round())

    async def aggregate_on_pool(self, pool: Pool, *inputs: Any, facts: RoundFacts) -> Outcome:
        """Return the outcome of `aggregate(*inputs)`, computed by a worker. `server_loss` can only run here."""
        receiver = self.receiver
        if self.server_loss is not None:
            return self.aggregate(*inputs, facts=facts)  # type: ignore[misc]
        updates = self._decode(*inputs)
        options = updates.add_extras(receiver.collect_extras(updates.senders))
        options = options | {"f": receiver.f, "audit": facts.needs_audit}
        task = SubTask(aggregate_round, updates.args, options, name=str(self.operator), max_retries=1)
        try:
            updates.result = await pool.run_subtask(task)
        except (NotEnoughSenders, RowsError, SpecError) as problem:
            return self._encode(updates, None, receiver.skip_round(updates, facts, problem))
        return self._run_round(updates, facts)

    def fork(self, is_silent: bool = False, *, keeps_memory: bool = True) -> NodeAggregator:
        """Return a copy whose rounds change nothing here. Without memory, it only clips: one round never excludes."""
        fork = copy(self)
        fork.receiver = self.receiver.fork(is_silent, keeps_memory=keeps_memory)
        return fork

    def preview(self, heard: Heard, server: Any = None) -> Outcome:
        """Return the outcome that `aggregate` would have, with weights. The memory does not change."""
        trial = self.fork(is_silent=True)
        trial.recorded = False
        updates = trial._decode(heard, None, None, None, server, None)
        updates.is_monitored = False
        return trial._run_round(updates, self.describe_round(audit=True))

    def describe_target(self, honest: Sequence[NodeId], attackers: Sequence[NodeId]) -> Target:
        """Return this aggregator as an attack on the vectors of these honest nodes knows it."""
        state = self.receiver.collect_extras([*honest, *attackers])
        if self.bridges:
            state["bridges"] = [node in self.bridges for node in (*honest, *attackers)]
        center = self._last_result
        if center is None and "center" in self.operator.vector_names:  # a checkpoint holds only the state
            center = join_layers(state.get("center"))
        return Target("", tuple(honest), state, center)

    def measure_lag(self, models: Mapping[NodeId, Any], own: Tensor, start: Tensor) -> None:
        """Note the excluded neighbours that are too far away for a lag. Call it before a round on a sparse graph."""

        def is_distant(node: NodeId) -> bool:
            if not is_valid_vector(models[node], own) or not is_valid_vector(start, own):
                return False
            origin = start.to(own)
            return bool(models[node].to(own).dist(origin) > MAX_LAG_STEPS * own.dist(origin))

        self.receiver.note_distant(models, is_distant)

    @property
    def lag_votes(self) -> Sequence[LagVote]:
        return () if self.receiver.neighbours is None else self.receiver.neighbours.lag_votes

    def _decode(
        self, heard: Heard, own: OwnRow, weights: PerNode, losses: PerNode, server: Any, start: Any
    ) -> VectorUpdates:
        reference = self._last_result if server is None else server
        options = self.neutral, self.layers, self.needs_layers, self.sizes
        updates = VectorUpdates(self.receiver, heard, own, reference, *options)
        updates.is_monitored = self.neutral == "zero" and self.solver is None  # a solver's gradients cancel each other
        updates.examples_by_node = self.examples or self.sizes or self.sample_weights
        updates.add_mixing(weights, start)
        if self.bridges:
            updates.add_by_sender("bridges", dict.fromkeys(self.bridges, True), False)
        if losses is not None:
            updates.add_by_sender("losses", losses, math.inf)
        if server is not None:
            updates.extras[SERVER] = server
        if self.sample_weights and "sample_weights" in self.operator.accepts:
            updates.add_by_sender("sample_weights", self.sample_weights, 1.0)
        return updates

    def _run_round(self, updates: VectorUpdates, facts: RoundFacts) -> Outcome:
        try:
            return self._encode(updates, *self.receiver.run_round(updates, facts))
        except (RowsError, SpecError) as problem:  # of an operator's settings, or of the solver
            return self._encode(updates, None, self.receiver.skip_round(updates, facts, problem))

    def _encode(self, updates: VectorUpdates, step: Step | None, record: RoundRecord) -> Outcome:
        facts: dict[str, Any] = {"lag_votes": self.lag_votes}
        facts["sizes"] = self.sizes or (self.sample_weights if "sample_weights" in self.operator.accepts else {})
        if step is not None:
            if self.recorded:
                facts["record"] = updates.make_ledger_record() | {"output": step.result.value}
            value = self._last_result = join_layers(step.result.value)
            self.last_weights = updates.list_weights(record)
            if self.solver is not None:
                value = self._take_solver_step(self.solver, value, updates)
            facts |= {"value": value, "weights": self.last_weights}
        if self.solver is not None:
            facts["solver"] = SOLVER_CONVERGED if has_solver_converged(self.receiver.state) else SOLVER_RUNNING
        return Outcome(**vars(record) | facts)

    def _take_solver_step(self, solver: LinearSolver, aggregate: Tensor, updates: VectorUpdates) -> Any:
        receiver = self.receiver
        gradients = {str(node): vector for node, vector in updates.vectors.items() if node not in updates.rejected}
        before = receiver.state.get(SOLVER_STATE, {})
        step, after = take_server_step(
            solver, aggregate, gradients, before, receiver.f, receiver.round_index, self.description
        )
        receiver.store_entries({SOLVER_STATE: after})
        if FIT in after:  # the step no longer comes from the aggregate
            self.last_weights = {}
        return step


def has_solver_converged(state: Mapping[str, Any]) -> bool:
    """Return whether the solver in this state of a `NodeAggregator` has found the optimum."""
    return CONVERGED in state.get(SOLVER_STATE, {})
