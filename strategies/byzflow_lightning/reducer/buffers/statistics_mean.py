"""The bounded mean that "auto" takes of running statistics, such as BatchNorm's.

A rare feature is missing from most batches, so the median of its variance is 0. Within one step, the rank that has it
looks faulty. But over time it reaches all ranks, whereas a fault stays on at most f. Each channel is judged alone,
since the columns of a table differ in scale.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from byzflow_lightning.reducer.gathers import gather_on_host

EVERY_RANK = -1  # as the owner of a channel
MAX_GAP_RATIO = 4.0
PEAK_DECAY = 0.999
# float32 must hold the limits.
MAX_GAP = 1e30
MAX_FAR_STEPS = 8
# A lower mean comes from a negative variance.
MIN_VARIANCE_SHARE = 0.5
Histories = dict[str, list[Tensor]]
"""For each buffer, the ranks' peak gaps and their surplus of far steps. Both are (n, channels)."""


class StatisticsMean:
    """Averages one model's statistics. A buffer takes its history out of `loaded` when it is first seen."""

    def __init__(self, n: int, f: int, loaded: Histories) -> None:
        self._f = f
        self._loaded = loaded
        self._columns: dict[tuple[str, int], NDArray[np.intp]] = {}  # by a buffer's name and size
        self._peaks = np.zeros((n, 0), np.float32)
        self._far_steps = np.zeros((n, 0), np.int8)
        self._is_variance = np.zeros(0, bool)
        self._owners = np.zeros(0, np.intp)  # the rank that has the present history of each channel

    def find_columns(self, names: Sequence[str], sizes: Sequence[int]) -> NDArray[np.intp]:
        """Return the places of these buffers' channels in the history."""
        keys = list(zip(names, sizes, strict=True))
        for key in keys:
            if key not in self._columns:
                self._add_buffer(*key)
        return np.concatenate([self._columns[key] for key in keys])

    def _add_buffer(self, name: str, size: int) -> None:
        n, start = self._peaks.shape
        history = self._loaded.pop(name, None)
        if history is None or history[0].shape != (n, size):
            history = [torch.zeros(n, size, device="cpu")] * 2
        self._columns[name, size] = np.arange(start, start + size)
        self._peaks = np.hstack([self._peaks, history[0].cpu().float().numpy()])
        self._far_steps = np.hstack([self._far_steps, history[1].cpu().char().numpy()])
        self._is_variance = np.append(self._is_variance, np.full(size, name.endswith("running_var")))
        self._owners = np.append(self._owners, np.full(size, EVERY_RANK))

    def is_sharded(self) -> bool:
        return bool((self._owners != EVERY_RANK).any())

    def assign_owners(self, columns: Any, owners: Any, group: dist.ProcessGroup, device: torch.device) -> None:
        """Let these ranks average these channels next. Every rank must call this."""
        present = self._owners[columns]
        if ((present != owners) & (present != EVERY_RANK)).any():
            self.gather_histories(group, device)
        self._owners[columns] = owners

    def gather_histories(self, group: dist.ProcessGroup, device: torch.device) -> None:
        """Give all ranks the history of all channels. Every rank must call this."""
        shards = [np.flatnonzero(self._owners == rank) for rank in range(group.size())]
        own = shards[group.rank()]
        message = np.zeros((2, len(shards), max(map(len, shards))), np.float32)
        message[..., : len(own)] = self._peaks[:, own], self._far_steps[:, own]
        tables = gather_on_host(torch.from_numpy(message.ravel()), group, device).numpy()
        for columns, table in zip(shards, tables, strict=True):
            self._peaks[:, columns], self._far_steps[:, columns] = table.reshape(message.shape)[..., : len(columns)]
        self._owners[:] = EVERY_RANK

    def copy_histories(self) -> Histories:
        return {
            name: [torch.from_numpy(table[:, columns]) for table in (self._peaks, self._far_steps)]
            for (name, _), columns in self._columns.items()
        }

    def average_rows(self, median: Tensor, offsets: NDArray[Any], columns: Any, counts: Sequence[bool]) -> Tensor:
        """Return each channel's mean over the ranks that count and are within its bounds, or else its median.

        `offsets` are the ranks' values minus the median, (n, channels), and 0 for a rank without finite values.
        """
        if (np.diff(columns) == 1).all():  # a slice saves copies
            columns = slice(columns[0], columns[-1] + 1)
        offsets = np.clip(offsets, -MAX_GAP, MAX_GAP, out=np.empty(offsets.shape, np.float32))
        is_kept = self._mark_bounded(np.abs(offsets), columns)
        is_kept[np.logical_not(counts)] = False
        offsets *= is_kept
        center = median.numpy()
        mean = center + offsets.sum(0) / is_kept.sum(0, np.int16).clip(min=1)
        np.maximum(mean, MIN_VARIANCE_SHARE * center, out=mean, where=self._is_variance[columns])
        return torch.from_numpy(mean)

    def mark_familiar(self, name: str, gaps: NDArray[np.float64], is_new: bool) -> NDArray[np.bool_]:
        """Add the outliers of a buffer without statistics to the history. Return for each rank whether its one counts.

        `gaps` are 0 for the other ranks, (n,). Their distances are no measure: the first codebooks differ entirely.
        Without `is_new`, the ranks keep their values, so a lasting outlier may stem from a single step.
        """
        columns = self.find_columns([f"{name} as a whole"], [1])
        column_gaps = gaps.clip(max=MAX_GAP).astype(np.float32)[:, None]
        peaks = self._peaks[:, columns] = np.maximum(PEAK_DECAY * self._peaks[:, columns], column_gaps)
        is_seldom_far = self._count_far_steps((column_gaps > 0) & is_new, columns)
        is_familiar: NDArray[np.bool_] = column_gaps <= MAX_GAP_RATIO * _find_references(peaks, self._f)
        return (is_familiar & is_seldom_far)[:, 0]

    def _mark_bounded(self, gaps: NDArray[np.float32], columns: Any) -> NDArray[np.bool_]:
        """Add a step to the history. A far value counts if other ranks had such ones, and its rank is seldom far."""
        peaks = self._peaks[:, columns]
        is_far = gaps > MAX_GAP_RATIO * _find_references(gaps, self._f)
        is_familiar = gaps <= MAX_GAP_RATIO * _find_references(peaks, self._f)
        peaks *= PEAK_DECAY
        self._peaks[:, columns] = np.maximum(peaks, gaps, out=peaks)
        is_bounded: NDArray[np.bool_] = (is_familiar | ~is_far) & self._count_far_steps(is_far, columns)
        return is_bounded

    def _count_far_steps(self, is_far: NDArray[np.bool_], columns: Any) -> NDArray[np.bool_]:
        """Add a step to the surplus of far steps, and return where that is still small."""
        far_steps = self._far_steps[:, columns]
        far_steps += is_far & (far_steps < 2 * MAX_FAR_STEPS)
        far_steps -= ~is_far & (far_steps > 0)
        self._far_steps[:, columns] = far_steps
        is_seldom_far: NDArray[np.bool_] = far_steps < MAX_FAR_STEPS
        return is_seldom_far


def _find_references(gaps: NDArray[np.float32], f: int) -> NDArray[np.float32]:
    """Return the (f + 1)-th largest gap of each column. NumPy's partition is slow for many short columns."""
    largest: list[NDArray[np.float32]] = [np.zeros_like(gaps[0]) for _ in range(f + 1)]
    for row in gaps:
        rest = row
        for place in largest:
            smaller = np.minimum(place, rest)
            np.maximum(place, rest, out=place)
            rest = smaller
    return largest[f]
