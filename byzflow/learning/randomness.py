"""Random numbers that depend only on names and counts, or on nothing, also for code that uses global generators."""

from __future__ import annotations

import random
import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.operators import seeded

MERSENNE_WORDS = 624  # the state of all three generators
TORCH_HEADER_BYTES = 24  # in the state of torch's CPU generator, before these words of 8 bytes each


def derive_seed(seed: int, name: str, count: int) -> int:
    """Return a seed below 2^63 for each (seed, name, count)."""
    return seeded(seed, name, count).initial_seed()


@contextmanager
def seed_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global generators of torch (CPU and GPUs), numpy and Python for the block, and restore them afterwards.

    Only one thread at a time can be in such a block. Worker processes that a DataLoader starts in it get their seeds
    from these generators. It starts no GPU; one that starts within the block gets the seed then.
    """
    with fork_global_rngs():
        torch.manual_seed(seed)
        np.random.seed(seed % 2**32)
        random.seed(seed)
        yield


def randomize_global_rngs() -> None:
    """Give the global generators states from the operating system. Nobody can repeat them, not even a fork.

    A random seed would not do: torch's CPU generator keeps only 32 of its bits, so all seeds could be tried.
    """
    torch.manual_seed(secrets.randbits(63))  # for GPUs
    torch_words, numpy_words = np.frombuffer(secrets.token_bytes(8 * MERSENNE_WORDS), np.uint32).reshape(2, -1)
    state = torch.get_rng_state()
    state.numpy()[TORCH_HEADER_BYTES:].view(np.uint64)[:MERSENNE_WORDS] = torch_words
    torch.set_rng_state(state)
    np.random.seed(numpy_words)
    random.seed()
