"""Inputs that may be whole models, although the caller has not passed the model from which they were trained.

"auto" limits an input by the norms of the others, and the norm of a model leaves an attacker far too much room. So
inputs that lie much nearer to a known point than to zero are measured from there.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.functional import pad

from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.row_audit import measure_distances
from byzflow.errors import RowsError
from byzflow.layout import Span, create_on_cpu
from byzflow.operators import Operator
from byzflow.registry.auto import names_auto
from byzflow.registry.spec import parse
from byzflow.rows import Rows, Shifted, Streamed

Floats = NDArray[np.float64]
MAX_RELATIVE_DISTANCE = 0.5  # an input is clipped to twice the usual norm, so up to here the limit gets tighter
SAMPLE_COORDINATES = 2048
SKETCH_TILE = 1 << 15  # coordinates; it must not depend on n, or the signs would


def can_shift(aggregator: object, operator: Operator) -> bool:
    """Return whether a rule may get its inputs from another origin. A named one keeps its results."""
    *first_stages, _ = operator.parts
    return names_auto(aggregator) and operator.declared > 0 and all(stage.shift_invariant for stage in first_stages)


@create_on_cpu
def sample_rows(rows: Rows | Streamed) -> Floats:
    """Return the same coordinates of each row, (n, k), without the rows that have NaN or Inf there."""
    d = rows.layout.d
    count = min(d, SAMPLE_COORDINATES)
    return _keep_finite(rows.pick(torch.arange(count) * d // max(count, 1)).cpu().double().numpy())


@create_on_cpu
def sketch_rows(rows: Rows, seed: int) -> Floats:
    """Return sums of all coordinates with random signs, (n, k), without the rows for which they are not finite.

    They keep lengths and angles. Unlike a sample, they show a small head beside a frozen backbone, and hide no change
    of a sender that lacks the seed.
    """
    width = min(rows.layout.d, SAMPLE_COORDINATES)
    sketch = torch.zeros((rows.n, width), dtype=torch.float64)
    generator = np.random.default_rng(seed)
    first_bucket = 0
    for span in rows.layout.spans(SKETCH_TILE):
        length = span.stop - span.start
        signs = 2 * generator.integers(2, size=length, dtype=np.int8) - 1
        tile = rows.tile(span).cpu().mul_(torch.from_numpy(signs))
        end = first_bucket + length
        sketch += pad(tile, (first_bucket, -end % width)).view(rows.n, -1, width).sum(1)
        first_bucket = end % width
    return _keep_finite(sketch.numpy())


def _keep_finite(rows: Floats) -> Floats:
    finite: Floats = rows[np.isfinite(rows).all(1)]
    return finite


def find_centre(rows: Rows | Streamed, f: int, min_rows: int, limit: float = MAX_RELATIVE_DISTANCE) -> Any:
    """Return the median of the finite rows if most of them, and more than f, are within `limit` times its norm."""
    sample = sample_rows(rows)
    if len(sample) < min_rows or not agree_closely(sample, f, limit):
        return None
    try:
        median = aggregate_round(parse("median", 0), rows, neutral="none", audit=False)
    except RowsError:
        return None
    centre = rows.vector("the median", median.value)
    distances = np.delete(measure_distances(rows, centre).numpy(), list(median.rejected))  # attackers know the sample
    norm = math.hypot(*(torch.linalg.vector_norm(leaf, dtype=rows.layout.dtype).item() for leaf in centre.sources[0]))
    return median.value if len(distances) >= min_rows and _are_short(distances, limit * norm, f) else None


def shift_rows(rows: Rows | Streamed, centre: Any) -> Shifted | Streamed:
    if isinstance(rows, Rows):
        return Shifted(rows, centre)
    return Streamed(lambda a, b: rows.tile(Span(0, a, b)) - centre[a:b], rows.n, rows.layout.d, centre.dtype)


def add_centre(step: Any, centre: Any) -> Any:
    if isinstance(step, Mapping):
        return {name: add_centre(array, centre[name]) for name, array in step.items()}
    step += centre
    return step


def agree_closely(sample: Floats, f: int, limit: float = MAX_RELATIVE_DISTANCE) -> bool:
    return len(sample) > 0 and is_near(sample, np.median(sample, 0), f, limit)


@np.errstate(all="ignore")
def is_near(sample: Floats, point: Floats, f: int, limit: float) -> bool:
    """Return whether most rows, and more than f, lie within `limit` times the norm of this point."""
    return _are_short(np.linalg.norm(sample - point, axis=1), limit * float(np.linalg.norm(point)), f)


def _are_short(distances: Floats, radius: float, f: int) -> bool:
    """More than f short ones include an honest input, and a minority of gross faults does not hide the others."""
    return int((distances < radius).sum()) > max(f, len(distances) // 2)
