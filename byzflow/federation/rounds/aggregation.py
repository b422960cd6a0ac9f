"""Aggregation at one node, with the aggregator's memory and the senders of the vectors."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cache, partial
from logging import getLogger
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.actors.subtask import Pool, SubTask
from byzflow.aggregation import exclusion, suspects
from byzflow.aggregation import state as memory
from byzflow.aggregation.clipping_warnings import ClippingWarnings
from byzflow.aggregation.concentration import ConcentrationMonitor
from byzflow.aggregation.layers import Layers, count_coordinates, join_layers, needs_layers, split_extras, split_layers
from byzflow.aggregation.participation import (
    NOTHING_USABLE,
    DisagreementMonitor,
    Neutral,
    aggregate_round,
    resolve_aggregator,
)
from byzflow.aggregation.server_loss import SERVER_LOSS
from byzflow.common.numerics import compute_norm, is_finite
from byzflow.engine.extras import select_extras_with_votes
from byzflow.engine.result import Aggregation
from byzflow.engine.screening import EVIDENCE, keeps_evidence, stack_evidence
from byzflow.errors import FederationError, NotEnoughSenders, RowsError, SpecError
from byzflow.federation.attack_inputs import Target
from byzflow.federation.network.messages import SERVER, Heard, NodeId
from byzflow.federation.network.quantized import QuantizedValues
from byzflow.learning.description.schema import Description
from byzflow.learning.linear_rounds import take_server_step
from byzflow.learning.linear_solver import CONVERGED, LinearSolver
from byzflow.learning.robust_fit import FIT
from byzflow.operators import ROUND_START, Operator, RowsOperator
from byzflow.rows import Rows
from byzflow.verdicts.rounds import SOLVER_CONVERGED, SOLVER_RUNNING

log = getLogger("byzflow")
OwnRow = tuple[NodeId, Any] | None
PerNode = Mapping[NodeId, float] | None
NOT_FINITE, NO_VECTOR = "NaN or Inf", "no vector of floating numbers"
SOLVER_STATE = "solver state"  # no extra of an operator has a space
DESCRIBE_LAYERS = "give the nodes a method describe_layers() that returns the shapes in their vectors by name"


@dataclass(frozen=True)
class Outcome:
    """The result of one aggregation, with weights and reasons by node."""

    value: Any
    """The aggregate, a flat vector (d,); None if there is none, and `problem` says why."""
    aggregator: str
    """The aggregator that ran, with its f."""
    weights: Mapping[NodeId, float] = field(default_factory=dict)
    rejected: Mapping[NodeId, str] = field(default_factory=dict)
    missing: tuple[NodeId, ...] = ()
    votes: int = 0
    """Number of missing nodes that count as votes for no change, because too few vectors arrived."""
    problem: str = ""
    receivers: Mapping[NodeId, float] = field(default_factory=dict)
    """If the outcome stands for many nodes: how many of them received from each sender. `weights` are then means."""
    record: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)
    """The inputs and the output, as arguments of `Ledger.record`, where a ledger records them."""
    suspects: Mapping[NodeId, str] | None = None
    sizes: Mapping[NodeId, float] = field(default_factory=dict)
    solver: str = ""
    unusual: Mapping[NodeId, str] = field(default_factory=dict)
    """These four are as in `RoundReport`."""


def check_single_layer(operator: Operator) -> None:
    """Raise FederationError, or warn, if an aggregator needs layers and gets vectors without them."""
    if operator.needs_matrices:
        raise FederationError(f"{operator} needs weight matrices, and got flat vectors: {DESCRIBE_LAYERS}")
    if needs_layers(operator):
        _warn_of_single_layer(str(operator))


@cache  # once, and not for each node
def _warn_of_single_layer(spec: str) -> None:
    log.warning("%s sees one layer, because it gets flat vectors: %s", spec, DESCRIBE_LAYERS)


class NodeAggregator:
    """An aggregator with its memory, for the vectors that one node receives.

    `neutral` is the vote of a missing node, see `byzflow.aggregation.participation.aggregate_round`. Use "zero" where
    nodes send updates or gradients, and "own" where they send models and the node's own model comes first.

    A vector of the wrong length, or with NaN or Inf, is rejected and counts as missing; f does not change. A vector of
    another floating dtype, or on another device, is converted.
    """

    _concentration: ConcentrationMonitor | None = None
    _clipping = ClippingWarnings()
    _is_preview = False
    bridges: Collection[NodeId] = ()
    """The neighbours that link this peer to another cluster, for `screened_gossip`."""
    _examples: Mapping[NodeId, float] | None = None  # as in `Rounds`

    def __init__(self, operator: Operator, f: int = 0, neutral: Neutral = "zero", audit: bool = True) -> None:
        self.operator, self.f, self.neutral, self.audit = operator, f, neutral, audit
        self.needs_layers = needs_layers(operator)
        self.layers: Layers | None = None
        """The layers of this node's own model. An aggregator that needs them gets views of the vectors by name."""
        self.state: dict[str, Any] = {}
        self.recorded = False
        """Whether outcomes contain their inputs."""
        self._disagreement = DisagreementMonitor()
        self._concentration = ConcentrationMonitor()
        self._last_result: Tensor | None = None  # the last result, which sets the length for later rounds
        self.members: Collection[NodeId] | None = None
        """The current nodes, if nodes join and leave: the memory then drops those that left long ago."""
        self.sample_weights: Mapping[NodeId, float] = {}
        """The weight of each node, such as its number of samples, for aggregators that use it; 1 by default."""
        self.sizes: Mapping[NodeId, float] | None = None
        """The declared size of each node, see `byzflow.aggregation.declared_sizes`."""
        self.server_loss: Callable[[Tensor], Any] | None = None
        """The server's loss after a step (d,), for an aggregator such as `loss_selection`."""
        self.solver: LinearSolver | None = None
        """Turns each aggregate into the step of the model "linear"."""
        self.description: Description | None = None
        self.round_index = 0
        """The solver needs these two: the description of the data, and the current round, from 0."""

    def aggregate(
        self,
        heard: Heard,
        own: OwnRow = None,
        weights: PerNode = None,
        losses: PerNode = None,
        server: Any = None,
        start: Any = None,
    ) -> Outcome:
        """Return the outcome for the received vectors.

        `own` is the id and the vector of this node, which becomes the first row. `weights` are mixing weights, for an
        aggregator that uses them. `losses` are the losses of the vectors, as models, on the node's own batch. `server`
        is the server's own vector, for an aggregator such as `fltrust`. `start` is the model with which this node
        began the round, for one such as `clamped_gossip`.

        The vectors need the length of `own` or `server`, else of the last result, and get its dtype and device. Without
        these, more than f nodes must agree on the length.
        """
        call = self._prepare_call(heard, own, weights, losses, server, start, keeps_bits=own is None)
        try:
            return self._finish_call(call, aggregate_round(*call.args, **call.options))
        except (NotEnoughSenders, RowsError, SpecError) as problem:
            return self._make_failed_outcome(call, problem)

    async def aggregate_on_pool(
        self,
        pool: Pool,
        heard: Heard,
        own: OwnRow,
        weights: PerNode,
        losses: PerNode,
        server: Any = None,
        start: Any = None,
    ) -> Outcome:
        """Return the outcome of `aggregate`, computed by a worker of the pool. `server_loss` can only run here."""
        if self.server_loss is not None:
            return self.aggregate(heard, own, weights, losses, server, start)
        call = self._prepare_call(heard, own, weights, losses, server, start)
        task = SubTask(aggregate_round, call.args, call.options, name=str(self.operator))
        try:
            return self._finish_call(call, await pool.run_subtask(task))
        except (NotEnoughSenders, RowsError, SpecError) as problem:
            return self._make_failed_outcome(call, problem)

    def preview(self, heard: Heard, server: Any = None) -> Outcome:
        """Return the outcome that `aggregate` would have, with weights. The memory does not change."""
        trial = copy(self)
        trial.audit, trial.recorded, trial._disagreement = True, False, DisagreementMonitor()
        trial._concentration = None
        trial._is_preview = True
        return trial.aggregate(heard, server=server)

    def describe_target(self, honest: Sequence[NodeId], attackers: Sequence[NodeId]) -> Target:
        """Return this aggregator as an attack on the vectors of these honest nodes knows it."""
        state = memory.state_to_extras(self.state, [*honest, *attackers])
        state.pop(SOLVER_STATE, None)
        state.pop(suspects.STATE_KEY, None)
        if self.bridges:
            state["bridges"] = [node in self.bridges for node in (*honest, *attackers)]
        center = self._last_result
        if center is None and "center" in self.operator.vector_names:  # a checkpoint holds only the state
            center = join_layers(state.get("center"))
        return Target("", tuple(honest), state, center)

    def _get_bfloat16_vectors(self, heard: Heard, reference: Any) -> dict[NodeId, Tensor] | None:
        """Return vectors that arrived in 16 bits if the engine can read them in place of float32 copies; else None.

        A ledger stores the copies, and an operator that reads the rows itself expects them.
        """
        reads_rows = self.needs_layers or any(isinstance(stage, RowsOperator) for stage in self.operator.parts)
        if not isinstance(heard.values, QuantizedValues) or self.recorded or reads_rows:
            return None
        is_float32 = reference is None or (reference.dtype == torch.float32 and reference.is_cpu)
        return heard.values.get_bfloat16_vectors() if is_float32 else None

    def _prepare_call(
        self,
        heard: Heard,
        own: OwnRow,
        weights: PerNode,
        losses: PerNode,
        server: Any,
        start: Any,
        keeps_bits: bool = False,
    ) -> _Call:
        reference = own[1] if own is not None else self._last_result if server is None else server
        narrow = self._get_bfloat16_vectors(heard, reference) if keeps_bits else None
        vectors = narrow or ({own[0]: own[1]} if own is not None else {}) | dict(heard.values)
        rows, rejected = _select_matching_vectors(vectors, reference, self.f, converts=not narrow)
        if own is not None and own[0] in rows and not is_finite(rows[own[0]]):
            del rows[own[0]]
            rejected[own[0]] = NOT_FINITE
        if own is not None and own[0] not in rows:
            own = None
        neutral: Neutral = self.neutral if own is not None or self.neutral != "own" else "none"
        extras = memory.state_to_extras(self.state, list(rows))
        extras.pop(SOLVER_STATE, None)
        extras.pop(suspects.STATE_KEY, None)
        if weights is not None and "weights" in self.operator.accepts:
            shares = [weights.get(node, 0.0) for node in rows]
            extras["weights"] = torch.tensor(shares, dtype=torch.float64, device="cpu")
        if self.bridges:
            extras["bridges"] = [node in self.bridges for node in rows]
        if losses is not None:
            extras["losses"] = [losses.get(node, math.inf) for node in rows]
        if server is not None:
            extras[SERVER] = server
        if own is not None and is_valid_vector(start, own[1]):
            extras[ROUND_START] = start.to(own[1])
        if self.server_loss is not None:
            extras[SERVER_LOSS] = self.server_loss
        if self.sample_weights and "sample_weights" in self.operator.accepts:
            extras["sample_weights"] = [self.sample_weights.get(node, 1.0) for node in rows]
        options: dict[str, Any] = {"f": self.f, "neutral": neutral, "audit": self.audit, "extras": extras}
        absent = [*heard.missing, *(node for node in rejected if node in heard.values)]
        if self.sizes is not None:
            options["sizes"] = [self.sizes[node] for node in (*rows, *absent)]
        inputs: Any = list(rows.values())
        if narrow and inputs:
            inputs = _view_as_float32(inputs)
        elif self.needs_layers and inputs:
            if self.layers and count_coordinates(self.layers) == len(inputs[0]):
                inputs = [split_layers(vector, self.layers) for vector in inputs]
                options["extras"] = split_extras(self.operator, extras, self.layers)
            elif not (self.layers and self.operator.needs_matrices):  # else the operator fails, in this round only
                check_single_layer(self.operator)
        return _Call((self.operator, inputs, len(absent)), options, rows, rejected, heard.failed)

    def _finish_call(self, call: _Call, result: Aggregation) -> Outcome:
        record = self._make_ledger_record(call) | {"output": result.value} if self.recorded else None
        solver_state, evidence = self.state.get(SOLVER_STATE, {}), self.state.get(suspects.STATE_KEY, {})
        self.store_state(result.state, call.senders)
        rejected = call.rejected | {call.senders[index]: NOT_FINITE for index in result.rejected}
        shares = {} if result.weights is None else dict(zip(call.senders, result.weights.tolist(), strict=True))
        self._last_result = value = join_layers(result.value)
        if self.neutral == "zero" and self.solver is None and self.audit:  # a solver's gradients cancel each other
            usable = {node: vector for node, vector in call.vectors.items() if node not in rejected}
            sample = _sample_vectors(list(usable.values()))
            known_sizes = self._examples or self.sizes or self.sample_weights
            sizes = [known_sizes.get(node, 1.0) for node in usable]
            screening = self.state if self._has_evidence else None
            evidence = suspects.judge_updates(sample, list(usable), evidence, self.members, sizes, (), screening)
            self._warn_of_clipping(usable, sample)
            if text := self._disagreement.warning(result, self.f, float(compute_norm(value)), sample):
                log.warning(text)
            self._warn_of_concentration(usable)
        if evidence:
            self.state[suspects.STATE_KEY] = evidence
        if self.solver is not None:
            gradients = {str(node): vector for node, vector in call.vectors.items() if node not in rejected}
            value, self.state[SOLVER_STATE] = take_server_step(
                self.solver, value, gradients, solver_state, self.f, self.round_index, self.description
            )
            if FIT in self.state[SOLVER_STATE]:  # the step no longer comes from the aggregate
                shares = {}
        return self._make_outcome(value, result.operator, call, rejected, shares, votes=result.votes, record=record)

    @property
    def _has_evidence(self) -> bool:
        return keeps_evidence(self.operator) and EVIDENCE in self.state

    def store_state(self, state: Mapping[str, Any], senders: Sequence[NodeId]) -> None:
        """Store the state after a call with the vectors of these senders, and log its exclusions and returns."""
        before = self.state
        self.state = memory.index_state_by_node(state, senders, before, self.members)
        if not self._has_evidence or self._is_preview:
            return
        changes = exclusion.describe_changes(before, self.state, senders)
        if self.operator.starts_from_own:
            self.state[EVIDENCE] = exclusion.limit_neighbours(self.state[EVIDENCE])
            for line in changes:  # no warning, since each neighbour would repeat it
                log.info("round %d: at node %s, %s", self.round_index + 1, senders[0], line)
        else:
            for line in changes:
                log.warning("round %d: %s", self.round_index + 1, line)

    def _warn_of_clipping(self, senders: Collection[NodeId], sample: NDArray[Any]) -> None:
        if self._has_evidence and not self._is_preview:
            self._clipping, lines = self._clipping.add_round(self.operator, self.state, senders, sample)
            for line in lines:
                log.warning("%s", line)

    def _warn_of_concentration(self, updates: Mapping[NodeId, Tensor]) -> None:
        if self._concentration is None:
            return
        view_rows = partial(Rows.of, list(updates.values()))
        if text := self._concentration.check_round(self.operator, self.f, list(updates), view_rows):
            log.warning("%s", text)

    def _make_outcome(
        self, value: Any, name: str, call: _Call, rejected: Any, weights: Mapping[NodeId, float], **more: Any
    ) -> Outcome:
        solver = SOLVER_CONVERGED if has_solver_converged(self.state) else SOLVER_RUNNING
        more["solver"] = "" if self.solver is None else solver
        evidence = self.state.get(suspects.STATE_KEY, {})
        more["suspects"] = suspects.list_suspects(evidence, self.members)
        more["unusual"] = suspects.list_unusual(evidence, self.members)
        if self._has_evidence and self.operator.starts_from_own:
            more["suspects"], more["unusual"] = exclusion.judge_neighbours(self.state, [*call.senders, *call.missing])
        more["sizes"] = self.sizes or (self.sample_weights if "sample_weights" in self.operator.accepts else {})
        return Outcome(value, name, weights, rejected, call.missing, **more)

    def _make_ledger_record(self, call: _Call) -> dict[str, Any]:
        operator, rows, missing = call.args
        names = [f"{index:05d} {sender}" for index, sender in enumerate(call.senders)]  # sorted, in the order of rows
        extras = select_extras_with_votes(operator, call.options["extras"], range(len(rows)), len(rows))  # as arrays
        if keeps_evidence(operator) and EVIDENCE in extras:
            extras[EVIDENCE] = stack_evidence(extras[EVIDENCE]).astype(np.float32)
        options = {"neutral": call.options["neutral"], "f": call.options["f"], "extras": extras}
        options["sizes"] = call.options.get("sizes")
        return {"operator": operator, "inputs": dict(zip(names, rows, strict=True)), "missing": missing, **options}

    def _make_failed_outcome(self, call: _Call, problem: Exception) -> Outcome:
        broken = dict.fromkeys(call.senders, NOT_FINITE) if str(problem) == NOTHING_USABLE else {}
        return self._make_outcome(None, str(self.operator), call, call.rejected | broken, {}, problem=str(problem))


@dataclass(frozen=True)
class _Call:
    """The call of one aggregation, and the senders of its rows."""

    args: tuple[Operator, Any, int]
    options: dict[str, Any]
    vectors: dict[NodeId, Tensor]
    rejected: dict[NodeId, str]
    missing: tuple[NodeId, ...]

    @property
    def senders(self) -> list[NodeId]:
        return list(self.vectors)


def _sample_vectors(vectors: list[Tensor]) -> NDArray[Any]:
    coordinates = suspects.choose_coordinates(len(vectors[0]))
    if vectors[0].is_cpu and vectors[0].dtype == torch.float32:  # in a third of the time
        return np.array([vector.numpy(force=True)[coordinates] for vector in vectors])
    sample = torch.stack([vector[coordinates] for vector in vectors])
    return (sample.float() if sample.element_size() < 4 else sample).numpy(force=True)


def _view_as_float32(vectors: list[Tensor]) -> Rows:
    """Return 16-bit vectors as rows whose aggregate is float32, without a copy."""
    rows = Rows.of(vectors)
    return Rows(rows.sources, replace(rows.layout, leaves=(replace(rows.layout.leaves[0], dtype=torch.float32),)))


def _select_matching_vectors(
    values: Mapping[NodeId, Any], reference: Tensor | None, f: int, converts: bool
) -> tuple[dict[NodeId, Tensor], dict[NodeId, str]]:
    """Return the vectors that fit together, and the reasons to reject the others.

    With `converts`, they get one dtype and device.
    """
    vectors = {node: value for node, value in values.items() if is_vector(value)}
    rejected = {node: NO_VECTOR for node in values if node not in vectors}
    if not vectors:
        return {}, rejected
    if reference is None:  # more than f nodes must agree: f malicious ones may be the majority of those present
        length, count = Counter(map(len, vectors.values())).most_common(1)[0]
        if count <= f:
            reason = f"{length} numbers, which no more than f={f} nodes sent"
            return {}, rejected | dict.fromkeys(vectors, reason)
        kinds = Counter((value.dtype, value.device) for value in vectors.values() if len(value) == length)
        dtype, device = kinds.most_common(1)[0][0]
    else:
        length, dtype, device = reference.numel(), reference.dtype, reference.device
    for node, value in vectors.items():
        if len(value) != length:
            rejected[node] = f"{len(value)} numbers, not {length} numbers"
    kept = {node: value for node, value in vectors.items() if node not in rejected}
    return {node: value.to(dtype).to(device) for node, value in kept.items()} if converts else kept, rejected


def has_solver_converged(state: Mapping[str, Any]) -> bool:
    """Return whether the solver in this state of a `NodeAggregator` has found the optimum."""
    return CONVERGED in state.get(SOLVER_STATE, {})


def adapt_to_no_own_row(operator: Operator, f: int) -> Operator:
    """Return the aggregator for a node without a vector of its own: the median, if it would start from that vector."""
    return resolve_aggregator("median", f) if operator.starts_from_own else operator


def is_vector(value: Any) -> bool:
    """Return whether an aggregator can use a value as a row: a dense floating tensor (d,) with d > 0."""
    dense = isinstance(value, Tensor) and value.layout == torch.strided and not value.is_meta
    return dense and value.ndim == 1 and value.is_floating_point() and value.numel() > 0


def is_valid_vector(value: Any, reference: Any) -> bool:
    """Return whether a value is a finite vector, with the length of `reference` if that is a vector."""
    matches = is_vector(value) and (not is_vector(reference) or len(value) == len(reference))
    return matches and is_finite(value)
