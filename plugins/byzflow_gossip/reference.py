"""Common parts of the gossip aggregators: y_i + sum_j w_ij s_j (y_j - y_i), with shares s_j from 0 to 1.

The w_ij are the extra `weights`, (n,) in the order of the rows, the own row included, as `Weights.row` returns it. By
default each row weighs 1/n, which is Metropolis-Hastings on a graph with the same degree everywhere. A neighbour whose
row holds NaN or Inf counts as a copy of the own row. The other weights do not change.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.errors import ExtraError, SpecError
from byzflow.gram import Floats, Gram
from byzflow.operators import Measures, Mixing, faults, param
from byzflow.rows import AnyRows

CANCELLATION_THRESHOLD = 1e-9
"""Squared distance of two rows, relative to their squared sizes, below which rounding has destroyed much of it.

The sizes are relative to a middle row. If attackers of low weight sent most rows, that row is an attacker's.
"""
COORDINATES_PER_TILE = 1 << 16
WEIGHT_SUM_TOLERANCE = 1e-6  # rounding error of sums of weights that are about 1, and may have been float32


@dataclass(frozen=True)
class OwnRowAggregator(Mixing):
    """Aggregator that starts from the node's own row, which is at `reference_index`.

    `absent` is the number of neighbours without a usable row. Like rejected rows, they count as copies of the own one.
    """

    shift_invariant: ClassVar[bool] = True
    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True
    reference_index: int = param("index of the node's own model", 0, ge=0, kw_only=True)
    absent: int = param("number of neighbours whose model is missing", 0, ge=0, kw_only=True)

    @property
    def min_senders(self) -> int:
        """reference_index + 1."""
        return self.reference_index + 1

    def shrunk(self, count: int) -> Self:
        """Return the aggregator itself: missing neighbours count as the own row, so f can stay."""
        return self

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the aggregator for the rows that are left. Rejected rows count as the own row."""
        if self.reference_index in rejected:
            raise SpecError(f"{self}: the reference update holds NaN or Inf")
        num_before = sum(row < self.reference_index for row in rejected)
        return replace(self, absent=self.absent + len(rejected), reference_index=self.reference_index - num_before)


@dataclass(frozen=True)
class DifferenceMixing(OwnRowAggregator):
    """Aggregator that moves the own row. Subclasses define how much of each difference counts."""

    measures: ClassVar[Measures] = "own"

    def weights(self, gram: Gram, *, weights: Tensor | None = None) -> Tensor:
        """Return (..., n): w_ij s_j; the own row has the rest, so that they sum to 1."""
        own_index = self.reference_index
        order = [*range(own_index), *range(own_index + 1, gram.n), own_index]  # the last entry stands for absent rows
        distances = self.compute_distances_to_own(gram)[..., order]
        if weights is None:
            w = np.full(distances.shape, 1 / (gram.n + self.absent))
            w[..., -1] *= self.absent
        else:
            if weights.shape[-1] != gram.n:
                raise ExtraError(f"{self}: expected {gram.n} weights, one for each update, got {weights.shape[-1]}")
            w = weights.numpy()[..., order]
            w[..., -1] = np.maximum(0.0, 1 - w.sum(-1))
            if (w < 0).any():
                raise ExtraError(f"{self}: the weights of neighbours must be >= 0, got {w.min():g}")
        infinite = np.zeros(gram.n, dtype=bool) if gram.infinite is None else gram.infinite.numpy()[..., order]
        mixing = np.where(infinite, 0.0, w * self.compute_difference_factors(np.where(infinite, 0.0, distances), w))
        mixing[..., -1] = 1 - mixing[..., :-1].sum(-1)
        result = np.empty_like(mixing)
        result[..., order] = mixing
        return torch.from_numpy(result)

    def compute_distances_to_own(self, gram: Gram) -> Floats:
        """Return the distances r_j of the rows to the own one, (..., n)."""
        own_index = self.reference_index
        squares, sizes = gram.squared_distances_from(own_index).numpy(), gram.squares
        if gram.source is not None:  # sharded rows have only their inner products
            imprecise = squares < CANCELLATION_THRESHOLD * (sizes + sizes[own_index])
            imprecise[own_index] = False
            if imprecise.any():
                squares = squares.copy()
                squares[imprecise] = self._recompute_squared_distances(gram.source, imprecise)
        distances: Floats = np.sqrt(squares)
        return np.where(np.isnan(distances), np.inf, distances)

    def _recompute_squared_distances(self, rows: AnyRows, mask: NDArray[np.bool_]) -> Tensor:
        """Return the squared distances of some rows to the own one, computed from the coordinates."""
        subset = rows.take([self.reference_index, *mask.nonzero()[0].tolist()])
        squares = torch.zeros(subset.n - 1, dtype=torch.float64)
        for span in subset.layout.spans(COORDINATES_PER_TILE):
            x = subset.tile(span).double()
            squares += (x[1:] - x[:1]).square_().sum(1).cpu()
        return squares

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        """Return the share s_j of k neighbours in the result, (..., k).

        `w` has their mixing weights. The last neighbour stands for all that count as the own row.
        """
        raise NotImplementedError


@dataclass(frozen=True)
class BoundedWeightMixing(DifferenceMixing):
    """Aggregator that withstands neighbours of weight `b`, or else the f heaviest ones. Needs n >= 2f + 1."""

    f: int | None = faults("number of neighbours that may be Byzantine", default=None)
    b: float | None = param("total weight of the Byzantine neighbours; none: that of the f heaviest", None, ge=0)

    @property
    def needs_byzantine_weight(self) -> bool:
        """Whether the aggregator needs the weight of the Byzantine neighbours."""
        return True

    @property
    def min_senders(self) -> int:
        """2f + 1, and reference_index + 1; absent neighbours count."""
        return max(2 * self.declared + 1 - self.absent, self.reference_index + 1)

    def check(self, n: int) -> None:
        """Check also that f or b is given, if the aggregator needs it."""
        super().check(n)
        if self.needs_byzantine_weight and self.b is None and self.f is None:
            raise SpecError(f"{self} needs f, the neighbours that may be Byzantine, or b, their weight")

    def compute_byzantine_weight(self, w: Floats) -> Floats:
        """Return b_i, the weight of the Byzantine neighbours, (..., 1)."""
        if self.b is not None:
            return np.full((*w.shape[:-1], 1), self.b)
        heaviest: Floats = np.sort(self._expand_absent_weights(w))[..., ::-1][..., : self.f]
        return np.asarray(heaviest.sum(-1, keepdims=True))

    def _expand_absent_weights(self, w: Floats) -> Floats:
        """Return the weights with one entry for each absent neighbour, in place of their sum at the end."""
        if not self.absent:
            return w[..., :-1]
        return np.concatenate([w[..., :-1], np.repeat(w[..., -1:] / self.absent, self.absent, -1)], -1)


def compute_clip_factors(distances: Floats, tau: Floats | float) -> Floats:
    """Return min(1, tau / distance), the factor that clips each difference to length tau. tau may be inf."""
    return np.where(distances > tau, tau / np.where(distances > tau, distances, 1.0), 1.0)
