"""Whether the training loaders deal shuffled samples of one dataset to all ranks, which makes these exchangeable."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

UNKNOWN = 0
# Subclasses of other libraries that draw the same samples as their bases
KNOWN_CLASSES = {
    ("torchdata", "StatefulDataLoader"),
    ("torchdata", "StatefulDistributedSampler"),
    ("torchdata", "BatchSampler"),
    ("lightning", "DistributedSamplerWrapper"),
    ("lightning_fabric", "DistributedSamplerWrapper"),
}


def hash_samplers(loaders: Sequence[Any]) -> int:
    """Return UNKNOWN unless a DistributedSampler shuffles each loader. Otherwise, exchangeable ranks get one number."""
    sizes = [(len(pair[0].dataset), pair[1]) for pair in map(_find_sampler, loaders) if pair]
    if len(sizes) < len(loaders):
        return UNKNOWN
    return 1 + zlib.crc32(repr(sizes).encode())


def list_shuffle_seeds(loaders: Sequence[Any]) -> set[tuple[int, int]]:
    """Return the position of each loader that a DistributedSampler shuffles, with the seed of its permutation."""
    return {(index, pair[0].seed + pair[0].epoch) for index, pair in enumerate(map(_find_sampler, loaders)) if pair}


def _find_sampler(loader: Any) -> tuple[Any, int] | None:
    """Return a loader's sampler and batch size; None unless each rank gets a random part of the dataset."""
    if not _iterates_as(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    batch_size = 1
    if _iterates_as(sampler, BatchSampler):
        batch_size = int(sampler.batch_size)
        sampler = sampler.sampler
    if not _iterates_as(sampler, DistributedSampler):
        return None
    spans_all_ranks = (sampler.num_replicas, sampler.rank) == (dist.get_world_size(), dist.get_rank())
    if not sampler.shuffle or not spans_all_ranks:  # without shuffling, data with a period of n reach one rank each
        return None
    return sampler, batch_size


def _iterates_as(instance: object, base: type) -> bool:
    """Return whether an object iterates as this class does. A subclass with its own `__iter__` may sort or shard."""
    if not isinstance(instance, base):
        return False
    owner = next(cls for cls in type(instance).__mro__ if "__iter__" in vars(cls))
    package = owner.__module__.partition(".")[0]
    return owner is base or (package, owner.__name__) in KNOWN_CLASSES
