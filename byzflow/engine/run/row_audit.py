"""The part of an audit that needs the rows: shares in a coordinate-wise rule, and distances."""

from collections.abc import Callable, Sequence
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.passes.interface import compute_squared_distances
from byzflow.engine.passes.with_torch.tiling import apply_columns
from byzflow.gram import Floats
from byzflow.layout import Span, create_on_cpu, send_to_device
from byzflow.ranks import RankMean, Values
from byzflow.rows import AnyRows, clamp_to_float64, combine_tile

SAMPLED_COLUMNS = 512
MAX_COPIED_COLUMNS = 4 * SAMPLED_COLUMNS  # rows up to this length are read whole
SAMPLED_RUNS = 16


def compute_row_weights(
    parts: Sequence[AnyRows], mixing: Floats | None, columns: Callable[[Tensor], Tensor], rule: RankMean | None
) -> Floats | None:
    """Return the weights of the rows in the result of a coordinate-wise operator, (1, rows of the parts).

    A weight is the mean derivative of the result by that row, over a sample of coordinates. For a trimmed mean, that is
    the share of coordinates in which the row was used. `rule` is the operator as data, if there is such a form. Returns
    None if the operator is not differentiable.
    """
    layout = parts[0].layout
    x = _sample_columns(parts[0])
    if mixing is not None:
        points = torch.cat([clamp_to_float64(x), *(clamp_to_float64(_sample_columns(part)) for part in parts[1:])])
        x = combine_tile(send_to_device(torch.from_numpy(mixing), x.device), points)
    shares = _sum_row_gradients(columns, x) if rule is None else rule.shares(x.cpu().numpy())
    count = x.shape[1]
    if layout.total is not None:  # sums over shards must be finite, so shards without shares are counted
        sums = np.concatenate([np.zeros(len(x)) if shares is None else shares, [count, shares is None]])
        *_, count, unknown = sums = layout.everywhere(torch.from_numpy(sums))[0].numpy()
        shares = None if unknown else sums[:-2]
    if shares is None:
        return None
    mean = shares[None] / max(1, count)
    return mean if mixing is None else mean @ mixing


def _sample_columns(rows: AnyRows) -> Tensor:
    """Return some coordinates of all rows, (n, b)."""
    d = rows.layout.d
    if d <= MAX_COPIED_COLUMNS and len(rows.layout.leaves) == 1:  # one whole copy is faster than many small ones
        return rows.tile(Span(0, 0, d))[:, :: -(-d // SAMPLED_COLUMNS) or 1]
    return rows.pick(_choose_sample_indices(d))


@lru_cache(maxsize=16)
def _choose_sample_indices(d: int) -> Tensor:
    """Return the indices of some of d coordinates: short runs at equal distances, because runs are fast to read."""
    if d <= SAMPLED_COLUMNS:
        return torch.arange(d)
    starts = torch.arange(SAMPLED_RUNS) * (d // SAMPLED_RUNS)
    return (starts[:, None] + torch.arange(SAMPLED_COLUMNS // SAMPLED_RUNS)).flatten()


def _sum_row_gradients(columns: Callable[[Tensor], Tensor], x: Tensor) -> Values | None:
    """Return the derivatives by each row, summed over the columns, (n,); None without derivatives."""
    with torch.inference_mode(False), torch.enable_grad():
        x = x.clone().requires_grad_()  # autograd takes nothing made in inference mode
        out = apply_columns(columns, x, 1)
        if not out.requires_grad:
            return None
        (share,) = torch.autograd.grad(out.sum(), x)
    share = share.cpu()
    return share.double().sum(1).numpy() if is_finite(share) else None  # not after kept rows with NaN or Inf


@create_on_cpu
def measure_distances(rows: AnyRows, value: AnyRows) -> Tensor:
    """Return the Euclidean distances of the rows to the row `value`, (n,) float64. A row with NaN has the distance NaN.

    The differences are computed first. So a large vector that all rows have in common costs no precision.
    """
    (squares,) = rows.layout.everywhere(compute_squared_distances(rows, value))
    return squares.sqrt()
