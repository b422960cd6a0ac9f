"""The inputs of a single call of `byzflow.aggregate`, which may be whole models.

"auto" limits an input by the norms of the others, and the norm of a model leaves an attacker far too much room. So
inputs that lie much nearer to their median than to zero are measured from there.
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.run.row_audit import measure_distances
from byzflow.errors import RowsError
from byzflow.gram import Floats
from byzflow.layout import Span, create_on_cpu
from byzflow.operators import Operator
from byzflow.registry.auto import names_auto
from byzflow.registry.spec import parse
from byzflow.rows import Rows, Shifted, Streamed

MAX_RELATIVE_DISTANCE = 0.5  # an input is clipped to twice the usual norm, so up to here the limit gets tighter
SAMPLE_COORDINATES = 2048


def can_shift(aggregator: object, operator: Operator) -> bool:
    """Return whether a rule may get its inputs from another origin. A named one keeps its results."""
    *first_stages, _ = operator.parts
    return names_auto(aggregator) and operator.declared > 0 and all(stage.shift_invariant for stage in first_stages)


@create_on_cpu
def _sample_rows(rows: Rows | Streamed) -> Floats:
    """Return the same coordinates of each row, (n, k), without the rows that have NaN or Inf there."""
    d = rows.layout.d
    count = min(d, SAMPLE_COORDINATES)
    sample = rows.pick(torch.arange(count) * d // max(count, 1)).cpu().double().numpy()
    finite: Floats = sample[np.isfinite(sample).all(1)]
    return finite


def find_centre(rows: Rows | Streamed, f: int, min_rows: int) -> Any:
    """Return the median of the finite rows if most of them, and more than f, lie much nearer to it than to zero."""
    sample = _sample_rows(rows)
    if len(sample) < min_rows or not _agree_closely(sample, f):
        return None
    try:
        median = aggregate_round(parse("median", 0), rows, neutral="none", audit=False)
    except RowsError:
        return None
    centre = rows.vector("the median", median.value)
    distances = np.delete(measure_distances(rows, centre).numpy(), list(median.rejected))  # attackers know the sample
    norm = math.hypot(*(torch.linalg.vector_norm(leaf, dtype=rows.layout.dtype).item() for leaf in centre.sources[0]))
    return median.value if len(distances) >= min_rows and _are_short(distances, norm, f) else None


def shift_rows(rows: Rows | Streamed, centre: Any) -> Shifted | Streamed:
    if isinstance(rows, Rows):
        return Shifted(rows, centre)
    return Streamed(lambda a, b: rows.tile(Span(0, a, b)) - centre[a:b], rows.n, rows.layout.d, centre.dtype)


def add_centre(step: Any, centre: Any) -> Any:
    if isinstance(step, Mapping):
        return {name: add_centre(array, centre[name]) for name, array in step.items()}
    step += centre
    return step


@np.errstate(all="ignore")
def _agree_closely(sample: Floats, f: int) -> bool:
    """Return whether most rows, and more than f, lie much nearer to their median than to zero."""
    median = np.median(sample, 0)
    return _are_short(np.linalg.norm(sample - median, axis=1), float(np.linalg.norm(median)), f)


def _are_short(distances: Floats, norm: float, f: int) -> bool:
    """More than f short ones include an honest input, and a minority of gross faults does not hide the others."""
    return int((distances < MAX_RELATIVE_DISTANCE * norm).sum()) > max(f, len(distances) // 2)
