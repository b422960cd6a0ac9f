"""The passes of a sum in which each array of each row is clipped at its own scale. Their time is linear in the rows.

The first pass measures three norms of each array, and the second one clips and sums.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from byzflow.engine.clamping import ClampedResult
from byzflow.engine.passes.interface import choose_passes
from byzflow.errors import ContractError
from byzflow.gram import Floats
from byzflow.layout import Flat
from byzflow.rows import MAX_MAGNITUDE, AnyRows

if TYPE_CHECKING:
    from byzflow.engine.passes.with_torch.passes import Passes

Indices = NDArray[np.int64]
Addresses = Sequence[int]
TINY = 1e-300
MAX_FROZEN_SCALE = 0.1
# Weight decay alone stays below this share of the usual change.
MAX_IDLE_RATIO = 0.02


class ArrayNorms(NamedTuple):
    """The L1, L2 and maximum norm of each array of each row, (..., arrays, n) each."""

    l1: Floats
    l2: Floats
    peaks: Floats

    @classmethod
    def from_sums(cls, sums: Floats) -> ArrayNorms:
        """Return the norms from the result of the kernel, (..., arrays, n, 3)."""
        return cls(sums[..., 0], np.sqrt(sums[..., 1]), np.minimum(sums[..., 2], MAX_MAGNITUDE))

    @property
    def row_squares(self) -> Floats:
        """The squared L2 norm of each whole row, (..., n)."""
        squares: Floats = np.square(self.l2).sum(-2)
        return squares


class ClippedSum(NamedTuple):
    """In array a, the sum of `weights[i] * clip(scales[a, i] * row i, -limits[a, i], limits[a, i])`.

    `scales` and `limits` are broadcast to (arrays, n), so 1 and `np.inf` clip nothing. `weights` is (n,). For a stack
    of problems, each has one more axis in front.
    """

    scales: Any
    limits: Any
    weights: Floats


def check_sum(rule: ClippedSum, shape: tuple[int, ...], source: str) -> ClippedSum:
    """Return a sum whose scales have this shape, (..., arrays, n). Raises ContractError: kernels check no bounds."""
    try:
        scales, limits, weights = (np.asarray(part, np.float64) for part in rule)
        if scales.shape != shape:
            scales = np.broadcast_to(scales, shape)
        fits = np.broadcast_shapes(limits.shape, shape) == shape and weights.shape == (*shape[:-2], shape[-1])
    except TypeError, ValueError:
        fits = False
    if not fits:
        shapes = f"scales and limits of shape (arrays, n) = {shape}, and {shape[-1]} weights"
        raise ContractError(f"{source} a ClippedSum with {shapes}")
    if not np.isfinite(scales.sum() + weights.sum()) or not (limits >= 0).all():
        raise ContractError(f"{source} a ClippedSum with finite scales and weights, and limits >= 0: check for 0 / 0")
    return ClippedSum(scales, limits, weights)


def pack_sum(rule: ClippedSum) -> Floats:
    """Return the limit of each unscaled array, and its factor after the clipping: (..., arrays, n, 2)."""
    table = np.empty((*rule.scales.shape, 2))
    with np.errstate(over="ignore"):
        table[..., 0] = rule.limits / np.maximum(np.abs(rule.scales), TINY)
    table[..., 1] = rule.scales * rule.weights[..., None, :]
    return table


class ModelLoss(ABC):
    """A `server_loss` that adds the update to a model. A kernel can then write that sum, without forming the update."""

    can_write = True
    """False while it must be called with the update."""

    @abstractmethod
    def evaluate_written(self, names: Sequence[str], write: Callable[[Addresses, Addresses], None]) -> Any:
        """Return the loss of the model that `write(model, out)` stores in `out`.

        Both are the addresses of contiguous arrays with these names, and with the sizes and dtypes of the updates.
        """


class ArrayPasses:
    """The n updates of a round as named arrays, with their norms.

    Attributes
    ----------
    n : the number of updates.
    names, shapes, sizes : the name, the shape and the number of coordinates of each array.
    norms : the `ArrayNorms`.
    is_finite : whether each update is free of NaN and Inf, (n,). The others arrive only with `nonfinite="keep"`, have
        the norm 0, and are left out of sums.
    """

    _picked: tuple[object, Floats] | None = None  # the last places of `pick_values`, and their values

    def __init__(self, rows: AnyRows) -> None:
        self._rows = rows
        self.n = rows.n
        self.sizes = np.array([leaf.numel for leaf in rows.layout.leaves], np.int64)
        sums = self._passes.measure_arrays()
        self.is_finite: NDArray[np.bool_] = np.isfinite(sums[..., 2].max(0))
        sums[:, ~self.is_finite] = 0
        self.norms = ArrayNorms.from_sums(sums)

    @cached_property
    def _passes(self) -> Passes:
        return choose_passes(self._rows)

    @property
    def names(self) -> list[str]:
        return [str(index if leaf.name is None else leaf.name) for index, leaf in enumerate(self._rows.layout.leaves)]

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        return [tuple(leaf.shape) for leaf in self._rows.layout.leaves]

    def mark_removed_changes(self, scales: Floats) -> NDArray[np.bool_]:
        """Return the real changes that these scales clip to nearly 0, in arrays that most rows hardly change."""
        is_removed = scales < MAX_FROZEN_SCALE
        if not is_removed.any():
            return is_removed
        usual_norms = np.sort(self.norms.l2)[:, self.n // 2]
        usual_change = np.sqrt(np.square(usual_norms).sum() / max(int(self.sizes[usual_norms > 0].sum()), 1))
        idle_norms = MAX_IDLE_RATIO * usual_change * np.sqrt(self.sizes)
        is_removed &= (usual_norms <= idle_norms)[:, None] & (self.norms.l2 > idle_norms[:, None])
        return is_removed

    def pick_values(self, arrays: Indices, positions: Indices) -> Floats:
        """Return k coordinates of each update, (n, k). Each is given by an array's index and a flat position in it."""
        arrays, positions = np.broadcast_arrays(np.asarray(arrays, np.int64), np.asarray(positions, np.int64))
        places = arrays.shape, arrays.tobytes(), positions.tobytes()
        picked = self._picked
        if picked is None or picked[0] != places:  # each value is a cache miss, and steps share a sample
            picked = self._picked = places, self._read_values(arrays, positions)
        return picked[1].copy()

    def _read_values(self, arrays: Indices, positions: Indices) -> Floats:
        is_array = arrays.ndim == 1 and ((arrays >= 0) & (arrays < len(self.sizes))).all()
        if not is_array or not ((positions >= 0) & (positions < self.sizes[arrays])).all():
            raise ContractError("pick_values needs k indices of arrays, and k positions from 0 to below their sizes")
        values = self._passes.pick_values(arrays, positions)
        values[~self.is_finite] = 0
        return values.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)

    def compute_sum(self, rule: ClippedSum) -> Flat:
        """Return a possible result, as one flat tensor for each array. It reads only the updates with a weight."""
        return sum_rows(self, check_sum(rule, self.norms.l2.shape, "compute_sum needs")).answer

    def restore(self, arrays: Flat) -> Any:
        """Return flat tensors in the form of one update, as `server_loss` takes them."""
        return self._rows.layout.restore(arrays)

    def _can_write_model(self, loss: object) -> bool:
        return isinstance(loss, ModelLoss) and loss.can_write and self._has_candidate_kernel

    def _evaluate_sum(self, loss: Any, rule: ClippedSum, minuend: Flat | None = None, factor: float = 1.0) -> Any:
        """Return the result of `loss` for a sum, or for `factor * (minuend - sum)`. `minuend` is from `compute_sum`."""
        write = partial(self._write_candidate, rule, minuend, factor)
        if self._can_write_model(loss):
            return loss.evaluate_written(self.names, write)
        if minuend is None:
            update = self.compute_sum(rule)
        elif self._has_candidate_kernel:
            (update,) = self._rows.layout.empty(1)
            write(None, [array.data_ptr() for array in update])
        else:
            update = self.compute_sum(rule)
            for array, minuend_array in zip(update, minuend, strict=True):
                torch.sub(minuend_array, array, out=array).mul_(factor)
        return loss(self.restore(update))

    @cached_property
    def _has_candidate_kernel(self) -> bool:
        return self._passes.can_write_candidate()

    def _write_candidate(
        self, rule: ClippedSum, minuend: Flat | None, factor: float, model: Addresses | None, out: Addresses
    ) -> None:
        rule = check_sum(rule, self.norms.l2.shape, "a candidate needs")
        packed = pack_sum(ClippedSum(rule.scales, rule.limits, rule.weights * self.is_finite))
        minuend_addresses = None if minuend is None else [array.data_ptr() for array in minuend]
        self._passes.write_candidate(packed, factor, minuend_addresses, model, out)


def sum_rows(passes: ArrayPasses, rule: ClippedSum, audit: bool = False) -> ClampedResult:
    """Run the second pass with a checked sum. In the audit, a row's weight is lower by the share that was clipped."""
    rule = ClippedSum(rule.scales, rule.limits, rule.weights * passes.is_finite)
    answer, sums = passes._passes.sum_clipped(pack_sum(rule), passes.is_finite, audit)
    if not audit:
        return ClampedResult(answer)
    squares = passes.norms.row_squares
    weights = np.divide(sums[:, 0], squares, out=rule.weights.copy(), where=squares > 0)
    distances = np.sqrt(np.where(passes.is_finite, sums[:, 1], np.inf))
    return ClampedResult(answer, torch.from_numpy(weights), torch.from_numpy(distances))
