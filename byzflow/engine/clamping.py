"""The two passes of a weighted sum whose values are cut to the fences of their column.

The first pass sums the Gram and two powers of each row's values. The second one ranks a tile, cuts it and combines it.
The compiled kernels do that in place. With torch, and so on a GPU, the powers take one more reading of the rows.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.passes.interface import choose_passes
from byzflow.gram import Floats, Gram
from byzflow.layout import Flat, create_on_cpu
from byzflow.rows import AnyRows, Mixed, Rows, Shifted

MAX_POWER_SUM = 1e300  # sums over shards must be finite


class ClampedSum(NamedTuple):
    """The sum of `weights[i] * clamp(scales[i] * row i)`.

    Take the values of a column of the scaled rows, without the f lowest and the f highest. Its fences lie `margin`
    times their range beyond them, and `slack` farther. A row with NaN or Inf must have the scale 0. For a stack of
    problems, the arrays have one more axis in front, and `slack` has a number for each problem.
    """

    scales: Floats
    weights: Floats
    f: int
    margin: float
    slack: float | Floats


class RowMeasures(NamedTuple):
    """The result of the first pass."""

    inner: Tensor
    """As `compute_inner_products` returns it, (n + 1, n + 1)."""
    powers: Tensor
    """The sums of each row's absolute values and of their fourth powers, (n, 2)."""
    bad: Tensor
    """Which rows hold NaN or Inf, (n,) bool. Their other measures have no meaning."""

    def take(self, indices: Sequence[int]) -> RowMeasures:
        """Return the measures of the rows at these rising indices."""
        n = len(self.bad)
        if len(indices) == n:
            return self
        points = [*indices, n]
        return RowMeasures(self.inner[points][:, points], self.powers[points[:-1]], self.bad[points[:-1]])


class ClampedResult(NamedTuple):
    """The sum. With an audit, also the weight that each row kept, and its distance to the sum: (n,) each."""

    answer: Flat
    weights: Tensor | None = None
    distances: Tensor | None = None


@create_on_cpu
def measure_rows(rows: AnyRows) -> RowMeasures:
    """Run the first pass. For a shard, the measures are those of the whole rows."""
    inner, powers, bad = choose_passes(rows).measure_powers()
    limited = np.minimum(powers, MAX_POWER_SUM)
    limited[bad.numpy()] = 0
    return RowMeasures(*rows.layout.everywhere(inner, torch.from_numpy(limited), bad))


@create_on_cpu
def sum_clamped_rows(
    rows: AnyRows, weigh_rows: Callable[[Gram, Floats], ClampedSum], measures: RowMeasures, audit: bool
) -> ClampedResult:
    """Choose the weights and the fences by `weigh_rows`, and run the second pass."""
    gram = Gram(measures.inner, rows.n, infinite=measures.bad if bool(measures.bad.any()) else None)
    rule = weigh_rows(gram, measures.powers.numpy())
    factors = np.array([rule.scales, rule.weights], np.float64)
    answer, sums = choose_passes(rows).sum_clamped(factors, rule.f, rule.margin, float(rule.slack), audit)
    if not audit:
        return ClampedResult(answer)
    (sums,) = rows.layout.everywhere(sums.cpu().masked_fill(measures.bad[:, None], 0))
    weights = compute_kept_weights(rule, gram, sums[:, 0])
    return ClampedResult(answer, weights, sums[:, 1].sqrt().masked_fill(measures.bad, torch.inf))


def compute_kept_weights(rule: ClampedSum, gram: Gram, products: Tensor) -> Tensor:
    """Return each row's weight times its scale, times the share of the row that the fences left, (..., n).

    `products` are those of each scaled row with its cut form.
    """
    scales = torch.from_numpy(rule.scales)
    scaled_squares = gram.squared_norms * scales * scales
    shares = torch.where(scaled_squares > 0, products / scaled_squares, 1.0).clamp(0, 1)
    return torch.from_numpy(rule.weights) * scales * shares


def unmix_selected_rows(rows: AnyRows) -> AnyRows:
    """Return combinations that only select rows as these rows themselves, which the kernels read in place."""
    if not isinstance(rows, Mixed) or not rows.parts or not all(isinstance(part, Rows) for part in rows.parts):
        return rows
    stored = Rows(tuple(source for part in rows.parts for source in part.sources), rows.layout)  # type: ignore[union-attr]
    indices = rows.lines.argmax(1)
    selection = np.eye(stored.n)[indices]
    if np.array_equal(rows.lines, selection):
        return stored.take(indices.tolist())
    selection[:, -1] -= 1
    if np.array_equal(rows.lines, selection):
        return Shifted(stored.take(indices.tolist()), stored.take([stored.n - 1]))
    return rows
