"""With "auto", healthy ranks get DDP's metrics and statistics on skewed data, and one faulty rank changes little."""

import numpy as np
import pytest
import torch

from byzflow_lightning.reducer.buffers.statistics_mean import MAX_GAP_RATIO, StatisticsMean
from tests.lightning.shared_ranks import run_scenario_once
from tests.lightning.twins.skewed import EPOCHS, INPUT_FAULTS, collect_metric_report, make_skewed_features


def run_training(setting="auto", fault=None):
    return run_scenario_once(3, collect_metric_report, setting, fault)


@pytest.fixture
def batch_norm_reports(run_on_ranks):
    return run_on_ranks(3, "twins.skewed", "statistics")


@pytest.fixture
def hook_report(run_on_ranks):
    return run_on_ranks(3, "twins.skewed", "hooks")


def average_variances(ranks):
    """Return the mean of the running variances that these ranks would have without communication."""
    variances = []
    for rank in ranks:
        norm = torch.nn.BatchNorm1d(61)
        for step in range(50):
            norm(make_skewed_features(step, rank))
        variances.append(norm.running_var.numpy())
    return np.mean(variances, 0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["auto", "named"])
def test_healthy_ranks_get_the_metrics_and_the_checkpoint_of_plain_ddp(name):
    plain = run_training("plain")
    assert min(plain["metrics"][name] for name in ("auroc", "mrr")) > 0.9
    assert run_training(name) == plain | {"metrics": pytest.approx(plain["metrics"], rel=1e-5)}


@pytest.mark.slow
def test_validation_data_with_nan_are_left_out_with_a_warning():
    run = run_training(fault="NaN")
    assert (run["epochs"], run["ranks agree"]) == (EPOCHS, True)
    for name in ("loss", "auroc"):
        assert run["metrics"][name] == pytest.approx(run_training(fault="absent")["metrics"][name]), name
    assert any("loss leaves out rank 2" in line for line in run["warnings"])


@pytest.mark.slow
def test_an_excluded_rank_does_not_enter_the_metrics():
    for name in ("loss", "accuracy", "auroc"):
        assert run_training("excluded")["metrics"][name] == pytest.approx(
            run_training("excluded", "absent")["metrics"][name]
        )


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ranks"), [("auto", 3), ("excluded", 2)])
def test_rare_columns_get_the_mean_variance_of_the_included_ranks(batch_norm_reports, name, ranks):
    assert batch_norm_reports[name]["variances"] == pytest.approx(average_variances(range(ranks)), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", INPUT_FAULTS)
def test_a_faulty_rank_does_not_ruin_the_statistics(batch_norm_reports, fault):
    ratios = batch_norm_reports[fault]["variances"] / average_variances(range(2))
    limit = MAX_GAP_RATIO if fault == "misscaled" else 2  # one tripled value looks like several rare samples
    assert 0.5 < ratios.min() < ratios.max() < limit
    assert np.median(ratios) == pytest.approx(1, abs=0.3)
    assert max(batch_norm_reports[fault]["means"][1:]) < 0.1


@pytest.mark.slow
def test_options_and_named_aggregators_keep_the_median(batch_norm_reports):
    assert batch_norm_reports["select"] == batch_norm_reports["named"]
    assert np.median(batch_norm_reports["select"]["variances"] / average_variances(range(3))) < 0.7


@pytest.mark.slow
def test_a_resumed_run_gets_the_same_statistics(batch_norm_reports):
    assert batch_norm_reports["resumed"]["variances"] == pytest.approx(
        batch_norm_reports["auto"]["variances"], rel=1e-5
    )


@pytest.mark.slow
def test_sync_batch_norm_keeps_a_rare_flag(batch_norm_reports):
    assert batch_norm_reports["flag"] == pytest.approx(1 / 48, rel=0.1)


@pytest.mark.parametrize("offset", [-3.9, 3.9, 50.0, 1e300])
def test_f_ranks_move_a_variance_within_the_bound_and_never_below_zero(offset):
    mean = StatisticsMean(5, 2, {})
    columns = mean.find_columns(["running_var"], [1])
    offsets = np.array([[0.0], [0.0], [1.0], [offset], [offset]])
    for _ in range(30):
        variance = mean.average_rows(torch.tensor([0.1]).double(), offsets, columns, [True] * 5)
        assert 0 < variance <= 0.1 + (1 + 2 * MAX_GAP_RATIO) / 5


@pytest.mark.slow
def test_hooks_get_empty_outputs_after_a_skipped_step(hook_report):
    assert hook_report["module"][:3] == [["labels", "loss"], [], ["labels", "loss"]]
    assert [size for size, _ in hook_report["callback"]] == [2, 0, 2, 2]
    assert hook_report["callback"][1] == [0, 0.0]


@pytest.mark.slow
def test_a_search_for_the_learning_rate_needs_no_validation(hook_report):
    assert hook_report["steps"] == [4, 2]


@pytest.mark.slow
def test_a_trainer_with_its_own_strategy_can_be_pickled(hook_report):
    assert hook_report["copy"] == [True, 2]
