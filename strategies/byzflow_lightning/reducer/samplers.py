"""Whether the ranks' loaders deal out one dataset. If they also shuffle it, the ranks are exchangeable.

Each rank describes its loaders by a few checksums, and all ranks compare these descriptions.
"""

import io
import pickle
import random
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Sized
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler

from byzflow_lightning.reducer.agreement import Numbers
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.replay.side_effects import discard_changes

COMPARED_SAMPLES = 8
COMPARED_FIELDS = 8  # of a sample, such as its image and its label
BATCH_SIZES = "batch sizes"
# Subclasses of other libraries that draw the same samples as their bases
KNOWN_CLASSES = {
    ("accelerate", "SeedableRandomSampler"),
    ("torchdata", "StatefulDataLoader"),
    ("torchdata", "StatefulDistributedSampler"),
    ("torchdata", "BatchSampler"),
    ("torchdata", "RandomSampler"),
    ("lightning", "DistributedSamplerWrapper"),
    ("lightning_fabric", "DistributedSamplerWrapper"),
}


def describe_training_loaders(loaders: Sequence[Any]) -> Numbers:
    """Return the description for `are_exchangeable`. It is empty unless each loader shuffles over all ranks."""
    # Without shuffling, data with a period of n reach one rank each.
    if not loaders or not all(map(_shuffles_over_ranks, loaders)):
        return {}
    batch_sizes = [_split_sampler(loader)[1] for loader in loaders]
    datasets = describe_datasets(loaders)
    return datasets and datasets | {BATCH_SIZES: _compute_checksum(batch_sizes)}


def are_exchangeable(descriptions: Sequence[Numbers], f: int) -> bool:
    """Return whether all but f ranks share one dataset. A smaller batch has larger gradients, and is no fault."""
    batch_sizes = {description[BATCH_SIZES] for description in descriptions if BATCH_SIZES in description}
    differing = {rank for rank, description in enumerate(descriptions) if not description}
    for key in set().union(*descriptions):
        values = {rank: description[key] for rank, description in enumerate(descriptions) if key in description}
        ((most_common, _),) = Counter(values.values()).most_common(1)
        differing.update(rank for rank, value in values.items() if value != most_common)
    return len(batch_sizes) == 1 and len(differing) <= f


def describe_datasets(loaders: Sequence[Any]) -> Numbers:
    """Return the length of each loader's dataset, and a checksum of each field of a few samples."""
    description: Numbers = {}
    for index, loader in enumerate(loaders):
        if not isinstance(loader.dataset, Sized):  # its sampler draws keys, which may be this rank's own
            return {}
        description[f"{index} length"] = len(loader.dataset)
        try:
            first, second = _hash_samples(loader), _hash_samples(loader)
        except Exception:  # the training reports an unreadable sample
            continue
        for field, (checksum, repeated) in enumerate(zip(first, second, strict=False)):
            if checksum == repeated:  # else the field is random in a way that no seed controls
                description[f"{index} field {field}"] = checksum
    return description


def list_shuffle_seeds(loaders: Sequence[Any]) -> set[tuple[int, int]]:
    """Return the position of each loader that a DistributedSampler shuffles, with the seed of its permutation."""
    samplers = enumerate(map(find_distributed_sampler, loaders))
    return {(index, one.seed + one.epoch) for index, one in samplers if one is not None and one.shuffle}


def find_distributed_sampler(loader: Any) -> Any:
    """Return the DistributedSampler that deals a loader's dataset out to all ranks, or None."""
    sampler, _ = _split_sampler(loader)
    if not iterates_as(sampler, DistributedSampler):
        return None
    return sampler if _is_this_rank(sampler.rank, sampler.num_replicas) else None


def iterates_as(instance: object, base: type) -> bool:
    """Return whether an object iterates as this class does. A subclass with its own `__iter__` may sort or shard."""
    if not isinstance(instance, base):
        return False
    owner = next(cls for cls in type(instance).__mro__ if "__iter__" in vars(cls))
    return owner is base or identify_class(owner) in KNOWN_CLASSES


def identify_class(cls: type) -> tuple[str, str]:
    return cls.__module__.partition(".")[0], cls.__name__


def _split_sampler(loader: Any) -> tuple[Any, int]:
    """Return what draws the indices of a DataLoader, and their number in a batch. None for any other loader."""
    if not iterates_as(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None, 0
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while identify_class(type(sampler)) == ("accelerate", "SkipBatchSampler"):  # of a resume within an epoch
        sampler = sampler.batch_sampler
    if iterates_as(sampler, BatchSampler):
        return sampler.sampler, int(sampler.batch_size)
    return sampler, int(getattr(sampler, "batch_size", None) or 1)


def _shuffles_over_ranks(loader: Any) -> bool:
    sampler, _ = _split_sampler(loader)
    if identify_class(type(sampler)) == ("accelerate", "BatchSamplerShard"):
        batches = sampler.batch_sampler
        is_shuffled = iterates_as(batches, BatchSampler) and iterates_as(batches.sampler, RandomSampler)
        return is_shuffled and _is_this_rank(sampler.process_index, sampler.num_processes)
    return find_distributed_sampler(loader) is not None and bool(sampler.shuffle)


def _is_this_rank(rank: int, world_size: int) -> bool:
    return (rank, world_size) == (dist.get_rank(), dist.get_world_size())


def _hash_samples(loader: Any) -> list[int]:
    """Return a checksum of each field of a few samples, read under one seed. The training sees nothing of that.

    A loader with workers gets one here too: a file that its dataset opens on first use must not open in this process.
    """
    datasets = _list_nested_datasets(loader.dataset)
    with discard_changes(datasets, [dataset.__getitem__ for dataset in datasets]) as snapshot:
        if not all(isinstance(iterator, io.IOBase) for iterator in snapshot.iterators):
            return []  # a sample may come from a stream, and the training would miss it
        _seed_generators()
        start_worker = partial(start_seeded_worker, loader.worker_init_fn, _seed_generators)
        indices = _choose_indices(loader)
        options: dict[str, Any] = {"batch_sampler": [indices], "worker_init_fn": start_worker}
        if loader.num_workers:
            options |= {"multiprocessing_context": loader.multiprocessing_context, "timeout": loader.timeout}
        (checksums,) = DataLoader(
            loader.dataset, num_workers=min(1, loader.num_workers), collate_fn=_hash_fields, **options
        )
    return list(checksums)


def _list_nested_datasets(dataset: Any) -> list[Any]:
    """Return a dataset, and those within it if it is a Subset or a ConcatDataset."""
    if isinstance(dataset, torch.utils.data.Subset):
        return [dataset, *_list_nested_datasets(dataset.dataset)]
    if isinstance(dataset, torch.utils.data.ConcatDataset):
        return [dataset, *(nested for part in dataset.datasets for nested in _list_nested_datasets(part))]
    return [dataset]


def _choose_indices(loader: Any) -> list[Any]:
    indices: Any = range(len(loader.dataset))
    sampler, _ = _split_sampler(loader)
    if type(sampler).__name__ == "DistributedSamplerWrapper":  # the sampler within it may select this rank's samples
        indices = deepcopy(sampler.dataset, {id(loader.dataset): loader.dataset})
        indices.reset()
    places = np.linspace(0, len(indices) - 1, min(COMPARED_SAMPLES, len(indices)), dtype=int)
    return [indices[place] for place in places.tolist()]


def start_seeded_worker(start_worker: Callable[[int], None] | None, set_seeds: Callable[[], None], worker: int) -> None:
    if start_worker is not None:
        start_worker(worker)
    set_seeds()


def _seed_generators() -> None:
    torch.manual_seed(0)
    np.random.seed(0)
    random.seed(0)


def _hash_fields(samples: Any) -> list[int]:
    rows = [_list_fields(sample)[:COMPARED_FIELDS] for sample in samples]
    return [_compute_checksum(column) for column in zip(*rows, strict=False)]


def _list_fields(sample: Any) -> list[Any]:
    if isinstance(sample, Mapping):
        return list(sample.values())
    return list(sample) if isinstance(sample, tuple | list) else [sample]


class _ValuePickler(pickle.Pickler):
    """Writes equal bytes for equal values. The pickle of a tensor would hold its address, and its whole storage."""

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, torch.Tensor):
            return None
        return zlib.crc32(view_as_bytes(value.detach().to_dense()).cpu().numpy().tobytes()) if value.numel() else 0


def _compute_checksum(value: Any) -> int:
    file = io.BytesIO()
    pickler = _ValuePickler(file)
    pickler.fast = True  # no references to earlier objects
    pickler.dump(value)
    return zlib.crc32(file.getbuffer())
