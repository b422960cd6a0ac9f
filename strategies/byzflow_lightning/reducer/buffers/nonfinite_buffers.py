"""Comparisons of the ranks' buffers, which may hold NaN or Inf on purpose, as a mask does."""

import torch
from torch import Tensor


def compute_distances(points: Tensor, point: Tensor) -> Tensor:
    """Return the Euclidean distance of each of `points` to `point`. Equal infinities, or two NaN, have no gap.

    Any other gap with NaN or Inf counts as 1 plus the largest finite magnitudes of both vectors.
    """
    size = torch.cat([points, point[None]]).nan_to_num(0, 0, 0).abs().amax(1)
    gaps = torch.where((points == point) | (points.isnan() & point.isnan()), 0, points - point)
    substitute = 1 + size[:-1, None] + size[-1]
    distances: Tensor = torch.where(points.isfinite() & point.isfinite() | (gaps == 0), gaps, substitute).norm(dim=1)
    return distances


def filter_finite_ranks(rows: Tensor, ranks: list[int], last: Tensor | None, strict: bool) -> list[int]:
    """Return those of `ranks` whose buffer has no new NaN or Inf. It is new where `last` is finite.

    Inf on most ranks, or NaN on all, is taken as intended. With `strict`, that holds only without a last value.
    """
    nonfinite = ~rows.isfinite()
    if not nonfinite.any():
        return ranks
    if last is not None and last.shape == rows.shape[1:]:
        nonfinite &= last.isfinite()
    if not strict or last is None:
        usual = (2 * rows[ranks].isinf().sum(0) > len(ranks)) | rows[ranks].isnan().all(0)
        nonfinite &= ~usual
    return [rank for rank in ranks if not nonfinite[rank].any()]
