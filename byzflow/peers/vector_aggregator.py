"""Aggregation at one node, with the aggregator's memory and the senders of the vectors."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from logging import getLogger
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.attack_extras import list_inner_operators
from byzflow.aggregation.exclusion import can_exclude, list_damped, list_exclusions
from byzflow.aggregation.layers import (
    Layers,
    count_coordinates,
    join_layers,
    needs_layers,
    split_extras,
    split_layers,
    view_as_layers,
)
from byzflow.aggregation.monitor import Observation
from byzflow.aggregation.monitor_sample import sample_updates
from byzflow.aggregation.participation import Neutral, aggregate_round, resolve_aggregator
from byzflow.aggregation.round_runner import Findings, RoundRunner
from byzflow.aggregation.round_updates import RoundUpdates
from byzflow.aggregation.server_round import RoundResult, run_round, skip_round
from byzflow.aggregation.state import ByNode, State
from byzflow.common.numerics import is_finite
from byzflow.engine.declared_state import Exclusion, pack_state
from byzflow.engine.extras import select_extras_with_votes
from byzflow.engine.result import Aggregation
from byzflow.errors import FederationError, RowsError, SpecError
from byzflow.operators import ROUND_START, Operator, RowsOperator
from byzflow.peers.network.messages import SERVER, Heard, NodeId
from byzflow.peers.network.quantized import QuantizedValues
from byzflow.registry.plugins import OWN_PACKAGES
from byzflow.rows import Rows
from byzflow.verdicts.evidence import SENTENCES, Source
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

log = getLogger("byzflow")
OwnRow = tuple[NodeId, Any] | None
PerNode = Mapping[NodeId, float] | None
NOT_FINITE, NO_VECTOR = "NaN or Inf", "no vector of floating numbers"
OWN_NOT_FINITE = "its own model holds NaN or Inf"
NORM_ALLOWANCES = "norm_allowances"
EXCLUDED_ROUNDS = "excluded rounds"
# With sizes of up to 10 to 1 and four neighbours, healthy models lagged by up to 2.4 of the receiver's steps.
MAX_LAG_STEPS = 3.0
LAGS = "a neighbour excludes it, but its model may only lag behind, as with fewer local steps"
LagVote = tuple[NodeId, float, str]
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
    excluded: Mapping[NodeId, str] = field(default_factory=dict)
    trusted: tuple[NodeId, ...] | None = None
    validation: str | None = None
    basis: Basis = field(default_factory=Basis, compare=False)
    """These eight are as in `RoundReport`."""
    lag_votes: Sequence[LagVote] = field(default=(), repr=False, compare=False)


def check_single_layer(operator: Operator) -> None:
    """Raise FederationError, or warn, if an aggregator needs layers and gets vectors without them."""
    if operator.needs_matrices:
        raise FederationError(f"{operator} needs weight matrices, and got flat vectors: {DESCRIBE_LAYERS}")
    if needs_layers(operator):
        _warn_of_single_layer(str(operator))


def list_model_warnings(operator: Operator) -> list[str]:
    """Return a warning for each plugin in a peer's aggregator that does not declare that it can mix models."""
    warnings = []
    for stage in operator.parts:
        if stage.shift_invariant or stage.starts_from_own:
            continue
        if type(stage).__module__.partition(".")[0] in OWN_PACKAGES:
            for inner in list_inner_operators(stage):
                warnings += list_model_warnings(inner)
        else:
            warnings.append(
                f"in gossip, {stage.name} gets whole models, not updates, and their norms and angles hardly differ: "
                "compare distances between them, and declare shift_invariant = True"
            )
    return warnings


@cache  # once, and not for each node
def _warn_of_single_layer(spec: str) -> None:
    log.warning("%s sees one layer, because it gets flat vectors: %s", spec, DESCRIBE_LAYERS)


class VectorAggregator(RoundRunner):
    """The rounds of one node, whose senders send flat vectors.

    `neutral` is the vote of a missing node, see `byzflow.aggregation.participation.aggregate_round`. Use "zero" where
    nodes send updates or gradients, and "own" where they send models and the node's own model comes first.

    A vector of the wrong length, or with NaN or Inf, is rejected and counts as missing; f does not change. A vector of
    another floating dtype, or on another device, is converted. `server_loss` takes a step, (d,).
    """

    _always_shares_state = True  # with previews and checkpoints
    last_weights: Mapping[NodeId, float] = {}
    bridges: Collection[NodeId] = ()
    """The neighbours that link this peer to another cluster, for `screened_gossip`."""
    norm_allowances: Mapping[NodeId, float] = {}
    """Those above 1, for `adaptive_gossip`."""
    _examples: Mapping[NodeId, float] | None = None  # as in `Rounds`
    _distant: frozenset[NodeId] | None = None  # excluded neighbours that no lag explains; None if none can lag
    lag_votes: Sequence[LagVote] = ()
    """Each neighbour that only a possible lag keeps from being suspect, with this peer's vote and the evidence."""

    def __init__(self, operator: Operator, f: int = 0, neutral: Neutral = "zero", audit: bool = True) -> None:
        super().__init__(operator, f)
        self.neutral = neutral
        self.audit = audit
        self.needs_layers = needs_layers(operator)
        self.layers: Layers | None = None
        """The layers of this node's own model. An aggregator that needs them gets views of the vectors by name."""
        self.recorded = False
        """Whether outcomes contain their inputs."""
        self._last_result: Tensor | None = None  # the last result, which sets the length for later rounds
        self.sample_weights: Mapping[NodeId, float] = {}
        """The weight of each node, such as its number of samples, for aggregators that use it; 1 by default."""
        self.sizes: Mapping[NodeId, float] | None = None
        """The declared size of each node, see `byzflow.aggregation.declared_sizes`."""

    @property
    def is_monitored(self) -> bool:
        return self.neutral == "zero" and self.audit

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
        return self._run_call(VectorCall(self, heard, own, weights, losses, server, start, keeps_bits=own is None))

    def store_state(self, state: State, senders: Sequence[Any]) -> dict[Any, Exclusion] | None:
        exclusions = super().store_state(state, senders)
        if exclusions is not None and self.neutral == "own" and not self.operator.starts_from_own:
            before = self.state.get(EXCLUDED_ROUNDS, {})
            absent = {node: before[node] for node in before.keys() - set(senders)}
            self.state[EXCLUDED_ROUNDS] = ByNode(absent | {node: before.get(node, 0) + 1 for node in exclusions})
        return exclusions

    def measure_lag(self, models: Mapping[NodeId, Any], own: Tensor, start: Tensor) -> None:
        """Note the excluded neighbours that are too far away for a lag. Call it before a round on a sparse graph.

        There, peers start a round from different models. One that is behind points backwards, as an attack does.
        """
        distant = set(self.list_exclusions(self._distant or ()))
        for node in self.list_exclusions(models).keys() - distant:
            if is_valid_vector(models[node], own) and is_valid_vector(start, own):
                origin = start.to(own)
                if models[node].to(own).dist(origin) > MAX_LAG_STEPS * own.dist(origin):
                    distant.add(node)
        self._distant = frozenset(distant)

    def judge_nodes(self, neighbours: Iterable[Any] = ()) -> Findings:
        """Return the findings. A peer has no monitor, so it reports lasting exclusions and dampings itself."""
        neighbours = list(neighbours)
        is_gossip_rule = self.operator.starts_from_own  # the others leave it to their host to ignore brief exclusions
        exclusions = list_exclusions(self.operator, self.state, neighbours) if self.neutral == "own" else None
        if self.neutral != "own" or not can_exclude(self.operator) or (is_gossip_rule and exclusions is None):
            return super().judge_nodes()
        rounds = self.state.get(EXCLUDED_ROUNDS, {})
        excluded, suspects, unusual = {}, {}, {}
        self.lag_votes = votes = []
        for node, exclusion in (exclusions or {}).items():
            excluded[node] = exclusion.reason
            is_lasting = is_gossip_rule or rounds.get(node, 0) >= MIN_COMPARED_ROUNDS
            may_lag = self._distant is not None and node not in self._distant and exclusion.agreement is not None
            if not (exclusion.is_strong and is_lasting):
                unusual[node] = f"a neighbour excludes it, because {exclusion.reason}"
            elif may_lag:
                unusual[node] = LAGS
                votes.append((node, 1 / len(neighbours), exclusion.reason))
            else:
                suspects[node] = exclusion.reason
        for node in list_damped(self.operator, self.state, neighbours):
            if node not in excluded:
                unusual[node] = SENTENCES[Source.DRIFT]
        return Findings(excluded, suspects, unusual, None, {})

    def _get_bfloat16_vectors(self, heard: Heard, reference: Any) -> dict[NodeId, Tensor] | None:
        """Return vectors that arrived in 16 bits if the engine can read them in place of float32 copies; else None.

        A ledger stores the copies, and an operator that reads the rows itself expects them.
        """
        reads_rows = self.needs_layers or any(isinstance(stage, RowsOperator) for stage in self.operator.parts)
        if not isinstance(heard.values, QuantizedValues) or self.recorded or reads_rows:
            return None
        is_float32 = reference is None or (reference.dtype == torch.float32 and reference.is_cpu)
        return heard.values.get_bfloat16_vectors() if is_float32 else None

    def _choose_layers(self, vectors: list[Tensor]) -> Layers | None:
        """Return this node's layers if the aggregator needs them, and if they fit the vectors."""
        if not self.needs_layers or not vectors:
            return None
        if self.layers and count_coordinates(self.layers) == len(vectors[0]):
            return self.layers
        if not (self.layers and self.operator.needs_matrices):  # else the operator fails, in this round only
            check_single_layer(self.operator)
        return None

    def _run_call(self, call: VectorCall) -> Outcome:
        try:
            return self._make_outcome(call, run_round(self, call))
        except (RowsError, SpecError) as problem:  # of an operator's settings, or of the solver
            return self._make_outcome(call, skip_round(self, call, problem))

    def _make_outcome(self, call: VectorCall, result: RoundResult) -> Outcome:
        rejected = call.rejected | {call.senders[row]: NOT_FINITE for row in result.rejected}
        more = result.findings._asdict()
        value = None
        name = str(self.operator)
        shares: dict[NodeId, float] = {}
        step = result.step
        if step is not None:
            name = step.operator
            more["votes"] = step.votes
            if self.recorded:
                more["record"] = call.make_ledger_record() | {"output": step.value}
            if step.weights is not None:
                shares = dict.fromkeys(call.senders, 0.0) | result.weights
            self._last_result = value = join_layers(step.value)
            self.last_weights = shares
        more["sizes"] = self.sizes or (self.sample_weights if "sample_weights" in self.operator.accepts else {})
        more["lag_votes"] = self.lag_votes
        more["trusted"] = self.list_trusted()
        return Outcome(value, name, shares, rejected, tuple(call.missing), problem=result.problem, **more)


class VectorCall(RoundUpdates):
    """The usable vectors of one round, as the arguments of `aggregate_round`, and the reasons to reject the others."""

    step: Aggregation | None = None
    """Set if a pool has computed it."""

    def __init__(
        self,
        receiver: VectorAggregator,
        heard: Heard,
        own: OwnRow,
        weights: PerNode,
        losses: PerNode,
        server: Any,
        start: Any,
        keeps_bits: bool = False,
    ) -> None:
        self.receiver = receiver
        self.missing = heard.failed
        reference = own[1] if own is not None else receiver._last_result if server is None else server
        narrow = receiver._get_bfloat16_vectors(heard, reference) if keeps_bits else None
        vectors = narrow or ({own[0]: own[1]} if own is not None else {}) | dict(heard.values)
        self.vectors, self.rejected = _select_matching_vectors(vectors, reference, receiver.f, converts=not narrow)
        if own is not None and own[0] in self.vectors and not is_finite(self.vectors[own[0]]):
            del self.vectors[own[0]]
            self.rejected[own[0]] = NOT_FINITE
        self.senders = list(self.vectors)
        self._own = own[1] if own is not None and own[0] in self.vectors else None
        neutral = "none" if receiver.neutral == "own" and self._own is None else receiver.neutral
        self.options: dict[str, Any] = {"f": receiver.f, "neutral": neutral, "audit": receiver.audit, "extras": {}}
        absent = [*heard.missing, *(node for node in self.rejected if node in heard.values)]
        if receiver.sizes is not None:
            self.options["sizes"] = [receiver.sizes[node] for node in (*self.senders, *absent)]
        rows: Any = list(self.vectors.values())
        self.layers = receiver._choose_layers(rows)
        if narrow and rows:
            rows = _view_as_float32(rows)
        elif self.layers:
            rows = view_as_layers(rows, self.layers)
        self._operator = receiver.operator
        self._rows = rows
        self._absent_count = len(absent)
        self._is_split = bool(self.layers) and not narrow
        self._add_inputs(weights, losses, server, start)

    @property
    def args(self) -> tuple[Operator, Any, int]:
        """The first arguments of `aggregate_round`, with plain rows that a pool can send and a ledger can store."""
        rows = self._rows
        if self._is_split and self.layers:
            rows = [split_layers(vector, self.layers) for vector in self.vectors.values()]
        return self._operator, rows, self._absent_count

    def _add_inputs(self, weights: PerNode, losses: PerNode, server: Any, start: Any) -> None:
        receiver = self.receiver
        extras = self.options["extras"]
        if weights is not None and "weights" in receiver.operator.accepts:
            shares = [weights.get(node, 0.0) for node in self.senders]
            extras["weights"] = torch.tensor(shares, dtype=torch.float64, device="cpu")
        if receiver.bridges:
            extras["bridges"] = [node in receiver.bridges for node in self.senders]
        if receiver.norm_allowances:
            extras[NORM_ALLOWANCES] = [receiver.norm_allowances.get(node, 1.0) for node in self.senders]
        if losses is not None:
            extras["losses"] = [losses.get(node, math.inf) for node in self.senders]
        if server is not None:
            extras[SERVER] = server
        if self._own is not None and is_valid_vector(start, self._own):
            extras[ROUND_START] = start.to(self._own)
        if receiver.sample_weights and "sample_weights" in receiver.operator.accepts:
            extras["sample_weights"] = [receiver.sample_weights.get(node, 1.0) for node in self.senders]

    def add_extras(self, extras: Mapping[str, Any]) -> dict[str, Any]:
        """Add the receiver's extras to those of the call, and return the options."""
        extras = {**extras, **self.options["extras"]}
        self.options["extras"] = split_extras(self._operator, extras, self.layers) if self.layers else extras
        return self.options

    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        return self.step or aggregate_round(self._operator, self._rows, self._absent_count, **self.add_extras(extras))

    def observe(self, rows: Sequence[int]) -> Observation | None:
        receiver = self.receiver
        if not receiver.is_monitored:
            return None
        senders = [self.senders[row] for row in rows]
        vectors = [self.vectors[node] for node in senders]
        sizes = receiver._examples or receiver.sizes or receiver.sample_weights
        layers = [math.prod(shape) for shape in (receiver.layers or {}).values()]
        sample, _ = sample_updates([[vector] for vector in vectors], layers=layers)
        return Observation(senders, sample, partial(Rows.of, vectors), [sizes.get(node, 1.0) for node in senders])

    def describe_fault(self, row: int) -> str:
        return "" if is_finite(self.vectors[self.senders[row]]) else NOT_FINITE

    def make_ledger_record(self) -> dict[str, Any]:
        operator, rows, missing = self.args
        names = [f"{index:05d} {sender}" for index, sender in enumerate(self.senders)]  # sorted, in the order of rows
        extras = select_extras_with_votes(operator, self.options["extras"], range(len(rows)), len(rows))  # as arrays
        options = {"neutral": self.options["neutral"], "f": self.options["f"], "extras": pack_state(operator, extras)}
        options["sizes"] = self.options.get("sizes")
        return {"operator": operator, "inputs": dict(zip(names, rows, strict=True)), "missing": missing, **options}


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
