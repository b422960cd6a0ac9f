"""The flat vectors that a node of a federation, or a peer, hands to its receiver."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cache, partial
from logging import getLogger
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.arrays.layers import (
    Layers,
    count_coordinates,
    needs_layers,
    split_extras,
    split_layers,
    view_as_layers,
)
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.aggregation.participation import Neutral, resolve_aggregator
from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.round.updates import RoundUpdates
from byzflow.aggregation.rules.stages import list_inner_operators
from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.declared_state import pack_state
from byzflow.engine.extras import select_extras_with_votes
from byzflow.engine.result import Aggregation
from byzflow.errors import FederationError
from byzflow.operators import ROUND_START, Operator
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.records.record import RoundRecord
from byzflow.registry.plugins import is_built_in
from byzflow.rows import Rows
from byzflow.upgrade.states import RemovedPart

log = getLogger("byzflow")
OwnRow = tuple[NodeId, Any] | None
PerNode = Mapping[NodeId, float] | None
NOT_FINITE, NO_VECTOR = "NaN or Inf", "no vector of floating numbers"
OWN_NOT_FINITE = "its own model holds NaN or Inf"
NORM_ALLOWANCES = "norm_allowances"
DESCRIBE_LAYERS = "give the nodes a method describe_layers() that returns the shapes in their vectors by name"
VectorAggregator = RemovedPart
"""The pickle of a `GossipPeer` of 0.15 names it."""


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
        if is_built_in(stage):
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


class VectorUpdates(RoundUpdates):
    """The usable vectors of one round, and the reasons to reject the others.

    They need the length of `own`, which becomes the first row, or else of `reference`. A vector of another length, or
    with NaN or Inf, counts as missing; f does not change. One of another floating dtype, or on another device, is
    converted. With `splits`, the aggregator gets the `layers`.
    """

    result: Aggregation | None = None
    """Set if a pool has computed it."""
    overflow_reason = NOT_FINITE  # reports count it as a divergence
    is_monitored = False
    examples_by_node: Mapping[NodeId, float] = {}
    """For the monitor."""

    def __init__(
        self,
        receiver: Receiver,
        heard: Heard,
        own: OwnRow,
        reference: Any,
        neutral: Neutral,
        layers: Layers | None,
        splits: bool,
        sizes: PerNode = None,
    ) -> None:
        self._receiver = receiver
        self._model_layers = layers or {}
        self.missing = heard.failed
        reference = reference if own is None else own[1]
        vectors = ({own[0]: own[1]} if own is not None else {}) | dict(heard.values)
        self.vectors, self.rejected = _select_matching_vectors(vectors, reference, receiver.f)
        if own is not None and own[0] in self.vectors and not is_finite(self.vectors[own[0]]):
            del self.vectors[own[0]]
            self.rejected[own[0]] = NOT_FINITE
        self.senders = list(self.vectors)
        self._own = own[1] if own is not None and own[0] in self.vectors else None
        absent = [*heard.missing, *(node for node in self.rejected if node in heard.values)]
        self._num_absent = len(absent)
        self.extras: dict[str, Any] = {}
        self._options: dict[str, Any] = {"neutral": "none" if neutral == "own" and self._own is None else neutral}
        if sizes is not None:
            self._options["sizes"] = [sizes[node] for node in (*self.senders, *absent)]
        self._rows: Any = list(self.vectors.values())
        self._layers = _choose_layers(receiver.operator, layers, self._rows[0]) if splits and self._rows else None
        if self._layers:
            self._rows = view_as_layers(self._rows, self._layers)

    @property
    def args(self) -> tuple[Operator, Any, int]:
        """The first arguments of `aggregate_round`, with plain rows that a pool can send and a ledger can store."""
        rows = self._rows
        if self._layers:
            rows = [split_layers(vector, self._layers) for vector in self.vectors.values()]
        return self._receiver.operator, rows, self._num_absent

    def add_mixing(self, weights: PerNode, start: Any) -> None:
        """Add a peer's mixing weights, and the model with which it began the round."""
        if weights is not None and "weights" in self._receiver.operator.accepts:
            shares = [weights.get(node, 0.0) for node in self.senders]
            self.extras["weights"] = torch.tensor(shares, dtype=torch.float64, device="cpu")
        if self._own is not None and is_valid_vector(start, self._own):
            self.extras[ROUND_START] = start.to(self._own)

    def add_by_sender(self, name: str, values: Mapping[NodeId, Any], default: Any) -> None:
        self.extras[name] = [values.get(node, default) for node in self.senders]

    def add_extras(self, extras: Mapping[str, Any]) -> dict[str, Any]:
        """Add the receiver's extras to those of the call, and return the options of `aggregate_round`."""
        extras = {**extras, **self.extras}
        self.extras = split_extras(self._receiver.operator, extras, self._layers) if self._layers else extras
        return self._options | {"extras": self.extras}

    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        return self.result or self._receiver.aggregate_rows(self._rows, self._num_absent, **self.add_extras(extras))

    def observe(self, rows: Sequence[int]) -> Observation | None:
        if not self.is_monitored:
            return None
        senders = [self.senders[row] for row in rows]
        vectors = [self.vectors[node] for node in senders]
        layers = [math.prod(shape) for shape in self._model_layers.values()]
        sample, _ = sample_updates([[vector] for vector in vectors], layers=layers)
        sizes = [self.examples_by_node.get(node, 1.0) for node in senders]
        return Observation(senders, sample, partial(Rows.of, vectors), sizes)

    def describe_fault(self, row: int) -> str:
        return "" if is_finite(self.vectors[self.senders[row]]) else NOT_FINITE

    def list_weights(self, record: RoundRecord) -> dict[NodeId, float]:
        """Return the weights of a round, with 0 for each vector that was not finite."""
        return dict.fromkeys(self.senders, 0.0) | dict(record.weights) if record.weights else {}

    def make_ledger_record(self) -> dict[str, Any]:
        operator, rows, missing = self.args
        names = [f"{index:05d} {sender}" for index, sender in enumerate(self.senders)]  # sorted, in the order of rows
        extras = select_extras_with_votes(operator, self.extras, range(len(rows)), len(rows))  # as arrays
        options = {"neutral": self._options["neutral"], "f": self._receiver.f, "extras": pack_state(operator, extras)}
        options["sizes"] = self._options.get("sizes")
        return {"operator": operator, "inputs": dict(zip(names, rows, strict=True)), "missing": missing, **options}


def _choose_layers(operator: Operator, layers: Layers | None, vector: Tensor) -> Layers | None:
    """Return a node's layers if they fit the vectors."""
    if layers and count_coordinates(layers) == len(vector):
        return layers
    if not (layers and operator.needs_matrices):  # else the operator fails, in this round only
        check_single_layer(operator)
    return None


def _select_matching_vectors(
    values: Mapping[NodeId, Any], reference: Tensor | None, f: int
) -> tuple[dict[NodeId, Tensor], dict[NodeId, str]]:
    """Return the vectors that fit together, in one dtype and on one device, and the reasons to reject the others."""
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
    kept = {}
    for node, value in vectors.items():
        if value.numel() != length:
            rejected[node] = f"{len(value)} numbers, not {length} numbers"
        elif value.dtype != dtype or value.device != device:
            kept[node] = value.to(dtype).to(device)
        else:
            kept[node] = value
    return kept, rejected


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
