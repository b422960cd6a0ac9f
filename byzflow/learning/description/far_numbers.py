"""Numbers of new rows that may have another unit than those of the training.

A description holds no smallest or largest value, because these would be the values of single people.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

FAR_SCALES = 10.0
NARROW_RATIO = 3  # a column whose centre is so many scales from 0 has no long tail, and no values near 0
SMALL_RATIO = 50  # a value is so many times smaller than the centre in a larger unit, such as kilograms for grams
MIN_SMALL_ROWS = 10
NARROW_LIMITS = (50.0, 2.0)
WIDE_LIMITS = (300.0, FAR_SCALES)
"""In scales: the distance of one row, and the root mean square of all, up to which the training's rows may go."""


def find_far_rows(values: NDArray[Any], centre: float, scale: float) -> NDArray[np.bool_]:
    """Return for each value (n,) whether it is too large or too small for a column. NaN is missing."""
    is_narrow = abs(centre) >= NARROW_RATIO * scale
    return _find_distant_rows(values, centre, scale, is_narrow) | _find_small_rows(values, centre, scale, is_narrow)


def _find_distant_rows(values: NDArray[Any], centre: float, scale: float, is_narrow: bool) -> NDArray[np.bool_]:
    distances = np.abs(values - centre) / scale
    if 0 <= centre <= 1:
        distances[values == 1] = 0  # a rare flag
    is_far: NDArray[np.bool_] = distances > FAR_SCALES
    if not is_far.any():
        return is_far
    # A table's own outliers have widened its scale, so the root mean square of its distances is near 1.
    max_distance, max_spread = NARROW_LIMITS if is_narrow else WIDE_LIMITS
    if np.sqrt(np.nanmean(distances**2)) > max_spread:
        return is_far
    return np.asarray(distances > max_distance)


def _find_small_rows(values: NDArray[Any], centre: float, scale: float, is_narrow: bool) -> NDArray[np.bool_]:
    sizes = np.abs(values)
    has_size = sizes > 0  # 0 is the same in each unit
    is_small: NDArray[np.bool_] = has_size & (SMALL_RATIO * sizes < abs(centre))
    if is_narrow:
        return is_small
    # A wide column has some small values of its own, so all rows must be small. The wider, the more rows that takes.
    min_rows = 1 if abs(centre) >= 2 * scale else MIN_SMALL_ROWS
    is_whole_column = is_small.sum() == has_size.sum() >= min_rows
    if is_whole_column and 2 * abs(centre) >= scale:
        return is_small
    return np.zeros(len(values), bool)
