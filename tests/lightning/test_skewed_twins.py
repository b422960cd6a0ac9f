"""With "auto", healthy ranks get DDP's metrics and statistics on skewed data, and one faulty rank changes little."""

import numpy as np
import pytest
import torch

from byzflow_lightning.reducer.statistics_mean import MAX_GAP_RATIO, StatisticsMean
from tests.lightning.twins.skewed import EPOCHS, FAULTS, INPUT_FAULTS, make_rows


@pytest.fixture
def runs(on_ranks):
    return on_ranks(3, "twins.skewed", "metrics")


@pytest.fixture
def statistics(on_ranks):
    return on_ranks(3, "twins.skewed", "statistics")


@pytest.fixture
def hooks(on_ranks):
    return on_ranks(3, "twins.skewed", "hooks")


def average_variances(ranks):
    """Return the mean of the running variances that these ranks would have without communication."""
    variances = []
    for rank in ranks:
        norm = torch.nn.BatchNorm1d(61)
        for step in range(50):
            norm(make_rows(step, rank))
        variances.append(norm.running_var.numpy())
    return np.mean(variances, 0)


@pytest.mark.slow
def test_healthy_ranks_get_the_metrics_and_the_checkpoint_of_plain_ddp(runs):
    plain = runs["plain"]
    assert min(plain["metrics"][name] for name in ("auroc", "mrr")) > 0.9
    assert runs["auto"] == plain | {"metrics": pytest.approx(plain["metrics"], rel=1e-5)}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pooled", "named"])
def test_an_option_or_a_named_aggregator_trims_monitored_scores(runs, name):
    assert (runs[name]["metrics"]["auroc"], runs[name]["best"]) == (0, "epoch=0.ckpt")


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_corrupt_validation_data_are_left_out_with_a_warning(runs, fault):
    run = runs[fault]
    assert (run["epochs"], run["ranks agree"]) == (EPOCHS, True)
    for name in ("loss", "mean_loss", "accuracy", "macro", "derived"):
        assert run["metrics"][name] == pytest.approx(runs["absent"]["metrics"][name]), name
    assert any("accuracy" in line and "rank 2" in line for line in run["warnings"])


@pytest.mark.slow
def test_a_rank_that_claims_perfect_predictions_moves_the_accuracy_by_its_share(runs):
    honest = runs["absent"]["metrics"]["accuracy"]
    assert runs["perfect"]["metrics"]["accuracy"] == pytest.approx(honest + (1 - honest) / 3)


@pytest.mark.slow
def test_an_excluded_rank_does_not_enter_the_metrics(runs):
    for name in ("loss", "accuracy", "auroc"):
        assert runs["excluded"]["metrics"][name] == pytest.approx(runs["excluded, absent"]["metrics"][name])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "ranks"), [("auto", 3), ("excluded", 2)])
def test_rare_columns_get_the_mean_variance_of_the_included_ranks(statistics, name, ranks):
    assert statistics[name]["variances"] == pytest.approx(average_variances(range(ranks)), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", INPUT_FAULTS)
def test_a_faulty_rank_does_not_ruin_the_statistics(statistics, fault):
    ratios = statistics[fault]["variances"] / average_variances(range(2))
    limit = MAX_GAP_RATIO if fault == "misscaled" else 2  # one tripled value looks like several rare samples
    assert 0.5 < ratios.min() < ratios.max() < limit
    assert np.median(ratios) == pytest.approx(1, abs=0.3)
    assert max(statistics[fault]["means"][1:]) < 0.1


@pytest.mark.slow
def test_options_named_aggregators_and_earlier_runs_keep_the_median(statistics):
    assert statistics["select"] == statistics["named"] == statistics["earlier release"]
    assert np.median(statistics["select"]["variances"] / average_variances(range(3))) < 0.7


@pytest.mark.slow
def test_a_resumed_run_gets_the_same_statistics(statistics):
    assert statistics["resumed"]["variances"] == pytest.approx(statistics["auto"]["variances"], rel=1e-5)


@pytest.mark.slow
def test_sync_batch_norm_keeps_a_rare_flag_and_another_buffer_warns(statistics):
    assert statistics["flag"]["variance"] == pytest.approx(1 / 48, rel=0.1)
    (warning,) = statistics["flag"]["warnings"]
    assert "buffer rate" in warning


@pytest.mark.parametrize("offset", [-3.9, 3.9, 50.0, 1e300])
def test_f_ranks_move_a_variance_within_the_bound_and_never_below_zero(offset):
    mean = StatisticsMean(5, 2, {})
    columns = mean.find_columns(["running_var"], [1])
    offsets = np.array([[0.0], [0.0], [1.0], [offset], [offset]])
    for _ in range(30):
        variance = mean.average_rows(torch.tensor([0.1]).double(), offsets, columns, [True] * 5)
        assert 0 < variance <= 0.1 + (1 + 2 * MAX_GAP_RATIO) / 5


@pytest.mark.slow
def test_hooks_get_empty_outputs_after_a_skipped_step(hooks):
    assert hooks["module"][:3] == [["labels", "loss"], [], ["labels", "loss"]]
    assert [size for size, _ in hooks["callback"]] == [2, 0, 2, 2]
    assert hooks["callback"][1] == [0, 0.0]


@pytest.mark.slow
def test_a_search_for_the_learning_rate_needs_no_validation(hooks):
    assert hooks["steps"] == [4, 2]


@pytest.mark.slow
def test_a_trainer_with_its_own_strategy_can_be_pickled(hooks):
    assert hooks["copy"] == [True, 2]
