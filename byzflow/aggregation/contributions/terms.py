"""The term of each update in a round's aggregate: clipped, weighted, and added to that sender's sum."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from byzflow.engine import kernels
from byzflow.engine.array_passes import Indices, pack_sum
from byzflow.engine.clamping import iter_shifted_tables
from byzflow.engine.result import Aggregation
from byzflow.engine.row_table import KINDS, RowTable
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import SpecError
from byzflow.gram import Floats
from byzflow.layout import CPU, Span
from byzflow.operators import ClampedMixing, Mixing, Operator, RowsOperator
from byzflow.registry.auto import USE_AUTO, skip_filters
from byzflow.rows import TILE_ELEMENTS, Shifted

Vector = NDArray[np.float32]
UNBOOKED = -1
"""The offset of an array that the sums lack."""


def check_weights(operator: Operator) -> None:
    """Raise SpecError unless the result is a weighted sum of the updates. The audit only estimates other weights."""
    last = operator.parts[-1]
    if isinstance(last, ScreenedMixing):
        has_weights = len(skip_filters(operator).parts) == 1
    elif isinstance(last, RowsOperator):
        reports_weights = type(last).explained is not RowsOperator.explained
        has_weights = reports_weights and not last.by_leaf and not isinstance(last, ClampedMixing)
    else:
        has_weights = isinstance(last, Mixing) and type(last).finish is Mixing.finish
    if not has_weights:
        raise SpecError(f"contributions needs a weighted sum of the updates, and {operator} has no weights: {USE_AUTO}")


def list_terms(result: Aggregation, rows: Shifted) -> Floats:
    """Return the limit at which each array of each row was clipped, and its factor after that: (arrays, n, 2)."""
    terms = np.zeros((len(rows.layout.leaves), rows.n, 2))
    if getattr(result, "clipped_sum", None) is not None:
        rule, places = result.clipped_sum
        accepted = np.delete(np.arange(rows.n), result.rejected)
        is_update = np.less(places, len(accepted))  # the others are votes for no change
        terms[:, accepted[np.compress(is_update, places)]] = pack_sum(rule)[:, is_update]
    elif result.weights is not None:
        terms[..., 0] = np.inf
        terms[..., 1] = result.weights.numpy()
    return terms


def add_terms(sums: Sequence[Vector | None], offsets: Indices, rows: Shifted, terms: Floats) -> None:
    """Add the terms of each row to its sum, in which each array begins at its offset. A row without a sum has none."""
    library = kernels.load_library() if rows.layout.device == CPU else None
    counted = [(row, total) for row, total in enumerate(sums) if total is not None and terms[:, row, 1].any()]
    if library and library.candidate and rows.dtype == torch.float32:
        for table in iter_shifted_tables(rows):
            _add_compiled(library, counted, offsets, table, terms)
        return
    for span in rows.layout.spans(TILE_ELEMENTS):
        if offsets[span.leaf] == UNBOOKED:
            continue
        for row, total in counted:
            limit, factor = terms[span.leaf, row]
            if factor:
                start = offsets[span.leaf] + span.start
                update = read_update(rows, row, span)
                total[start : start + len(update)] += factor * update.clip(-limit, limit)


def read_update(rows: Shifted, row: int, span: Span) -> Floats:
    return rows.take([row]).tile(span)[0].cpu().double().numpy()


def _add_compiled(
    library: kernels.Library, counted: Sequence[tuple[int, Vector]], offsets: Indices, table: RowTable, terms: Floats
) -> None:
    """Use the kernel that adds a clipped sum to a model, with one row as that sum, and its sender's as the model."""
    leaves, starts, _ = np.array(table.spans).T
    is_booked = offsets[leaves] != UNBOOKED
    if not is_booked.any():
        return
    lengths = np.frombuffer(table.lengths, np.intp)[is_booked]
    addresses = np.frombuffer(table.addresses, np.intp).reshape(len(leaves), -1)[is_booked]
    byte_offsets = (offsets[leaves] + starts)[is_booked] * np.float32().itemsize
    rules = terms[leaves[is_booked]].swapaxes(0, 1).copy()
    calls = []
    for row, total in counted:
        pair = addresses[:, [row, -1]].tobytes()  # the last one is the origin
        source = pair, lengths.tobytes(), bytes([table.kinds[row], table.kinds[-1]]), 2
        targets = (total.ctypes.data + byte_offsets).tobytes()
        calls.append((source, rules[row].ctypes.data, targets))

    def add_part(start: int, stop: int) -> None:
        for source, rule, targets in calls:
            library.candidate[torch.float32](
                *source, start, stop, 1, rule, 1.0, None, targets, targets, KINDS[torch.float32]
            )

    kernels.run_in_parts(add_part, int(lengths.sum()), kernels.TILE_WIDTH, len(calls))
