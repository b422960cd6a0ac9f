"""RobustDDP survives each mishap that DDP does. `test_mishaps_crossed.py` crosses more options, once a week."""

import os
import sys
from unittest import mock

import lightning.pytorch as pl
import pytest
from torch.utils.data import DataLoader

from byzflow.errors import NotEnoughSenders, SpecError
from byzflow_lightning import RobustDDP
from tests.lightning.mishaps import Cell, check_cell
from tests.lightning.model import Net, blobs
from tests.lightning.run import QUIET

CELLS = [Cell("ddp_fork", "error", communicates=True), Cell("ddp", "SIGTERM", workers=2), Cell("ddp_fork", "SIGTERM")]


@pytest.fixture
def joined(on_ranks):
    return on_ranks(3, "joined")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_a_run_that_cannot_go_on_ends_cleanly(cell, tmp_path):
    check_cell(cell, tmp_path, has_twin=False)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_the_callback_has_the_verdict_of_ranks_that_the_trainer_has_started(tmp_path):
    check_cell(Cell("ddp_fork", "NaN"), tmp_path, has_twin=False)


@pytest.mark.slow
def test_sync_batch_norm_is_batch_norm_on_the_joined_batch_of_the_healthy_ranks(joined):
    assert max(joined["sync_batch_norm_gaps"].values()) < 1e-5, joined["sync_batch_norm_gaps"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["NaN", "garbage"])
def test_sync_batch_norm_trains_beside_a_broken_rank(joined, fault):
    assert joined["sync_batch_norm_trainings"][fault]["accuracy"] > 0.9
    assert joined["sync_batch_norm_trainings"][fault]["notices"] == 1


@pytest.mark.slow
def test_sync_batch_norm_centres_locally_if_the_batch_and_the_aggregator_allow_it(joined):
    costs = joined["sync_batch_norm_costs"]
    assert [case for case, (_, collectives, _) in costs.items() if collectives == 1] == ["auto, 16", "median, 4"]
    assert [case for case, (*_, warnings) in costs.items() if warnings] == ["median, 2"]
    assert costs["auto, 16"][0] < 40, costs


@pytest.mark.slow
def test_buffers_that_appear_during_training_are_agreed(joined):
    assert all(joined["late_buffers"].values()), joined["late_buffers"]


@pytest.mark.slow
def test_a_step_that_communicates_is_survived_if_no_rank_waits_in_it(joined):
    assert joined["survived_steps"] == {
        "late error": [5, {"1": 1}],
        "fewer batches": [5, {"1": 2}],
        "error after 20 operations": [5, {"1": 1}],
        "the same in the first step": [5, {"1": 1}],
    }


@pytest.mark.slow
def test_one_rank_can_switch_the_unix_sockets_off(joined):
    assert not joined["has_links_after_switch"]


class Tested(Net):
    __test__ = False

    def test_step(self, batch, index):
        self.log("loss", self.training_step(batch, index))


@pytest.mark.filterwarnings("ignore")  # Lightning's advice on workers
@mock.patch.dict(os.environ, {"MASTER_PORT": "0"})  # "ddp" sets more variables
@pytest.mark.parametrize(("strategy", "error"), [("auto", SpecError), ("ddp", NotEnoughSenders)])
def test_one_device_tests_and_fits_only_with_the_option(caplog, one_rank, strategy, error):
    options = QUIET | {"accelerator": "cpu", "devices": 1, "strategy": strategy, "max_steps": 2}
    trainer = pl.Trainer(callbacks=[RobustDDP(f=1)], **options)
    assert trainer.test(Tested(), DataLoader(blobs(8), 8), verbose=False)[0]["loss"] > 0
    with pytest.raises(error, match="allow_single_device=True"):
        trainer.fit(Tested())
    trainer = pl.Trainer(callbacks=[RobustDDP(f=1, allow_single_device=True)], **options)
    trainer.fit(Tested())
    assert trainer.global_step == 2
    assert "protects nothing" in caplog.text
