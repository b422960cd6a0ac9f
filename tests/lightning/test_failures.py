"""A step that most ranks miss is skipped, a failure of all ranks blames none, and trained callbacks can be copied."""

import copy
import pickle

import pytest
import torch

from byzflow.aggregation.sender_history import COLUMNS
from byzflow_lightning import RobustDDP
from byzflow_lightning.reducer.exchange.checkpoint import STORED_HISTORY
from tests.lightning.failures import SETUPS
from tests.lightning.twins.harness import list_differences


@pytest.fixture
def failure_reports(run_on_ranks):
    return run_on_ranks(3, "failures")


@pytest.mark.slow
@pytest.mark.parametrize("way", SETUPS)
def test_a_step_in_which_padding_has_the_majority_is_skipped(failure_reports, way):
    scale = 8 if way == "loss scale" else 1
    assert failure_reports[way] == {
        "moved": [True, False, True],
        "skipped": 1,
        "rejected": {"1": 1, "2": 1},
        "scale": scale,
    }


@pytest.mark.slow
def test_two_broken_ranks_of_three_end_the_run_and_are_named(failure_reports):
    report = failure_reports["two broken"]
    assert "4 steps in a row" in report["ending"]
    assert "ranks 1" in report["ending"]
    assert report["findings"] == ["rejected rank 1", "rejected rank 2"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "findings"),
    [
        ("two without a loss", []),
        ("two without a loss, scaled", []),
        ("two errors", ["suspect rank 1", "suspect rank 2"]),
    ],
)
def test_the_run_outlasts_steps_that_most_ranks_leave_out(failure_reports, case, findings):
    assert failure_reports[case]["ending"] == ""
    assert failure_reports[case]["findings"] == findings


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", ["divergence", "watched divergence", "divergence without a majority", "divergence that raises"]
)
def test_divergence_is_blamed_on_no_rank(failure_reports, case):
    report = failure_reports[case]
    assert report["findings"] == []
    assert report["suspects in the file"] == report["suspects in the logger"] == 0
    assert "learning rate" in report["text"]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["broken, then divergence", "divergence, then broken", "one joint step"])
def test_a_failure_of_all_ranks_does_not_hide_a_broken_one(failure_reports, case):
    report = failure_reports[case]
    assert report["findings"] == ["suspect rank 1"]
    assert report["suspects in the file"] == report["suspects in the logger"] == 1


@pytest.mark.slow
def test_the_verdict_counts_all_its_steps_as_the_log_does(failure_reports):
    assert "steps 0 to 3:" in failure_reports["one joint step"]["text"]
    assert "in step 0" in failure_reports["one joint step"]["text"]


@pytest.mark.slow
def test_a_micro_batch_without_a_loss_leaves_the_others_their_gradient(failure_reports):
    assert failure_reports["None"] == {"is as zero": True, "rejected": {"1": 1}}


@pytest.mark.slow
def test_an_error_in_the_backward_pass_of_all_ranks_is_that_of_plain_ddp(failure_reports):
    plain, robust = failure_reports["static graph"]
    assert robust == plain


@pytest.mark.slow
def test_copies_of_trained_callbacks_keep_their_results_and_train_again(failure_reports):
    assert all(failure_reports["copies"].values()), failure_reports["copies"]


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_copy_keeps_the_settings_a_loaded_state_and_the_attributes_of_the_user(duplicate, tmp_path):
    robust = RobustDDP("auto", f=1, trust="gather", exclude_ranks=[2], audit_file=tmp_path / "faults.jsonl")
    loaded = {
        "memories": [{STORED_HISTORY: torch.ones(3, COLUMNS)}],
        "devices": list("abc"),
        "auto_exchangeable": False,
    }
    robust.reducer.load_state_dict(robust.reducer.state_dict() | loaded)
    robust.reducer.fault_log.step = 7
    robust.reducer.owner = robust
    robust_copy = duplicate(robust)
    reducer = robust_copy.reducer
    assert list_differences(robust.reducer.state_dict(), reducer.state_dict()) == []
    assert reducer.owner is robust_copy
    assert (reducer.trust, reducer.monitor.list_excluded_ranks()) == ("gather", [2])
    assert (reducer.fault_log.file, reducer.fault_log.step) == (tmp_path / "faults.jsonl", 7)
