"""What was received is given back at once when it is dropped, without waiting for the collector of cycles."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import numpy as np
import pytest
import torch

from byzflow.transport.buffers import MIN_POOLED_BYTES, BufferPool
from byzflow.transport.link import Frame
from byzflow.transport.wire import PREFIX, Limits, decode_frame, encode_frame, read_header


@pytest.fixture(autouse=True)
def _no_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_a_frame_that_is_dropped_keeps_nothing() -> None:
    value = [torch.ones(3), (np.ones(2), {"a": [torch.ones(1)]})]
    head, bodies, offsets = encode_frame(Frame("call", 1, value), 0, Limits())
    size = PREFIX.unpack(head[: PREFIX.size])[2]
    body = np.empty(size, np.uint8)
    for each, at in zip(bodies, offsets, strict=True):
        body[at : at + each.nbytes] = np.frombuffer(each, np.uint8)
    seen = weakref.ref(body)
    frame = decode_frame(read_header(head[PREFIX.size :], size, Limits()), body)
    del body
    assert seen() is not None
    del frame
    assert seen() is None


def test_a_buffer_comes_back_when_its_last_view_goes() -> None:
    buffers = BufferPool()
    array = buffers.take(MIN_POOLED_BYTES)
    where, tensor = array.ctypes.data, torch.from_numpy(array[64:128]).view(torch.float32)
    del array
    assert buffers.free == 0
    del tensor
    assert buffers.free == MIN_POOLED_BYTES
    assert buffers.take(MIN_POOLED_BYTES).ctypes.data == where


def test_live_buffers_do_not_overlap() -> None:
    buffers = BufferPool()
    one, other = buffers.take(MIN_POOLED_BYTES), buffers.take(MIN_POOLED_BYTES)
    one[:], other[:] = 1, 2
    assert one.min() == one.max() == 1


def test_free_buffers_are_bounded_and_reused_by_size() -> None:
    buffers = BufferPool(keep=3 * MIN_POOLED_BYTES)
    taken = [buffers.take(MIN_POOLED_BYTES) for _ in range(5)]
    del taken
    assert buffers.free == 3 * MIN_POOLED_BYTES
    assert buffers.take(3 * MIN_POOLED_BYTES).nbytes == 3 * MIN_POOLED_BYTES  # none of those
    assert buffers.free == 3 * MIN_POOLED_BYTES


@pytest.mark.parametrize("size", [0, 1, MIN_POOLED_BYTES - 1])
def test_small_buffers_are_not_pooled(size: int) -> None:
    buffers = BufferPool()
    assert buffers.take(size).nbytes == size
    assert buffers.free == 0


def test_a_small_array_does_not_take_a_large_buffer() -> None:
    buffers = BufferPool()
    large = buffers.take(4 * MIN_POOLED_BYTES)
    del large
    assert buffers.take(MIN_POOLED_BYTES).nbytes == MIN_POOLED_BYTES
    assert buffers.free == 5 * MIN_POOLED_BYTES
