"""Measure each update of a round against the others, and against the progress of the training so far.

The direction of one round tells little: honest updates cancel each other near the optimum, and if the data differ. But
an honest participant has gained from the progress, and does not want it undone. Wrong labels and most attacks do.

Each coordinate is divided by its spread first. Otherwise a few large ones decide, such as the biases of the classes.
"""

from collections import Counter
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.rows import MAX_MAGNITUDE

Floats = NDArray[np.float64]
MAX_BALANCED_SUM = 0.75
TINY = 1e-150


class Comparison(NamedTuple):
    """The updates of one round, in the order of their rows. Lists are faster than arrays for few senders."""

    median_norm: float
    lengths: list[float]
    """Relative to the median."""
    cosines: list[float]
    """With the progress."""
    copies: list[bool]
    """Whether each update equals another one."""
    coordinates: int
    """The number of coordinates that any update changes."""
    progress: Floats
    """The sum of all rounds, with this one."""
    is_balanced: bool = False
    """Whether the updates cancel each other, as at the optimum."""
    scaled_rows: Floats = np.empty((0, 0))
    """The updates, with each coordinate divided by its spread."""
    concentrations: Sequence[float] = ()
    """The L2 norm of each update divided by its L1 norm."""


def compare_updates(
    sample: NDArray[np.floating], progress: Floats | None, is_counted: Sequence[bool]
) -> Comparison | None:
    """Return the comparison of updates, (n, k); None if most are zero. Only the counted ones add to the progress."""
    rows = sample.astype(np.float64)
    rows.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE, out=rows)  # also Inf, to which a difference of 16 bits may overflow
    norms = _compute_norms(rows)
    median_norm = median(norms.tolist())
    if not median_norm > TINY:
        return None
    lengths = (norms / median_norm).tolist()
    concentrations = (norms / np.maximum(np.abs(rows).sum(1), TINY)).tolist()
    copies = _find_copies(rows, lengths)
    is_balanced = float(_compute_norms(rows.sum(0, keepdims=True))[0]) < MAX_BALANCED_SUM * median_norm
    rows *= 1 / np.maximum(norms, median_norm)[:, None]  # so a long update counts like the others
    spreads = _compute_norms(rows.T)
    rows *= 1 / np.maximum(spreads, TINY)
    step = np.einsum("i,ij->j", np.multiply(is_counted, median_norm / len(rows) ** 0.5), rows)
    if progress is not None and progress.shape == step.shape:
        step += progress
    direction = step / max(float(np.sqrt(step @ step)), TINY)
    cosines = np.einsum("ij,j->i", rows, direction) / np.maximum(_compute_norms(rows), TINY)
    coordinates = max(1, int(np.count_nonzero(spreads)))
    return Comparison(
        median_norm, lengths, cosines.tolist(), copies, coordinates, step, is_balanced, rows, concentrations
    )


def _compute_norms(rows: Floats) -> Floats:
    norms: Floats = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    return norms


def _find_copies(rows: Floats, lengths: Sequence[float]) -> list[bool]:
    """Return whether each row equals another one, unless half of all rows are equal to it."""
    keys: list[float | bytes] = [round(length, 9) for length in lengths]
    counts = Counter(keys)
    if len(counts) < len(keys):
        keys = [row.tobytes() if counts[key] > 1 else key for row, key in zip(rows, keys, strict=True)]
        counts = Counter(keys)
    return [1 < counts[key] < len(keys) / 2 for key in keys]
