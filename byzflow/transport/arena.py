"""Memory that two processes share, from anonymous file descriptors.

The memory has no name in the file system, so nothing is left after a kill. The sender owns the slots and reuses them. A
slot is free again once nothing in the receiver refers to it.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import finalize

import numpy as np
import torch

from byzflow.common.system import memory_file

Bytes = np.ndarray[Any, np.dtype[np.uint8]]
ALIGN = 64  # bytes: vector loads do not cross cache lines
SMALLEST = 1 << 16
KEEP = 1 << 28  # bytes of free slots kept for reuse


@dataclass
class _Slot:
    """A mapped piece of shared memory."""

    number: int
    memory: Bytes
    fd: int | None  # None once the receiver has mapped the memory
    busy: bool = False

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self.memory.size

    def close(self) -> None:
        """Close the file descriptor."""
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None


def mapped(fd: int) -> Bytes:
    """Map a whole file into memory while something refers to the array. Unlike `mmap`, keep no descriptor open."""
    size = os.fstat(fd).st_size
    memory: Bytes = torch.from_file(f"/proc/self/fd/{fd}", shared=True, size=size, dtype=torch.uint8).numpy()
    return memory


def places(sizes: Sequence[int]) -> tuple[list[int], int]:
    """Return the aligned offsets of buffers of these sizes in one slot, and the end of the last one."""
    offsets, end = [], 0
    for size in sizes:
        offsets.append(end)
        end += -(-size // ALIGN) * ALIGN
    return offsets, end


class Arena:
    """The slots of one sender."""

    def __init__(self) -> None:
        self.slots: dict[int, _Slot] = {}
        self._next = 0

    def place(self, buffers: Sequence[memoryview]) -> tuple[_Slot, list[int]]:
        """Copy the buffers into the smallest free slot that fits, or a new one. Return it, and their offsets."""
        offsets, total = places([buffer.nbytes for buffer in buffers])
        fits = [slot for slot in self.slots.values() if not slot.busy and slot.size >= total]
        slot = min(fits, key=lambda each: each.size, default=None) or self._new(total)
        slot.busy = True
        for buffer, offset in zip(buffers, offsets, strict=True):
            source = np.frombuffer(buffer, np.uint8)
            slot.memory[offset : offset + source.size] = source
        return slot, offsets

    def free(self, number: int) -> bool:
        """Mark a slot as free. Return True if its memory is released, so that the receiver must forget it."""
        slot = self.slots[number]
        slot.busy = False
        if sum(each.size for each in self.slots.values() if not each.busy) <= KEEP:
            return False
        self._drop(slot)
        return True

    def close(self) -> None:
        """Release all slots. The receiver's mappings stay until it drops them."""
        for slot in tuple(self.slots.values()):
            self._drop(slot)

    def _new(self, size: int) -> _Slot:
        size = max(SMALLEST, 1 << (size - 1).bit_length() if size < KEEP else -(-size // mmap.PAGESIZE) * mmap.PAGESIZE)
        fd = memory_file()
        try:
            os.ftruncate(fd, size)
            memory = mapped(fd)
        except BaseException:
            os.close(fd)
            raise
        self._next += 1
        slot = self.slots[self._next] = _Slot(self._next, memory, fd)
        return slot

    def _drop(self, slot: _Slot) -> None:
        del self.slots[slot.number]
        slot.close()  # the mapping goes with its last reference


class Mirror:
    """The slots of a sender, as the receiver sees them."""

    def __init__(self, done: Callable[[int], Any]) -> None:
        """`done(number)` is called, on any thread, once nothing here refers to the slot's memory."""
        self._memory: dict[int, Bytes] = {}
        self._done = done

    def map(self, number: int, fd: int) -> None:
        """Map a new slot and close its descriptor."""
        try:
            self._memory[number] = mapped(fd)
        finally:
            os.close(fd)

    def views(self, number: int, spans: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Return the buffers at these (offset, size) spans, without a copy. The slot is free after the last one."""
        lease = np.frombuffer(self._memory[number].data, np.uint8)  # views of a slice would not keep it alive
        finalize(lease, self._done, number).atexit = False
        return [lease[offset : offset + size].data for offset, size in spans]

    def forget(self, number: int) -> None:
        """Forget a slot that the sender released."""
        self._memory.pop(number, None)

    def close(self) -> None:
        """Drop all mappings that nothing refers to."""
        self._memory.clear()
