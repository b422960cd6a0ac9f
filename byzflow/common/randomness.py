"""Random numbers that depend only on names and counts, or on nothing, also for code that uses global generators."""

import random
import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from byzflow.common.global_rngs import derive_seed, fork_global_rngs

MERSENNE_WORDS = 624  # the state of all three generators
TORCH_HEADER_BYTES = 24  # in the state of torch's CPU generator, before these words of 8 bytes each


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


@contextmanager
def derive_global_rngs(seed: int | None, name: str, count: int) -> Iterator[None]:
    """Let the global generators depend on (seed, name, count) in the block. Without a seed, nobody can repeat them."""
    if seed is None:
        with fork_global_rngs():
            randomize_global_rngs()
            yield
    else:
        with seed_global_rngs(derive_seed(seed, name, count)):
            yield


def make_generator(seed: int | None, name: str, count: int) -> torch.Generator:
    """Return a generator for each (seed, name, count). Without a seed, nobody can repeat it."""
    if seed is not None:
        return torch.Generator().manual_seed(derive_seed(seed, name, count))
    generator = torch.Generator()
    randomize_generator(generator)
    return generator


def randomize_global_rngs() -> None:
    """Give the global generators states from the operating system. Nobody can repeat them, not even a fork."""
    torch.manual_seed(secrets.randbits(63))  # for GPUs
    randomize_generator(torch.default_generator)
    np.random.seed(_draw_state_words())
    random.seed()


def randomize_generator(generator: torch.Generator) -> None:
    """Give a generator of the CPU a state from the operating system.

    A random seed would not do: the generator keeps only 32 of its bits, so all seeds could be tried.
    """
    state = generator.manual_seed(secrets.randbits(63)).get_state()
    state.numpy()[TORCH_HEADER_BYTES:].view(np.uint64)[:MERSENNE_WORDS] = _draw_state_words()
    generator.set_state(state)


def randomize_own_generators(module: nn.Module) -> None:
    """Give new states to the generators that layers hold. Their constructors may have drawn from a shared seed."""
    for layer in module.modules():
        for value in vars(layer).values():
            if isinstance(value, torch.Generator) and value.device.type == "cpu":
                randomize_generator(value)
            elif isinstance(value, torch.Generator):
                value.manual_seed(secrets.randbits(63))
            elif isinstance(value, np.random.Generator):
                value.bit_generator.state = type(value.bit_generator)().state
            elif isinstance(value, np.random.RandomState | random.Random):
                value.seed()


def _draw_state_words() -> NDArray[np.uint32]:
    return np.frombuffer(secrets.token_bytes(4 * MERSENNE_WORDS), np.uint32)
