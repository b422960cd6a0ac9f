"""The aggregation of partial models.

Clients may send different parts of the model, such as the layers that they train. Each array is then aggregated over
the clients that sent it, and each withstands f malicious ones. If the aggregator needs more clients, the others vote
for no change. An aggregator that judges whole models by the server's loss runs once, and a missing array is unchanged.
The heads or prototypes of single clients show only beside each other, so they are aggregated first, together.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from random import SystemRandom
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.state import State
from byzflow.engine.declared_state import get_sender_state
from byzflow.engine.extras import expand_state, select_extras_with_votes
from byzflow.engine.result import Aggregation, renumber_frozen
from byzflow.engine.run.row_audit import measure_distances
from byzflow.errors import RowsError
from byzflow.layout import Span
from byzflow.rows import Rows, Shifted
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.replies.validation import Reply

Senders = tuple[int, ...]
"""The indices of the replies that hold a part."""
SERVER = "server"
"""The argument of aggregators for the server's own update."""
SAMPLED_SPANS = 64  # the distances in a large model are estimated from so many spans
SPAN_WIDTH = 1 << 11  # coordinates


def aggregate_parts(
    receiver: Receiver, participants: Participants, origin: SentModel, replies: Sequence[Reply], extras: State
) -> Aggregation:
    """Return the update of the arrays that any client sent. With the audit, it always has distances.

    A part is a set of arrays with the same senders, and is aggregated by itself.

    Raises RowsError if no reply can be used, and NotEnoughSenders if the round was too small for the aggregator.
    """
    if not replies:
        raise RowsError("no reply can be used")
    operator = receiver.operator
    parts = group_weights_by_senders(origin, replies)
    models = [reply.arrays for reply in replies]
    everyone = tuple(range(len(replies)))
    if operator.needs_server_loss:  # or a client could have a part to itself, where it is the majority
        parts = {everyone: [name for names in parts.values() for name in names]}
        models = [{**origin.arrays, **arrays} for arrays in models]
    sizes = participants.list_declared_sizes([reply.node_id for reply in replies])
    aggregator = _PartAggregator(receiver, origin, models, participants.max_sampled - len(replies), sizes)
    own_parts, extras = aggregator.average_own_arrays(parts, extras)
    learned = {name for _, result in own_parts for name in result.value}
    results: list[tuple[Senders, Aggregation]] = []
    failures: list[RowsError] = []
    for indices, names in parts.items():
        remaining = [name for name in names if name not in learned]
        if not remaining:
            continue
        try:
            results.append((indices, aggregator.aggregate_part(indices, remaining, extras)))
        except RowsError as error:  # this part stays unchanged: its only sender must not stop the others
            failures.append(error)
    if not results and not own_parts:
        raise failures[0]
    if list(parts) == [everyone]:  # the usual case: all clients sent the same arrays
        return results[0][1]
    faulty = set()
    if failures:
        faulty = {index for index, reply in enumerate(replies) if origin.describe_non_finite_update(reply.arrays)}
    joined = _join_parts(results + own_parts, len(replies), faulty)
    if not get_sender_state(operator):
        return joined
    most, result = max(results or own_parts, key=lambda part: len(part[0]))  # this part gives the state
    return replace(joined, state=expand_state(operator, result.state, most, len(replies), extras))


@dataclass(frozen=True)
class _PartAggregator:
    """The models of a round, and the number of missing ones. Declared `sizes` cover both."""

    receiver: Receiver
    origin: SentModel
    models: Sequence[Mapping[str, NDArray[Any]]]
    missing: int
    sizes: Sequence[float] | None

    def aggregate_part(self, indices: Senders, names: list[str], extras: State) -> Aggregation:
        receiver = self.receiver
        n = len(self.models)
        rows = self.origin.view_updates([self.models[index] for index in indices], names)
        part_extras = select_extras_with_votes(receiver.operator, extras, indices, n)
        if SERVER in part_extras:
            part_extras[SERVER] = {name: part_extras[SERVER][name] for name in names}
        absent = self.missing + n - len(indices)  # the number of clients that did not send this part
        declared = None
        if self.sizes is not None:  # those of the senders come first
            others = sorted(set(range(n + self.missing)) - set(indices))
            declared = [self.sizes[index] for index in [*indices, *others]]
        result = receiver.aggregate_rows(rows, absent, indices, extras=part_extras, sizes=declared)
        if receiver.needs_audit and result.distances is None:
            result = replace(result, distances=_estimate_distances(rows, result.value))
        return result

    def average_own_arrays(
        self, parts: Mapping[Senders, list[str]], extras: State
    ) -> tuple[list[tuple[Senders, Aggregation]], State]:
        """Return the part of the arrays that clients own, if there is one, and the extras with their claims."""
        everyone = tuple(range(len(self.models)))
        max_senders = min(2 * self.receiver.f, len(everyone) - 1)  # beside f owners, f attackers may send an array
        rare = [name for indices, names in parts.items() if len(indices) <= max_senders for name in names]
        owner_state = self.receiver.operator.parts[-1].declare_traits().partial_state
        if not rare or not owner_state:
            return [], extras
        start = self.origin.arrays
        completed = replace(self, models=[{**start, **model} for model in self.models])
        # A declared head may have so few owners that only the whole updates can limit it.
        names = list(self.origin.weights) if self.receiver.heads else rare
        try:
            result = completed.aggregate_part(everyone, names, {**extras, "are_partial": True})
        except RowsError:  # each of their parts then reports its fault
            return [], extras
        if any(name not in result.state for name in owner_state):  # nobody owns an array
            return [], extras
        extras = {**extras, **{name: result.state[name] for name in owner_state}}
        learned = {}
        for name in rare:
            change = result.value[name]
            # An array that has converged needs no votes either.
            if change.any() or all(np.array_equal(model[name], start[name]) for model in completed.models):
                learned[name] = change
        if not learned:
            return [], extras
        return [(everyone, replace(result, value=learned, frozen=()))], extras


def _estimate_distances(rows: Shifted, value: Any) -> Tensor:
    """Return the distances of the updates to the result, (n,). In a large model, random spans give an estimate."""
    result = Rows.of([value])
    d = rows.layout.d
    if d <= 2 * SAMPLED_SPANS * SPAN_WIDTH:
        return measure_distances(rows, result)
    squares = torch.zeros(rows.n, dtype=torch.float64, device="cpu")
    coordinates = 0
    leaf_ends = np.cumsum([leaf.numel for leaf in rows.layout.leaves], dtype=np.int64)
    for _ in range(SAMPLED_SPANS):
        index = SystemRandom().randrange(d)  # numpy's generators take 3 MB to import
        leaf = int(np.searchsorted(leaf_ends, index, side="right"))
        leaf_size = rows.layout.leaves[leaf].numel
        start = index - int(leaf_ends[leaf]) + leaf_size  # the place of `index` within its leaf
        span = Span(leaf, min(start, max(0, leaf_size - SPAN_WIDTH)), min(start + SPAN_WIDTH, leaf_size))
        squares += measure_distances(rows.cut(span), result.cut(span)).square()
        coordinates += span.stop - span.start
    return (squares * d / coordinates).sqrt()


def group_weights_by_senders(sent: SentModel, replies: Sequence[Reply]) -> dict[tuple[int, ...], list[str]]:
    """Return the parts of the model: for each tuple of indices of replies, the weights that exactly these hold."""
    parts: dict[tuple[int, ...], list[str]] = {}
    for name in sent.weights:
        indices = tuple(index for index, reply in enumerate(replies) if name in reply.arrays)
        if indices:
            parts.setdefault(indices, []).append(name)
    return parts


def _join_parts(results: Sequence[tuple[Senders, Aggregation]], n: int, faulty: Collection[int]) -> Aggregation:
    """Return one aggregation of n replies from those of its parts.

    Weights are means over all coordinates. Distances are scaled as if each client had sent all parts. `faulty` are the
    indices of further replies that count as rejected.
    """
    update: dict[str, NDArray[Any]] = {}
    weights, squares, sent_coordinates = (torch.zeros(n, dtype=torch.float64, device="cpu") for _ in range(3))
    rejected = set(faulty)
    for indices, result in results:
        size = sum(values.size for values in result.value.values())
        update |= result.value
        rows = list(indices)
        if result.weights is not None:
            weights[rows] += size * result.weights
        if result.distances is not None:
            squares[rows] += result.distances.square()
        sent_coordinates[rows] += size
        rejected |= {indices[row] for row in result.rejected}
    total = sum(values.size for values in update.values())
    mean_weights = distances = None
    if result.distances is not None:  # the round has an audit
        mean_weights = weights / total
        distances = (squares * total / sent_coordinates).sqrt()
    return replace(
        result,
        value=update,
        n=n - len(rejected),
        weights=mean_weights,
        distances=distances,
        rejected=tuple(sorted(rejected)),
        votes=max(part.votes for _, part in results),
        frozen=tuple(array for rows, part in results for array in renumber_frozen(part.frozen, rows)),
        dropped=tuple(stage for rows, part in results for stage in renumber_frozen(part.dropped, rows)),
    )
