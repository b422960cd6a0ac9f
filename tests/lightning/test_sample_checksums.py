"""The comparison of the ranks' datasets reads a few samples, and leaves no trace of that."""

import itertools

import numpy as np
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import DataLoader, Dataset, DistributedSampler, SubsetRandomSampler

from byzflow_lightning.reducer.samplers import describe_datasets

NOISE = np.random.default_rng(0)


class Noisy(Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return index + NOISE.normal()


class Streamed(Noisy):
    def __init__(self):
        self.stream = itertools.count()

    def __getitem__(self, index):
        return next(self.stream)


class Keyed(Dataset):
    def __getitem__(self, key):
        return len(key)


def describe(dataset):
    return describe_datasets([DataLoader(dataset, sampler=DistributedSampler(dataset, 4, 0))])


def test_a_global_generator_keeps_its_state():
    state = NOISE.bit_generator.state
    assert "0 field 0" in describe(Noisy())
    assert NOISE.bit_generator.state == state


def test_a_stream_within_a_dataset_loses_no_sample():
    dataset = Streamed()
    assert describe(dataset) == {"0 length": 12}
    assert dataset[0] == 0


def test_a_dataset_needs_no_length():
    sampler = DistributedSamplerWrapper(SubsetRandomSampler(["a", "b", "c", "d"]), 4, 0)
    assert describe_datasets([DataLoader(Keyed(), sampler=sampler)]) == {}
