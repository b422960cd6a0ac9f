"""RobustDDP handles each fault that DDP does. `test_launcher_faults.py` covers more combinations."""

import os
import sys
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader

from byzflow.errors import NotEnoughSenders, SpecError
from byzflow_lightning import RobustDDP
from tests.lightning.launcher_faults import FaultCase, check_fault_outcome
from tests.lightning.model import Net, make_blobs
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.tiers import weekly_case

FAULT_CASES = [
    FaultCase("ddp_fork", "error", communicates=True),
    weekly_case(FaultCase("ddp", "SIGTERM", workers=2)),
    FaultCase("ddp_fork", "SIGTERM"),
]


@pytest.fixture
def collective_reports(run_on_ranks):
    return run_on_ranks(3, "step_collectives")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
@pytest.mark.parametrize("case", FAULT_CASES, ids=str)
def test_a_run_that_cannot_go_on_ends_cleanly(case, tmp_path):
    check_fault_outcome(case, tmp_path, runs_baseline=False)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_the_callback_has_the_verdict_of_ranks_that_the_trainer_has_started(tmp_path):
    check_fault_outcome(FaultCase("ddp_fork", "NaN"), tmp_path, runs_baseline=False)


@pytest.mark.slow
def test_sync_batch_norm_is_batch_norm_on_the_joined_batch_of_the_healthy_ranks(collective_reports):
    assert max(collective_reports["sync_batch_norm_gaps"].values()) < 1e-5, collective_reports["sync_batch_norm_gaps"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["NaN", "garbage"])
def test_sync_batch_norm_trains_beside_a_broken_rank(collective_reports, fault):
    assert collective_reports["sync_batch_norm_trainings"][fault]["accuracy"] > 0.9
    assert collective_reports["sync_batch_norm_trainings"][fault]["notices"] == 1


@pytest.mark.slow
def test_sync_batch_norm_centres_locally_if_the_batch_and_the_aggregator_allow_it(collective_reports):
    costs = collective_reports["sync_batch_norm_costs"]
    assert [case for case, (_, collectives, _) in costs.items() if collectives == 1] == ["auto, 16", "median, 4"]
    assert [case for case, (*_, warnings) in costs.items() if warnings] == ["median, 2"]
    assert costs["auto, 16"][0] < 40, costs


@pytest.mark.slow
def test_buffers_that_appear_during_training_are_agreed(collective_reports):
    assert all(collective_reports["late_buffers"].values()), collective_reports["late_buffers"]


@pytest.mark.slow
def test_a_step_that_communicates_is_survived_if_no_rank_waits_in_it(collective_reports):
    assert collective_reports["survived_steps"] == {
        "late error": [5, {"1": 1}],
        "fewer batches": [5, {"1": 2}],
        "error after 20 operations": [5, {"1": 1}],
        "the same in the first step": [5, {"1": 1}],
    }


@pytest.mark.slow
def test_one_rank_can_switch_the_unix_sockets_off(collective_reports):
    assert not collective_reports["has_links_after_switch"]


class NetWithTestStep(Net):
    __test__ = False

    def test_step(self, batch, index):
        self.log("loss", self.training_step(batch, index))


@pytest.mark.sweep(quick=1)
@pytest.mark.filterwarnings("ignore")  # Lightning's advice on workers
@mock.patch.dict(os.environ, {"MASTER_PORT": "0"})  # "ddp" sets more variables
@pytest.mark.parametrize(("strategy", "error"), [("auto", SpecError), ("ddp", NotEnoughSenders)])
def test_one_device_tests_and_fits_only_with_the_option(caplog, single_rank_group, strategy, error):
    options = QUIET_OPTIONS | {"accelerator": "cpu", "devices": 1, "strategy": strategy, "max_steps": 2}
    trainer = pl.Trainer(callbacks=[RobustDDP(f=1)], **options)
    assert trainer.test(NetWithTestStep(), DataLoader(make_blobs(8), 8), verbose=False)[0]["loss"] > 0
    with pytest.raises(error, match="allow_single_device=True"):
        trainer.fit(NetWithTestStep())
    trainer = pl.Trainer(callbacks=[RobustDDP(f=1, allow_single_device=True)], **options)
    trainer.fit(NetWithTestStep())
    assert trainer.global_step == 2
    assert "protects nothing" in caplog.text


@pytest.mark.filterwarnings("ignore")
@mock.patch.dict(os.environ, {"MASTER_PORT": "0"})
@pytest.mark.parametrize(
    ("strategy", "error", "remedy"), [("auto", SpecError, "devices="), ("ddp", NotEnoughSenders, "at least 2 proc")]
)
def test_without_f_one_device_trains_as_usual_and_warns_once(caplog, single_rank_group, strategy, error, remedy):
    def fit(*callbacks):
        torch.manual_seed(0)
        module = NetWithTestStep()
        options = QUIET_OPTIONS | {"accelerator": "cpu", "devices": 1, "strategy": strategy, "max_steps": 2}
        pl.Trainer(callbacks=list(callbacks), **options).fit(module)
        return module.state_dict()

    torch.testing.assert_close(fit(RobustDDP()), fit(), rtol=0, atol=0)
    assert caplog.text.count("protects nothing") == 1
    for strict in (RobustDDP("auto", f=1), RobustDDP("auto(f=1)"), RobustDDP(allow_single_device=False)):
        with pytest.raises(error, match=remedy):
            fit(strict)
