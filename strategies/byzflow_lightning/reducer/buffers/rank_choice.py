"""The choice of the rank whose value a buffer gets, if it holds no running statistics.

Values are never mixed, because the mean or median of two codebooks is no codebook. DDP takes those of rank 0, and so
does this, unless they are outliers. A rare sample makes an outlier too, but over time it reaches all ranks, whereas a
fault stays on at most f. So an outlier counts once other ranks have had such ones.
"""

from collections import Counter
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow import Operator
from byzflow.aggregation.participation import count_neutral_votes
from byzflow_lightning.reducer.buffers.nonfinite_buffers import compute_distances

MAX_RADIUS_RATIO = 2.0  # how much farther from the others a rank's buffer may be than those of most ranks are
# An outlier beyond this multiple of an honest rank's change is too harmful to wait for DDP's broadcast.
MAX_CHANGE_RATIO = 10.0


class Outliers(NamedTuple):
    gaps: np.ndarray
    """Each outlier's distance from the other ranks, and 0 for those, (n,)."""
    extreme: list[int]


def find_outliers(rows: Tensor, ranks: list[int], last: Tensor | None, median: Operator, f: int) -> Outliers | None:
    """Return those of the ranks whose buffer is not near that of an honest rank; None if all values are equal.

    A rank's radius is the distance within which all buffers but f lie. That of an outlier exceeds MAX_RADIUS_RATIO
    times that of most ranks. With fewer than 2f + 1 ranks, the last agreed buffer takes the place of missing ones.
    """
    values = rows[ranks]
    if last is not None and (votes := count_neutral_votes(median, f, len(ranks), len(rows) - len(ranks))):
        values = torch.cat([values, last.expand(votes, *last.shape)])
    values = _flatten_rows(values)
    points = values[:, (values != values[0]).any(0)].double()
    if not points.numel():
        return None
    num_honest = max(1, len(points) - f)
    radii = torch.stack([compute_distances(points, point) for point in points]).kthvalue(num_honest, 1).values
    usual_radius = radii.kthvalue(num_honest).values
    radii = radii[: len(ranks)].nan_to_num(torch.inf, torch.inf)
    is_near = (radii <= MAX_RADIUS_RATIO * usual_radius) & radii.isfinite()
    gaps = np.zeros(len(rows))
    gaps[ranks] = radii.masked_fill(is_near, 0).numpy()
    if last is None or is_near.all():
        return Outliers(gaps, [])
    changes = compute_distances(values.double(), _flatten_rows(last[None])[0].double())
    usual_change = float(max(usual_radius, changes.kthvalue(num_honest).values))
    if not usual_change:  # as in a count of rare events
        return Outliers(gaps, [])
    return Outliers(gaps, np.flatnonzero(gaps > MAX_CHANGE_RATIO * usual_change).tolist())


def choose_ranks(candidates: dict[str, list[int]], are_usable: list[bool]) -> dict[str, int]:
    """Return a rank for each buffer with candidates. It is the same one where possible, since buffers belong together.

    The candidate for most buffers is preferred, then one with a usable gradient, and then the first.
    """
    counts = Counter(rank for ranks in candidates.values() for rank in ranks)
    return {
        name: min(ranks, key=lambda rank: (-counts[rank], not are_usable[rank], rank))
        for name, ranks in candidates.items()
        if ranks
    }


def _flatten_rows(rows: Tensor) -> Tensor:
    real = torch.view_as_real(rows) if rows.is_complex() else rows
    return real.reshape(len(rows), -1)
