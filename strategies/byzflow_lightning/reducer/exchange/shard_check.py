"""Checks of the ranks that aggregate a shard. A faulty one can falsify what it receives, and what it returns.

Both checks compare two measurements of one norm from different devices. So they find accidents, and only large errors.
"""

import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.engine.passes.interface import compute_gram_diagonal
from byzflow.errors import RowsError
from byzflow.gram import Floats
from byzflow.layout import create_on_cpu
from byzflow.rows import Rows
from byzflow_lightning.reducer.exchange.collectives import Aggregate, Shards
from byzflow_lightning.reducer.gathers import gather_on_host, sum_on_host
from byzflow_lightning.reducer.step_audit import mark_clipped

# bfloat16 rounds by 0.004.
ROUNDING_SHARE = 0.02
MAX_RECEIVED_RATIO = 2.0
MIN_COORDINATE = 1e-18  # smaller squares underflow in float32


class CheckedShards(Shards):
    """Shards of a weighted mean. `report(rank, evidence)` is called on all ranks for a faulty rank of the group.

    The gradients of the ranks in `absent` never count, so nobody looks at them.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        excluded: Collection[int],
        absent: Collection[int],
        report: Callable[[int, str], None],
    ) -> None:
        super().__init__(group, excluded)
        self._absent = absent
        self._report = report
        self._device = torch.device("cpu")
        self._sums: Floats = np.zeros(0)  # of this rank's shard: the Gram matrix, then a flag for each row
        self._prediction = (0.0, 0.0)  # the norm of this rank's shard of the result, and its tolerance

    def aggregate(self, aggregate: Aggregate, rows: Sequence[Any], sent: Sequence[Tensor]) -> Aggregation:
        """Also raise RowsError if a gradient was rejected or clipped because an owner has received it wrongly."""
        local_rows = Rows.of(list(rows))
        self._device = local_rows.layout.device
        try:
            result = aggregate(local_rows.shard(self._keep_and_sum))
        except RowsError:
            self._check_receivers(self._measure_rejected(local_rows, range(local_rows.n)), sent)
            raise
        assert result.weights is not None
        weights = result.weights.numpy()
        norms, rounding = self._read_gram(result, weights, local_rows)
        outliers = self._measure_rejected(local_rows, result.rejected)
        outliers |= {int(row): norms[row] - rounding for row in np.flatnonzero(mark_clipped(weights))}
        self._check_receivers(outliers, sent)
        return result

    def _keep_and_sum(self, sums: Tensor, appended: int = 0) -> Tensor:
        self._sums = sums.numpy().copy()
        if not np.isfinite(self._sums).all():  # it would spoil the weights on all ranks; `check_result` reports it
            sums = torch.zeros_like(sums)
        return sum_on_host(sums, self.group, self._device, appended)

    def _read_gram(self, result: Aggregation, weights: Floats, rows: Rows) -> tuple[Floats, float]:
        """Predict the norm of this rank's result. Return the norms of its shard of each gradient, and their error."""
        points = result.n + result.votes + 1  # the last one is the origin
        inner = self._sums[: points**2].reshape(points, points)
        usable = [row for row in range(rows.n) if row not in result.rejected]
        coefficients = np.zeros(points)
        coefficients[: result.n] = weights[usable]
        coefficients[-1] = -weights.sum()
        norms = np.zeros(rows.n)
        with np.errstate(all="ignore"):
            norms[usable] = np.sqrt(np.maximum(inner.diagonal() - 2 * inner[-1] + inner[-1, -1], 0))[: result.n]
            prediction = np.sqrt(np.maximum(coefficients @ inner @ coefficients, 0))
            rounding = ROUNDING_SHARE * np.sqrt(inner[-1, -1])  # inner products are relative to one of the rows
            underflow = math.sqrt(rows.layout.d) * _find_smallest_step(rows)
            tolerance = ROUNDING_SHARE * (weights @ norms) + rounding + underflow
        self._prediction = float(prediction), float(tolerance)
        return norms, rounding

    def _measure_rejected(self, rows: Rows, rejected: Collection[int]) -> dict[int, float]:
        return {row: _measure_norm(rows.sources[row]) for row in rejected if row not in self._absent}

    def _check_receivers(self, received_norms: dict[int, float], sent: Sequence[Tensor]) -> None:
        """Compare the norms of the outliers in this rank's shard with those that their senders measure."""
        if not received_norms:
            return
        senders = sorted(received_norms)
        own_norm = _measure_norm(sent) if self.group.rank() in senders else 0.0
        table = self._gather_numbers([own_norm, *(received_norms[sender] for sender in senders)])
        is_wrong = table[:, 1:] > MAX_RECEIVED_RATIO * table[senders, 0]
        owners = [owner for owner in self.owners if is_wrong[owner].any()]
        if 2 * len(owners) <= self.group.size():  # else the sender is wrong
            self._reject_step(owners, "it has read a gradient far larger than its sender measures, or with NaN or Inf")

    def check_result(self, gathered: Sequence[Tensor]) -> None:
        """Let each owner measure the shard of the next one. After a difference, all measure all shards."""
        rank = self.group.rank()
        neighbours = dict(zip(self.owners, np.roll(self.owners, -1).tolist(), strict=True))
        norm = self._measure_shard(gathered, neighbours[rank]) if rank in neighbours else 0.0
        table = self._gather_numbers([*self._prediction, norm])[self.owners]
        predictions, tolerances, norms = table.T
        if _mark_equal(np.roll(norms, 1), predictions, tolerances).all():
            return
        norms = self._gather_numbers([self._measure_shard(gathered, owner) for owner in self.owners])[self.owners]
        is_wrong = ~_mark_equal(norms, predictions, tolerances)  # by the rank that measures, and by the shard
        is_wrong_shard = 2 * is_wrong.sum(0) > len(self.owners)
        has_wrong_copy = is_wrong[:, ~is_wrong_shard].any(1)
        owners = [self.owners[place] for place in np.flatnonzero(is_wrong_shard | has_wrong_copy)]
        if 2 * len(owners) <= self.group.size():  # else the prediction is wrong
            self._reject_step(owners, "its part of the aggregate does not have the norm that the gradients imply")
        if not np.isfinite(norms).all():
            raise RowsError("the aggregate holds NaN or Inf")

    def _measure_shard(self, gathered: Sequence[Tensor], owner: int) -> float:
        return _measure_norm([self.view_shard(flat, owner) for flat in gathered])

    def _gather_numbers(self, numbers: list[float]) -> Floats:
        message = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        return gather_on_host(message, self.group, self._device).numpy()

    def _reject_step(self, faulty_ranks: list[int], evidence: str) -> None:
        for rank in faulty_ranks:
            self._report(rank, evidence)
        if faulty_ranks:
            raise RowsError(evidence)


def _mark_equal(norms: Floats, predictions: Floats, tolerances: Floats) -> Any:
    with np.errstate(invalid="ignore"):
        return np.isfinite(predictions) & (np.abs(norms - predictions) <= tolerances)


def _find_smallest_step(rows: Rows) -> float:
    """Return the largest distance between two numbers near 0, among the dtypes of the rows."""
    limits = [torch.finfo(part.dtype) for part in rows.sources[0]]
    return max(MIN_COORDINATE, *(limit.smallest_normal * limit.eps for limit in limits))


@create_on_cpu
def _measure_norm(parts: Sequence[Tensor]) -> float:
    """Return the norm of a vector in flat parts; Inf if it holds NaN or Inf."""
    squares, is_bad = compute_gram_diagonal(Rows.of([list(parts)]))
    return math.inf if is_bad[0] else math.sqrt(squares[0, 0])
