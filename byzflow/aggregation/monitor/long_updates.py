"""The exact norms of the senders whose first updates are all long. Their owner needs them for `trusted_nodes`."""

from collections.abc import Mapping
from statistics import median, median_low
from typing import Any

import numpy as np

from byzflow.aggregation.monitor.changes import MIN_JUMP, SenderState
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.engine.array_passes import ArrayPasses
from byzflow.rows import MAX_MAGNITUDE
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS


def track_long_updates(
    updates: Observation, distances: Mapping[Any, float], states: Mapping[Any, SenderState]
) -> dict[str, list[float]]:
    """Add this round to the new `states`, and return `Basis["norms"]`.

    It reads only the updates in question, and a median one. The sample may miss a small head, but the `distances` from
    the aggregate do not.
    """
    rows = []
    for row, node in enumerate(updates.senders):
        state = states.get(node, {})
        if state.get("long rounds", 0) + 1 == state.get("rounds", 0) <= MIN_COMPARED_ROUNDS:
            rows.append(row)
    if not rows:
        return {}
    with np.errstate(over="ignore"):
        lengths = np.linalg.norm(updates.sample.astype(np.float64), axis=1).tolist()
    median_length = median_low(lengths)
    median_distance = median(distances.values() or [0.0])
    far = {node for node, distance in distances.items() if distance > MIN_JUMP * median_distance}
    rows = [row for row in rows if lengths[row] > MIN_JUMP * median_length or updates.senders[row] in far]
    if not rows:
        return {}
    passes = ArrayPasses(updates.view_rows().take([lengths.index(median_length), *rows]))
    usual_norm, *norms = np.sqrt(passes.norms.row_squares).tolist()
    finished = {}
    for row, norm in zip(rows, norms, strict=True):
        if not norm > MIN_JUMP * usual_norm > 0:
            continue
        node = updates.senders[row]
        state = states[node]
        state["long rounds"] = state["rounds"]
        if norm > state.get("largest norm", 0.0):
            state["largest norm"] = norm
            state["largest ratio"] = min(norm / usual_norm, MAX_MAGNITUDE)
        if state["rounds"] == MIN_COMPARED_ROUNDS:
            figures = state["largest norm"], state["largest ratio"], state["size"]
            finished[str(node)] = [float(f"{figure:.3g}") for figure in figures]  # as the log shows them
    return finished
