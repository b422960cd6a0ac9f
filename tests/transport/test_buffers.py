"""Receive buffers are freed or reused as soon as they are dropped, without the garbage collector."""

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
def _disabled_garbage_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_a_frame_that_is_dropped_keeps_nothing() -> None:
    value = [torch.ones(3), (np.ones(2), {"a": [torch.ones(1)]})]
    head, bodies, offsets = encode_frame(Frame("call", 1, value), 0, Limits())
    size = PREFIX.unpack(head[: PREFIX.size])[2]
    body = np.empty(size, np.uint8)
    for part, offset in zip(bodies, offsets, strict=True):
        body[offset : offset + part.nbytes] = np.frombuffer(part, np.uint8)
    body_reference = weakref.ref(body)
    frame = decode_frame(read_header(head[PREFIX.size :], size, Limits()), body)
    del body
    assert body_reference() is not None
    del frame
    assert body_reference() is None


def test_a_buffer_comes_back_when_its_last_view_goes() -> None:
    buffers = BufferPool()
    array = buffers.take(MIN_POOLED_BYTES)
    address, tensor = array.ctypes.data, torch.from_numpy(array[64:128]).view(torch.float32)
    del array
    assert buffers.free == 0
    del tensor
    assert buffers.free == MIN_POOLED_BYTES
    assert buffers.take(MIN_POOLED_BYTES).ctypes.data == address


def test_live_buffers_do_not_overlap() -> None:
    buffers = BufferPool()
    first, second = buffers.take(MIN_POOLED_BYTES), buffers.take(MIN_POOLED_BYTES)
    first[:], second[:] = 1, 2
    assert first.min() == first.max() == 1


def test_free_buffers_are_bounded_and_reused_by_size() -> None:
    buffers = BufferPool(keep=3 * MIN_POOLED_BYTES)
    arrays = [buffers.take(MIN_POOLED_BYTES) for _ in range(5)]
    del arrays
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
