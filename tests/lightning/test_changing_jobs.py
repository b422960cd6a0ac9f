"""Buffers that a hook pools, buffers in another order, unfrozen layers, and samplers that repeat their epoch."""

import lightning.pytorch as pl
import pytest
import torch

import byzflow
from byzflow_lightning import VirtualWorkers
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows
from tests.lightning import changing_jobs
from tests.lightning.biases import NoiseModule
from tests.lightning.changing_jobs import CHANGE_STEP
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.shared_ranks import call_on_ranks


@pytest.mark.slow
@pytest.mark.parametrize("ddp", [{}, {"broadcast_buffers": False}])
def test_a_hook_pools_a_buffer_while_batch_norm_is_protected(ddp):
    sums, means = call_on_ranks(4, changing_jobs.pool_buffer, ddp)
    assert sums == [6, 10, 14]
    assert means == [means[0]] * 4
    assert max(map(abs, means[0])) < 1  # the inputs of rank 0 are near 1,000


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [[0], [2], [1, 2]])
def test_buffers_are_matched_by_name(ranks):
    assert call_on_ranks(4, changing_jobs.reorder_buffers, ranks) == [True] * 4


@pytest.mark.slow
def test_an_exclusion_outlives_fine_tuning():
    weights = call_on_ranks(4, changing_jobs.fine_tune)
    assert weights[0] > 0
    assert weights[CHANGE_STEP - 1 :] == [0] * 11


@pytest.mark.slow
@pytest.mark.parametrize("way", ["overlap", "after backward", "without reduce", "freeze", "new optimizer", "FSDP"])
def test_an_exclusion_outlives_a_change_of_the_parameters(way):
    weights = call_on_ranks(4, changing_jobs.change_parameters, way)
    assert weights[0] > 0
    assert weights[CHANGE_STEP - 1 :] == [0] * 6


@pytest.mark.slow
@pytest.mark.parametrize("reloads", [0, 1])
@pytest.mark.parametrize(("loader", "warnings"), [("batches", 1), ("set_epoch", 0), ("plain", 0)])
def test_a_sampler_whose_epoch_stands_still_warns_once(loader, warnings, reloads):
    assert call_on_ranks(4, changing_jobs.count_shuffle_warnings, loader, reloads) == warnings


class Workers(NoiseModule):
    def on_train_batch_start(self, batch, index):
        self.net.first.requires_grad_(index >= 30)

    def training_step(self, batch, index):
        seed, worker = batch
        return self.net(seed) * (1 if worker else -1)


class DropsFirstSum(byzflow.Mixing):
    name = "drops_first_sum"
    sums = byzflow.sender_state(vector=True)
    is_excluded = byzflow.sender_state()

    def weights(self, gram, state):
        state.sums = state.sums + gram.coordinates(torch.arange(gram.d))
        state.is_excluded[0] = 1
        return gram.mean_of(torch.arange(1, gram.n))

    def explain_exclusion(self, state):
        return "it is the first" if state.is_excluded else None


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("aggregator", ["auto", DropsFirstSum()], ids=["auto", "a vector for each worker"])
def test_the_exclusion_of_a_virtual_worker_outlives_unfreezing(aggregator):
    def split_batch(batch, n):
        return [(n * int(batch) + worker, worker) for worker in range(n)]

    workers = VirtualWorkers(4, 1, aggregator=aggregator, momentum=0, split=split_batch)
    pl.Trainer(accelerator="cpu", max_steps=32, callbacks=[workers], **QUIET_OPTIONS).fit(Workers())
    assert list(list_excluded_rows(workers.aggregator, workers.aggregation.state)) == [0]
