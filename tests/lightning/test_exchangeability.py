"""Only a shuffled dataset that all ranks share, or the user's word, lets a lasting difference exclude a rank."""

import os
import random

import numpy as np
import pytest
import torch
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset, SubsetRandomSampler

from byzflow.errors import SpecError
from byzflow_lightning import RankWatch
from byzflow_lightning.reducer.samplers import are_exchangeable, describe_training_loaders
from tests.lightning.devices_and_streams import BatchStream
from tests.lightning.exchangeability import train
from tests.lightning.shared_ranks import call_on_ranks

pytestmark = pytest.mark.usefixtures("single_rank_group")
SAMPLES = range(12)
CASES = [
    *((entry, data, {}, data == "shared") for entry in ("Trainer", "Fabric", "loop") for data in ("shared", "own")),
    ("Trainer", "corrupt", {}, True),
    ("no loader", "shared", {}, False),
    ("no loader", "shared", {"exchangeable": True}, True),
    ("loop", "shared", {"exchangeable": False}, False),
]


class SortedSampler(DistributedSampler):
    def __iter__(self):
        return iter(sorted(super().__iter__()))


class SortedBatchSampler(BatchSampler):
    def __iter__(self):
        return iter(sorted(super().__iter__()))


class DataLoaderSubclass(DataLoader):
    pass


class Augmented:
    """Adds noise from each kind of generator. No seed controls the second field."""

    def __init__(self, rank, first_label=0):
        self.rng = np.random.default_rng(rank)
        self.generator = torch.Generator().manual_seed(rank)
        self.first_label = first_label
        self.reads = 0

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        self.reads += 1
        noise = self.rng.random() + random.random() + np.random.rand() + torch.rand(2, generator=self.generator)
        return {"image": noise + torch.rand(2), "crop": os.urandom(8), "label": self.first_label + index}


class OpenedInWorkers:
    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        assert torch.utils.data.get_worker_info().dataset is self
        return torch.rand(()) + index


def describe(dataset, batch_size=4, **options):
    return describe_training_loaders([DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset), **options)])


def test_only_a_shuffling_sampler_over_all_ranks_makes_them_exchangeable():
    sampler = DistributedSampler(SAMPLES)
    shuffling_loaders = [
        DataLoaderSubclass(SAMPLES, 4, sampler=sampler),
        DataLoader(SAMPLES, batch_sampler=BatchSampler(sampler, 4, False)),
        DataLoader(SAMPLES, None, sampler=BatchSampler(sampler, 4, False)),
    ]
    assert are_exchangeable([describe_training_loaders([loader]) for loader in shuffling_loaders], 0)
    for loader in (
        [torch.ones(2)],
        DataLoader(BatchStream(SAMPLES)),
        DataLoader(SAMPLES, shuffle=True),
        DataLoader(SAMPLES, sampler=DistributedSampler(SAMPLES, shuffle=False)),
        DataLoader(SAMPLES, sampler=DistributedSampler(SAMPLES, num_replicas=2, rank=0)),
        DataLoader(SAMPLES, sampler=SortedSampler(SAMPLES)),
        DataLoader(SAMPLES, batch_sampler=SortedBatchSampler(sampler, 4, False)),
    ):
        assert not are_exchangeable(3 * [describe_training_loaders([shuffling_loaders[0], loader])], 1)


@pytest.mark.parametrize("other", [range(1, 13), range(11), None])
def test_more_than_f_ranks_must_differ(other):
    usual = describe(SAMPLES)
    unusual = {} if other is None else describe(other)
    assert are_exchangeable([unusual, usual, usual, usual], 1)
    assert not are_exchangeable([unusual, unusual, usual, usual], 1)


def test_a_rank_with_a_smaller_batch_is_never_excluded():
    assert not are_exchangeable([describe(SAMPLES, 2), *3 * [describe(SAMPLES)]], 1)


def test_augmentations_make_no_own_dataset_and_hide_none():
    assert are_exchangeable([describe(Augmented(rank)) for rank in range(3)], 0)
    assert not are_exchangeable([describe(Augmented(rank, first_label=rank)) for rank in range(3)], 1)


def test_own_indices_within_lightnings_sampler_make_an_own_dataset():
    samplers = [DistributedSamplerWrapper(SubsetRandomSampler(SAMPLES[rank::3])) for rank in (0, 0, 1, 2)]
    descriptions = [describe_training_loaders([DataLoader(SAMPLES, sampler=sampler)]) for sampler in samplers]
    assert are_exchangeable(descriptions[:2], 0)
    assert not are_exchangeable(descriptions[1:], 1)


def test_the_training_sees_nothing_of_the_comparison():
    dataset = Augmented(5)
    state = torch.get_rng_state()
    describe(Subset(dataset, SAMPLES))
    assert torch.get_rng_state().equal(state)
    assert (dataset.reads, dataset.rng.random()) == (0, np.random.default_rng(5).random())


@pytest.mark.slow
def test_a_loader_with_workers_is_read_in_a_worker():
    options = {"num_workers": 1, "multiprocessing_context": "fork"}
    first, second = (
        describe(OpenedInWorkers(), worker_init_fn=lambda _, seed=rank: torch.manual_seed(seed), **options)
        for rank in range(2)
    )
    assert "0 field 0" in first
    assert first == second


def test_rank_watch_checks_its_option():
    with pytest.raises(SpecError, match="exchangeable"):
        RankWatch(exchangeable="no")


@pytest.mark.slow
@pytest.mark.parametrize(("entry", "data", "options", "is_exchangeable"), CASES)
def test_a_rank_that_differs_is_excluded_only_from_shared_data(entry, data, options, is_exchangeable):
    kinds, is_excluded = call_on_ranks(4, train, entry, data, False, options)
    assert ("suspect" in kinds, is_excluded) == (is_exchangeable, is_exchangeable)


@pytest.mark.slow
@pytest.mark.parametrize(("entry", "data", "options", "is_exchangeable"), CASES)
def test_rank_watch_calls_a_rank_with_own_data_unusual(entry, data, options, is_exchangeable):
    kinds, _ = call_on_ranks(4, train, entry, data, True, options)
    assert kinds == ["suspect" if is_exchangeable else "unusual"]
