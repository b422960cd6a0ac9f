"""Reusable memory for arrays that come from other machines.

Fresh memory is the most expensive part of receiving a large array: the system has to find and clear every page.
"""

import threading
from collections.abc import Sequence
from typing import Any
from weakref import finalize

import numpy as np

ALIGNMENT_BYTES = 64  # vector loads do not cross cache lines
MIN_POOLED_BYTES = 1 << 20  # the heap is as fast for smaller buffers
MAX_FREE_BYTES = 1 << 28

Bytes = np.ndarray[Any, np.dtype[np.uint8]]


def compute_aligned_offsets(sizes: Sequence[int]) -> tuple[list[int], int]:
    """Return the aligned offsets of buffers of these sizes in one block, and the end of the last one."""
    offsets, end = [], 0
    for size in sizes:
        offsets.append(end)
        end += -(-size // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
    return offsets, end


class BufferPool:
    """A pool of buffers for one process. All methods are thread-safe."""

    def __init__(self, keep: int = MAX_FREE_BYTES) -> None:
        """Set the limit of bytes in free buffers. The buffers that have been free for longest go first."""
        self.keep = keep
        self._free: list[Bytes] = []  # the longest free first
        self._lock = threading.RLock()  # reentrant: the garbage collector may return a buffer while another is taken

    @property
    def free(self) -> int:
        """The number of free bytes."""
        with self._lock:
            return sum(buffer.nbytes for buffer in self._free)

    def take(self, size: int) -> Bytes:
        """Return an uninitialised array of `size` bytes. Its memory is reused once nothing refers to it."""
        if size < MIN_POOLED_BYTES:
            return np.empty(size, np.uint8)
        with self._lock:
            candidates = [k for k, buffer in enumerate(self._free) if size <= buffer.nbytes <= 2 * size]
            best = min(candidates, key=lambda k: self._free[k].nbytes, default=None)
            memory = None if best is None else self._free.pop(best)
        if memory is None:
            memory = np.empty(size, np.uint8)  # not torch.empty: numpy asks for huge pages
        lease = np.frombuffer(memory.data, np.uint8, size)  # the base of every view of it
        finalize(lease, self._return_to_pool, memory).atexit = False
        return lease

    def _return_to_pool(self, memory: Bytes) -> None:
        with self._lock:
            self._free.append(memory)
            while self.free > self.keep:
                self._free.pop(0)
