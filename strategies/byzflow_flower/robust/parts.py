"""The aggregation of partial models.

Clients may send different parts of the model, such as the layers that they train. Each array is then aggregated over
the clients that sent it, and each withstands f malicious ones. If the aggregator needs more clients, the others vote
for no change. An aggregator that judges whole models by the server's loss runs once, and a missing array is unchanged.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from random import SystemRandom
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.round_runner import RoundRunner
from byzflow.aggregation.state import State
from byzflow.engine.declared_state import get_sender_state
from byzflow.engine.extras import expand_state, select_extras_with_votes
from byzflow.engine.result import Aggregation, renumber_frozen
from byzflow.engine.row_audit import measure_distances
from byzflow.errors import RowsError
from byzflow.layout import Span
from byzflow.rows import Rows, Shifted
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.participants import Participants
from byzflow_flower.robust.replies import Reply

SERVER = "server"
"""The argument of aggregators for the server's own update."""
SAMPLED_SPANS = 64  # the distances in a large model are estimated from so many spans
SPAN_WIDTH = 1 << 11  # coordinates


def aggregate_parts(
    runner: RoundRunner, participants: Participants, origin: SentModel, replies: Sequence[Reply], extras: State
) -> Aggregation:
    """Return the update of the arrays that any client sent. With the audit, it always has distances.

    A part is a set of arrays with the same senders, and is aggregated by itself.

    Raises RowsError if no reply can be used, and NotEnoughSenders if the round was too small for the aggregator.
    """
    if not replies:
        raise RowsError("no reply can be used")
    operator = runner.operator
    missing = participants.max_sampled - len(replies)
    sizes = participants.list_declared_sizes([reply.node_id for reply in replies])
    parts = group_weights_by_senders(origin, replies)
    models = [reply.arrays for reply in replies]
    if operator.needs_server_loss:  # or a client could have a part to itself, where it is the majority
        parts = {tuple(range(len(replies))): [name for names in parts.values() for name in names]}
        models = [{**origin.arrays, **arrays} for arrays in models]
    results: dict[tuple[int, ...], Aggregation] = {}
    failures: list[RowsError] = []
    for indices, names in parts.items():
        rows = origin.view_updates([models[index] for index in indices], names)
        part_extras = select_extras_with_votes(operator, extras, indices, len(replies))
        if SERVER in part_extras:
            part_extras[SERVER] = {name: part_extras[SERVER][name] for name in names}
        absent = missing + len(replies) - len(indices)  # the number of clients that did not send this part
        declared = None
        if sizes is not None:  # those of the senders come first
            others = sorted(set(range(len(replies) + missing)) - set(indices))
            declared = [sizes[index] for index in [*indices, *others]]
        try:
            result = runner.aggregate_rows(rows, absent, extras=part_extras, sizes=declared)
        except RowsError as error:  # this part stays unchanged: its only sender must not stop the others
            failures.append(error)
            continue
        if runner.needs_audit and result.distances is None:
            result = replace(result, distances=_estimate_distances(rows, result.value))
        results[indices] = result
    if not results:
        raise failures[0]
    if len(parts) == 1 and len(indices) == len(replies):  # the usual case: all clients sent the same arrays
        return result
    faulty = set()
    if failures:
        faulty = {index for index, reply in enumerate(replies) if origin.describe_non_finite_update(reply.arrays)}
    joined = _join_parts(results, len(replies), faulty)
    if not get_sender_state(operator):
        return joined
    most = max(results, key=len)  # the part with the most senders gives the state
    return replace(joined, state=expand_state(operator, results[most].state, most, len(replies), extras))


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


def _join_parts(results: Mapping[tuple[int, ...], Aggregation], n: int, faulty: Collection[int]) -> Aggregation:
    """Return one aggregation of n replies from those of its parts, which are keyed by the indices of their senders.

    Weights are means over all coordinates. Distances are scaled as if each client had sent all parts. `faulty` are the
    indices of further replies that count as rejected.
    """
    update: dict[str, NDArray[Any]] = {}
    weights, squares, sent_coordinates = (torch.zeros(n, dtype=torch.float64, device="cpu") for _ in range(3))
    rejected = set(faulty)
    for indices, result in results.items():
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
        votes=max(part.votes for part in results.values()),
        frozen=tuple(array for rows, part in results.items() for array in renumber_frozen(part.frozen, rows)),
        dropped=tuple(stage for rows, part in results.items() for stage in renumber_frozen(part.dropped, rows)),
    )
