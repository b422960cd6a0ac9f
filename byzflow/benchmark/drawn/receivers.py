"""One round of the server, or of one peer. It aggregates, keeps its state and finds suspects as a `Federation` does."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from byzflow.aggregation.arrays.layers import join_layers, split_extras, split_layers
from byzflow.aggregation.participation import Neutral
from byzflow.aggregation.state import ByNode
from byzflow.aggregation.validation.server_loss import SERVER_LOSS
from byzflow.benchmark.drawn.clients import Clients
from byzflow.benchmark.drawn.data import Samples
from byzflow.errors import FederationError
from byzflow.federation.rounds.aggregation import NodeAggregator, Outcome
from byzflow.operators import ROUND_START, Operator, takes_round_start
from byzflow.peers.network.messages import Heard

AT_SITES = "sites"
WITHOUT_F = "without f"
"""Validation data at the server, whose aggregator tolerates any minority of the clients that a round asked."""
Vectors = Mapping[Any, Tensor]
"""By sender: updates for a server, and models in gossip."""


def make_aggregator(clients: Clients, operator: Operator, max_validated: int | None = None) -> NodeAggregator:
    """Return the aggregator of the server, or of one peer."""
    neutral: Neutral = "own" if clients.task.topology else "zero"
    aggregator = NodeAggregator(operator, operator.declared, neutral, max_validated=max_validated)
    aggregator.layers = clients.layers
    if not clients.task.topology:  # `Robust` always has named arrays, and the clients' numbers of examples
        aggregator.needs_layers = True
        aggregator.examples = dict(enumerate(clients.sizes))
    return aggregator


@dataclass(frozen=True)
class Receiver:
    """The inputs of one aggregation. In `vectors`, omniscient attackers still have their honest ones."""

    clients: Clients
    aggregator: NodeAggregator
    round: int
    start: Tensor
    """The receiver's model at the start of the round."""
    vectors: Vectors
    missing: tuple[int, ...]
    has_validation: bool | str = False
    """True for data at the server, AT_SITES or WITHOUT_F."""
    node: int | None = None
    """The peer, whose own model is the first vector; None for the server."""
    weights: Mapping[Any, float] | None = None
    gains: Tensor | None = None
    """The factor by which the server's optimizer multiplies each coordinate."""

    def aggregate(self, attacks: Vectors) -> Outcome:
        """Return the outcome with these vectors of attackers. Raises FederationError if the aggregator fails."""
        outcome = self._call_aggregator(attacks)
        if outcome.value is None and not self._has_diverged(outcome, attacks):  # that is a result, and no error
            raise FederationError(outcome.problem)
        return outcome

    def _has_diverged(self, outcome: Outcome, attacks: Vectors) -> bool:
        """Return whether an update has NaN or Inf, or the validation loss overflows with one."""
        if outcome.rejected:
            return True
        loss = self.aggregator.server_loss
        if loss is None:
            return False
        updates = {**self.vectors, **attacks}.values()
        return not all(math.isfinite(loss(update)) for update in updates)

    def collect_extras(self, honest: list[int], attackers: list[int]) -> dict[str, Any]:
        """Return the aggregator's state and other arguments, as the `against_state` of an attack."""
        operator = self.aggregator.operator
        extras = dict(self.aggregator.describe_target(honest, attackers).state or {})
        if self.weights is not None and "weights" in operator.accepts:
            extras["weights"] = [self.weights[node] for node in honest + attackers]
        if takes_round_start(operator):
            extras[ROUND_START] = self.start
        if losses := self._collect_losses(self.vectors):
            extras["losses"] = [losses[node] for node in honest + attackers]
        if self.has_validation:
            extras[SERVER_LOSS] = partial(self._compute_update_loss, self.clients.attackers_samples)
        return split_extras(operator, extras, self.clients.layers) if self.aggregator.needs_layers else extras

    def to_row(self, vector: Tensor | None) -> Any:
        """Return a vector in the form in which the aggregator gets it."""
        return split_layers(vector, self.clients.layers) if self.aggregator.needs_layers else vector

    def get_update(self, sender: int) -> Tensor:
        """Return the step by which a sender would move this receiver."""
        return self.vectors[sender] if self.node is None else self.vectors[sender] - self.start

    def _call_aggregator(self, attacks: Vectors) -> Outcome:
        aggregator = self.aggregator
        vectors = {**self.vectors, **attacks}
        losses = self._collect_losses(vectors)
        own = None if self.node is None else (self.node, vectors.pop(self.node))
        start = self.start if takes_round_start(aggregator.operator) else None
        if self.has_validation:
            clients = self.clients
            samples = clients.validators_samples if self.has_validation == AT_SITES else clients.data.validation
            aggregator.server_loss = partial(self._compute_update_loss, samples)
        if aggregator.operator.declare_traits().raises_f:  # `Robust` passes these facts, and a `Federation` does not
            examples = ByNode(enumerate(self.clients.sizes))
            aggregator.receiver.store_entries({"reported_examples": examples, "model_norm": float(self.start.norm())})
        facts = aggregator.describe_round(self.round)
        return aggregator.aggregate(Heard(vectors, self.missing), own, self.weights, losses, start=start, facts=facts)

    def _collect_losses(self, vectors: Vectors) -> Mapping[Any, float] | None:
        """Return the losses of the received models on a peer's own batch."""
        if self.node is None or "losses" not in self.aggregator.operator.accepts:
            return None
        x, y = self.clients.read_batches(self.round, [self.node])
        return {node: self.clients.compute_loss(model, (x[0, 0], y[0, 0])) for node, model in vectors.items()}

    def _compute_update_loss(self, samples: Samples, update: Any) -> float:
        """Return the loss of the model plus an update. As in `Robust`, the server's optimizer has no part in it."""
        return self.clients.compute_loss(self.start + join_layers(update), samples)
