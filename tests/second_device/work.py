"""Counts of the work on the second device, its streams, and the copies to the host that have not arrived yet."""

import sys
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

POISON = 0xFF  # NaN in each floating-point dtype, and -1 as an integer


@dataclass
class Work:
    waits: Counter = field(default_factory=Counter)  # by the line of byzflow that waits; "others" outside of it
    operations: Counter = field(default_factory=Counter)  # kernels and copies by name; views and allocations are none
    messages: Counter = field(default_factory=Counter)
    bytes: int = 0  # read and written by the operations


class Queue:
    """What a stream has to do. Once it is blocked, it does nothing more, and the host goes on until it waits for it."""

    is_blocked = False


class CurrentQueues(threading.local):
    def __init__(self):
        self.stack = []


current_queues = CurrentQueues()
default_queue = Queue()
completes_work_unasked = False  # else only a wait of the host does, which shows a missing wait
_counts = []
_pending_copies = []
wait_count = 0


def get_current_queue():
    return current_queues.stack[-1] if current_queues.stack else default_queue


def block_stream():
    """Let the current stream finish its work so far, and then wait for ever, as in a kernel that never ends."""
    if not get_current_queue().is_blocked:
        finish_copies()
        get_current_queue().is_blocked = True


def wait_for_ever():
    torch.futures.Future().wait()  # as in CUDA's code, no handler of a signal runs


@contextmanager
def count_work():
    """Yield a `Work` that grows with the work of all threads until the block ends."""
    work = Work()
    _counts.append(work)
    try:
        yield work
    finally:
        _counts[:] = [other for other in _counts if other is not work]


def record_operation(name, tensors):
    for work in _counts:
        work.operations[name] += 1
        work.bytes += sum(_count_distinct_elements(tensor) * tensor.itemsize for tensor in tensors)


def record_message(name):
    for work in _counts:
        work.messages[name] += 1


def _count_distinct_elements(tensor):
    return torch.Size(size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride).numel()


def start_copy(source, target):
    """Copy between host tensors as `non_blocking=True` may: the target holds garbage until the host has waited."""
    if completes_work_unasked:
        target.detach().copy_(source)
        return
    _pending_copies.append((source.clone(), target))
    target.copy_(torch.full((target.itemsize,), POISON, dtype=torch.uint8, device="cpu").view(target.dtype)[0])


def finish_copies():
    global wait_count
    wait_count += 1
    while _pending_copies:
        source, target = _pending_copies.pop(0)
        target.detach().copy_(source)


def wait_for_device():
    """Wait for the current stream: finish all copies, and count one wait of the host."""
    if get_current_queue().is_blocked:
        wait_for_ever()
    finish_copies()
    if _counts:
        frame = sys._getframe()
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("byzflow"):
            frame = frame.f_back
        line = "others" if frame is None else f"{frame.f_globals['__name__']}:{frame.f_lineno}"
        for work in _counts:
            work.waits[line] += 1
