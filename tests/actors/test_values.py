"""Tensors of any shape, stride, dtype and number reach a worker and come back equal."""

import asyncio
import sys
from collections import OrderedDict
from pathlib import Path
from random import Random

import numpy as np
import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
from byzflow.actors.conformance import echo
from byzflow.graph.session import hash_content
from byzflow.transport import arena
from byzflow.transport.link import Frame
from byzflow.transport.objects import pickle_frame, unpickle_frame
from byzflow.transport.wire import DTYPE_NAMES
from tests.actors.tcp_server import run_actor_server

NAMES = "bool uint8 int8 int16 int32 int64 uint16 uint32 uint64 float16 bfloat16 float32 float64 complex64 complex128"
DTYPES = [getattr(torch, name) for name in [*NAMES.split(), "float8_e4m3fn", "float8_e5m2"]]


def draw_tensor(random, dtypes):
    """Draw any view of a storage: sliced, transposed, overlapping, expanded or empty."""
    shape = [random.choice([0, 1, 1, 1, 2, 3, 7]) for _ in range(random.randrange(5))]
    if shape and random.random() < 0.2:
        shape[0] = random.choice([600, 5000])
    strides = [random.choice([0, 1, 1, 2, 3, 7, 21]) for _ in shape]
    offset = random.randrange(4)
    size = offset + 1 + sum(max(length - 1, 0) * stride for length, stride in zip(shape, strides, strict=True))
    storage = torch.randint(0, 9, (size,), generator=torch.Generator().manual_seed(random.getrandbits(32)))
    dtype = random.choice(dtypes)
    tensor = (storage * (1 + 2j) if dtype.is_complex else storage).to(dtype).as_strided(shape, strides, offset)
    if dtype.is_complex:
        return random.choice([tensor, tensor.conj(), tensor.conj().imag])
    if dtype in (torch.float32, torch.int64) and random.random() < 0.3:
        return tensor.numpy()
    return tensor


def draw_value(random, dtypes, depth=3):
    if not depth or random.random() < 0.3:
        return draw_tensor(random, dtypes)
    items = [draw_value(random, dtypes, depth - 1) for _ in range(random.randrange(4))]
    return random.choice([items, tuple(items), dict(enumerate(items)), OrderedDict(enumerate(items))])


def describe(value):
    if isinstance(value, torch.Tensor | np.ndarray):
        return value.dtype, value.shape, value.tolist()
    if isinstance(value, dict):
        return {key: describe(item) for key, item in value.items()}
    return type(value)(map(describe, value))


@pytest.mark.medium
def test_drawn_values_are_pickled_whole():
    for seed in range(150):
        value = draw_value(Random(seed), DTYPES)
        assert describe(unpickle_frame(*pickle_frame(Frame("call", 1, value))).body) == describe(value), seed


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["process:", "tcp"])
def test_drawn_values_come_back_equal(kind):
    dtypes = list(DTYPE_NAMES) if kind == "tcp" else DTYPES

    async def main():
        async with (
            run_actor_server() as server,
            ActorPool(ActorPoolConfig(server.url if kind == "tcp" else kind)) as pool,
        ):
            for seed in range(1000, 1300):
                value = draw_value(Random(seed), dtypes)
                assert describe(await pool.run_subtask(SubTask(echo, (value,)))) == describe(value), seed

    asyncio.run(main())


def test_a_column_of_one_row_has_a_digest():
    assert hash_content(torch.ones(1, 6)[:, -1]) == hash_content(torch.ones(1))


def count_mappings():
    return Path("/proc/self/maps").read_text().count("memfd:byzflow")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="memory file descriptors are Linux's")
def test_many_arrays_in_one_value_and_many_kept_results(monkeypatch):
    monkeypatch.setattr(arena, "MAX_LEASED_SLOTS", 8)

    async def main():
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            for size, most in [(4096, 10), (100_000, 20)]:
                before = count_mappings()
                kept = [await pool.run_subtask(SubTask(torch.full, ((size,), float(k)))) for k in range(100)]
                assert count_mappings() - before < most
                assert all((tensor == k).all() for k, tensor in enumerate(kept))
            images = [torch.full((64, 64), float(k)) for k in range(4200)]
            assert torch.equal(torch.stack(await pool.run_subtask(SubTask(echo, (images,)))), torch.stack(images))
            assert await pool.run_subtask(SubTask(echo, ("x" * 1_000_000,))) == "x" * 1_000_000

    asyncio.run(main())
