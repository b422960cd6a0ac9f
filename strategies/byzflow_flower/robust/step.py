"""One robust update from the replies of a round, with the share of each client.

Clients may send different parts of the model, such as the layers that they train. Each array is then aggregated over
the clients that sent it, and each withstands f malicious ones. If the aggregator needs more clients, the others vote
for no change.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from random import SystemRandom
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from numpy.typing import NDArray
from torch import Tensor

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.state import ByNode
from byzflow.engine.extras import with_votes
from byzflow.engine.result import Aggregation
from byzflow.engine.row_audit import distances
from byzflow.errors import FederationError, RowsError
from byzflow.layout import Span
from byzflow.rows import Rows, Shifted
from byzflow_flower.arrays.npy import BadArray
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.replies import Reply

SERVER = "server"
"""The argument of aggregators for the server's own update."""
PLACES, WIDE = 64, 1 << 11  # where distances are looked at in a large model, and how many coordinates there


def robust_step(
    operator: byzflow.Operator,
    f: int,
    sent: SentModel,
    replies: Sequence[Reply],
    missing: int,
    extras: Mapping[str, Any],
    audit: bool = True,
    sizes: Sequence[float] | None = None,
) -> Aggregation:
    """Aggregate the updates of a round's replies; `missing` clients sent none that can be used.

    Its value has the arrays that somebody sent. With `audit` its distances are always there. Raises RowsError if no
    reply can be used, and NotEnoughSenders if the round was too small for the aggregator. `sizes` are declared:
    one for each reply, and then one for each missing client.
    """
    if not replies:
        raise RowsError("no reply can be used")
    parts = _parts(sent, replies)
    results: dict[tuple[int, ...], Aggregation] = {}
    failures: list[RowsError] = []
    for places, names in parts.items():
        rows = sent.updates([replies[place].arrays for place in places], names)
        own = with_votes(operator, extras, places, len(replies))
        if SERVER in own:
            own[SERVER] = {name: own[SERVER][name] for name in names}
        absent = missing + len(replies) - len(places)
        order = [*places, *sorted(set(range(len(replies) + missing)) - set(places))]
        declared = None if sizes is None else [sizes[place] for place in order]
        try:
            result = aggregate_round(operator, rows, absent, f=f, audit=audit, extras=own, sizes=declared)
        except RowsError as error:  # this part stays as it is: a client that sends it alone must not stop the others
            failures.append(error)
            continue
        if audit and result.distances is None:
            result = replace(result, distances=_distances(rows, result.value))
        results[places] = result
    if not results:
        raise failures[0]
    if len(parts) == 1 and len(places) == len(replies):
        return result
    faulty = {place for place, reply in enumerate(replies) if failures and sent.fault(reply.arrays)}
    return _join_parts(results, len(replies), faulty)


def server_update_of(
    train: Callable[[ArrayRecord], ArrayRecord], model: ArrayRecord, sent: SentModel
) -> dict[str, NDArray[Any]]:
    """Return the update of the server itself, which may train a part of the model. Raises FederationError."""
    returned = train(model.copy())
    try:
        if not isinstance(returned, ArrayRecord):
            raise BadArray(f"got {type(returned).__name__}, not an ArrayRecord")
        arrays = sent.read(ArrayRecord({k: v for k, v in returned.items() if k not in sent.untrained}), part=True)
    except BadArray as error:
        raise FederationError(f"server_update must return the model that it got, after training: {error}") from None
    if fault := sent.fault(arrays):
        raise FederationError(f"server_update returned a model that cannot be used: {fault}")
    return sent.update(arrays)


def check_memory(state: Mapping[str, Any], sent: SentModel) -> None:
    """Raise FederationError if vectors that were loaded belong to another model. Each round would then be lost."""
    shapes = {name: sent.arrays[name].shape for name in sent.weights}
    for name, value in state.items():
        for entry in value.values() if isinstance(value, ByNode) else [value]:
            arrays = entry.items() if isinstance(entry, Mapping) else ()
            if wrong := next((key for key, array in arrays if tuple(array.shape) != shapes.get(key)), ""):
                what = f"the {name} that load_state read is of another model, see array {wrong!r}"
                raise FederationError(f"{what}: start with the model that it was saved with, or load no state")


def by_node(replies: Sequence[Reply], values: Tensor | None, rejected: Collection[int]) -> dict[int, float]:
    """Return the weights or distances of a step by node. A node that was asked twice gets the sum."""
    totals: dict[int, float] = {}
    for place, reply in enumerate(replies):
        if values is not None and place not in rejected:
            totals[reply.node_id] = totals.get(reply.node_id, 0.0) + float(values[place])
    return totals


def norm_of(update: Mapping[str, NDArray[Any]]) -> float:
    """Return the Euclidean norm of all arrays together."""
    return math.sqrt(sum(float(np.vdot(values, values)) for values in update.values()))


def _distances(rows: Shifted, value: Any) -> Tensor:
    """Return the distances of the updates to the result, (n,). In a large model, random places give an estimate."""
    result = Rows.of([value])
    d = rows.layout.d
    if d <= 2 * PLACES * WIDE:
        return distances(rows, result)
    squares, seen = torch.zeros(rows.n, dtype=torch.float64), 0
    ends = np.cumsum([leaf.numel for leaf in rows.layout.leaves])
    for place in (SystemRandom().randrange(d) for _ in range(PLACES)):  # numpy's generators take 3 MB to import
        leaf = int(np.searchsorted(ends, place, side="right"))
        end = rows.layout.leaves[leaf].numel
        start = place - int(ends[leaf]) + end
        span = Span(leaf, min(start, max(0, end - WIDE)), min(start + WIDE, end))
        squares += distances(rows.cut(span), result.cut(span)).square()
        seen += span.stop - span.start
    return (squares * d / seen).sqrt()


def _parts(sent: SentModel, replies: Sequence[Reply]) -> dict[tuple[int, ...], list[str]]:
    """Return the names of the weights, grouped by the replies that hold them."""
    parts: dict[tuple[int, ...], list[str]] = {}
    for name in sent.weights:
        if places := tuple(place for place, reply in enumerate(replies) if name in reply.arrays):
            parts.setdefault(places, []).append(name)
    return parts


def _join_parts(found: Mapping[tuple[int, ...], Aggregation], n: int, faulty: Collection[int]) -> Aggregation:
    """Return one step made of several parts.

    Weights are means over all coordinates. Distances are scaled as if each client had sent all parts.
    """
    update: dict[str, NDArray[Any]] = {}
    weights, squares, sizes = (torch.zeros(n, dtype=torch.float64) for _ in range(3))
    rejected = set(faulty)
    for places, result in found.items():
        size = sum(values.size for values in result.value.values())
        update |= result.value
        at = list(places)
        weights[at] += size * (0 if result.weights is None else result.weights)
        squares[at] += 0 if result.distances is None else result.distances.square()
        sizes[at] += size
        rejected |= {places[row] for row in result.rejected}
    total = sum(values.size for values in update.values())
    audited = result.distances is not None
    return replace(
        result,
        value=update,
        n=n - len(rejected),
        weights=weights / total if audited else None,
        distances=(squares * total / sizes).sqrt() if audited else None,
        rejected=tuple(sorted(rejected)),
        votes=max(each.votes for each in found.values()),
    )
