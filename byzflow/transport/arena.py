"""Memory that two processes share, from anonymous file descriptors.

The memory has no name in the file system, so nothing is left after a kill. The sender owns the slots and reuses them. A
slot is free again once nothing in the receiver refers to it.
"""

import mmap
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from weakref import finalize

import numpy as np
import torch

from byzflow.common.system import create_memory_file
from byzflow.transport.buffers import Bytes, compute_aligned_offsets

MIN_SLOT_BYTES = 1 << 16
MAX_FREE_BYTES = 1 << 28
# A value that stays in its slot holds a memory mapping, and Linux allows a process 65,530. Other values are copied.
MIN_LEASED_BYTES = 1 << 18
MAX_LEASED_SLOTS = 256


@dataclass
class _Slot:
    number: int
    memory: Bytes
    fd: int | None  # None once the receiver has mapped the memory
    busy: bool = False

    @property
    def size(self) -> int:
        return self.memory.size

    def close(self) -> None:
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None


def map_shared_file(fd: int) -> Bytes:
    """Map a whole file into memory while something refers to the array. Unlike `mmap`, keep no descriptor open."""
    size = os.fstat(fd).st_size
    memory: Bytes = torch.from_file(f"/proc/self/fd/{fd}", shared=True, size=size, dtype=torch.uint8).numpy()
    return memory


class Arena:
    """The slots of one sender."""

    def __init__(self) -> None:
        self.slots: dict[int, _Slot] = {}
        self._last_number = 0

    def copy_to_slot(self, buffers: Sequence[memoryview]) -> tuple[_Slot, list[int]]:
        """Copy the buffers into the smallest free slot that fits, or a new one. Return it, and their offsets."""
        offsets, total = compute_aligned_offsets([buffer.nbytes for buffer in buffers])
        candidates = [slot for slot in self.slots.values() if not slot.busy and slot.size >= total]
        slot = min(candidates, key=lambda other: other.size, default=None) or self._allocate_slot(total)
        slot.busy = True
        for buffer, offset in zip(buffers, offsets, strict=True):
            source = np.frombuffer(buffer, np.uint8)
            slot.memory[offset : offset + source.size] = source
        return slot, offsets

    def free_slot(self, number: int) -> bool:
        """Mark a slot as free. Return True if its memory is released, so that the receiver must forget it."""
        slot = self.slots[number]
        slot.busy = False
        if sum(other.size for other in self.slots.values() if not other.busy) <= MAX_FREE_BYTES:
            return False
        self._release_slot(slot)
        return True

    def close(self) -> None:
        """Release all slots. The receiver's mappings stay until it drops them."""
        for slot in tuple(self.slots.values()):
            self._release_slot(slot)

    def _allocate_slot(self, size: int) -> _Slot:
        rounded = 1 << (size - 1).bit_length() if size < MAX_FREE_BYTES else -(-size // mmap.PAGESIZE) * mmap.PAGESIZE
        size = max(MIN_SLOT_BYTES, rounded)
        fd = create_memory_file()
        try:
            os.ftruncate(fd, size)
            memory = map_shared_file(fd)
        except BaseException:
            os.close(fd)
            raise
        self._last_number += 1
        slot = self.slots[self._last_number] = _Slot(self._last_number, memory, fd)
        return slot

    def _release_slot(self, slot: _Slot) -> None:
        del self.slots[slot.number]
        slot.close()  # the mapping goes with its last reference


class Mirror:
    """The slots of a sender, as the receiver sees them."""

    def __init__(self, on_unused: Callable[[int], object]) -> None:
        """`on_unused(number)` is called, on any thread, once nothing here refers to the slot's memory."""
        self._memory: dict[int, Bytes] = {}
        self._on_unused = on_unused
        self._leased: set[int] = set()

    def map_slot(self, number: int, fd: int) -> None:
        """Map a new slot and close its descriptor."""
        try:
            self._memory[number] = map_shared_file(fd)
        finally:
            os.close(fd)

    def get_views(self, number: int, spans: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Return the buffers at these (offset, size) spans. The slot is free after the last one, or after a copy."""
        memory = self._memory[number]
        if sum(size for _, size in spans) < MIN_LEASED_BYTES or len(self._leased) >= MAX_LEASED_SLOTS:
            copies = [memory[offset : offset + size].copy().data for offset, size in spans]
            self._on_unused(number)
            return copies
        lease = np.frombuffer(memory.data, np.uint8)  # views of a slice would not keep it alive
        self._leased.add(number)
        finalize(lease, self._end_lease, number).atexit = False
        return [lease[offset : offset + size].data for offset, size in spans]

    def copy_start(self, number: int, size: int) -> bytes:
        """Return the first bytes of a slot."""
        return self._memory[number][:size].tobytes()

    def _end_lease(self, number: int) -> None:
        self._leased.discard(number)
        self._on_unused(number)

    def forget_slot(self, number: int) -> None:
        self._memory.pop(number, None)

    def close(self) -> None:
        """Drop all mappings that nothing refers to."""
        self._memory.clear()
