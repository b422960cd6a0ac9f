"""Small computations on tensors and arrays that several layers need."""

from __future__ import annotations

from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

Array = TypeVar("Array", Tensor, NDArray[Any])


def is_finite(values: Tensor | NDArray[Any]) -> bool:
    """Return whether no value is NaN or Inf. Both survive a sum, so one fast pass nearly always decides."""
    if isinstance(values, Tensor):
        return bool(values.sum().isfinite()) or bool(values.isfinite().all())
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(np.isfinite(values.sum())) or bool(np.isfinite(values).all())


def select_lower_median(stacked: Array) -> Array:
    """Return the lower median along the first axis. Each element of the result is a value of some row."""
    ordered = stacked.sort(0).values if isinstance(stacked, Tensor) else np.sort(stacked, axis=0)
    median: Array = ordered[(len(stacked) - 1) // 2]
    return median
