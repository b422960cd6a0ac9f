"""Sums and differences of arrays. torch computes those of float16, for which numpy takes 20 times as long."""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from byzflow.common.arrays import numerics
from byzflow.rows import view_as_tensor


def add_arrays(a: NDArray[Any], b: NDArray[Any], out: NDArray[Any] | None = None) -> NDArray[Any]:
    """Return a + b for arrays of one shape, in `out` if it is given."""
    if not a.dtype == b.dtype == np.float16:
        return np.asarray(np.add(a, b, out=out))
    out = np.empty_like(a) if out is None else out
    torch.add(view_as_tensor(a), view_as_tensor(b), out=torch.from_numpy(out))
    return out


def subtract_arrays(a: NDArray[Any], b: NDArray[Any]) -> NDArray[Any]:
    """Return a - b for arrays of one shape. NaN and Inf raise no warning, because a peer may have sent them."""
    if not a.dtype == b.dtype == np.float16:
        with np.errstate(over="ignore", invalid="ignore"):
            return np.asarray(a - b)
    out = np.empty_like(a)
    torch.sub(view_as_tensor(a), view_as_tensor(b), out=torch.from_numpy(out))
    return out


def count_non_finite(values: NDArray[Any]) -> int:
    """Return the number of values that are NaN or Inf."""
    return 0 if numerics.is_finite(values) else values.size - int(np.count_nonzero(np.isfinite(values)))
