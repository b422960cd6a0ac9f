"""Healthy ranks have the buffers of plain DDP, a faulty rank spoils none, and a finished run frees its model."""

import math

import numpy as np
import pytest
import torch

from byzflow_lightning.reducer.buffers.statistics_mean import MAX_FAR_STEPS, StatisticsMean
from tests.lightning import buffer_jobs as jobs
from tests.lightning.shared_ranks import call_on_ranks
from tests.tiers import weekly_case

ALWAYS = range(jobs.STEPS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "hook", "is_manual", "aggregator", "options"),
    [
        (jobs.Pooling, "on_before_optimizer_step", False, "auto", {}),
        (jobs.Pooling, "on_train_batch_end", False, "mean", {}),
        (jobs.Pooling, "on_train_batch_end", True, "auto", {}),
        (jobs.OwnState, "", True, "auto", {}),
        (jobs.OwnState, "on_validation_epoch_start", False, "auto", {}),
        weekly_case(jobs.Pooling, "on_after_backward", False, "auto", {}),
        weekly_case(jobs.Pooling, "on_train_batch_end", False, "auto", {}),
        weekly_case(jobs.Pooling, "on_before_optimizer_step", False, "auto", {"accumulate_grad_batches": 3}),
        weekly_case(jobs.OwnState, "", False, "auto", {"accumulate_grad_batches": 3}),
        weekly_case(jobs.OwnState, "", False, "mean", {}),
        weekly_case(jobs.OwnState, "on_train_epoch_start", True, "auto", {}),
        weekly_case(jobs.OwnState, "on_train_epoch_start", False, "auto", {"limit_val_batches": 0}),
    ],
)
def test_each_rank_sees_the_buffers_of_plain_ddp(kind, hook, is_manual, aggregator, options):
    plain, robust = call_on_ranks(4, jobs.compare_with_ddp, kind, hook, is_manual, aggregator, options)
    assert robust == plain


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_loop_sees_the_buffers_that_it_sees_without_a_reducer(is_sharded):
    plain, robust = call_on_ranks(4, jobs.keep_state_in_loop, is_sharded)
    assert robust == plain


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["auto", weekly_case("median")])
def test_a_running_mean_keeps_its_rare_samples(aggregator):
    plain = call_on_ranks(4, jobs.track_running_mean, None)
    assert plain > 2  # without them, it is 0.5
    assert call_on_ranks(4, jobs.track_running_mean, aggregator) == pytest.approx(plain, rel=0.05)


@pytest.mark.slow
def test_rare_samples_do_not_admit_a_misscaled_rank():
    assert call_on_ranks(4, jobs.track_running_mean, "auto", 100) < 15  # that rank's own mean is above 200


@pytest.mark.slow
@pytest.mark.weekly
def test_a_resumed_run_remembers_the_outliers_of_a_buffer():
    resumed, without_history = call_on_ranks(4, jobs.resume_running_mean)
    assert resumed == call_on_ranks(4, jobs.track_running_mean, "auto") != without_history


@pytest.mark.slow
@pytest.mark.parametrize("way", ["automatic", "manual", "loop", "FSDP"])
@pytest.mark.parametrize(
    "fault", [(0, ALWAYS, 3), weekly_case((2, [5], 1000)), weekly_case((0, [0], 1000)), weekly_case((0, [7], math.nan))]
)
def test_a_faulty_rank_does_not_spoil_a_codebook(way, fault):
    final_errors, saved_errors = call_on_ranks(4, jobs.spoil_codebook, way, *fault)
    assert max(final_errors + saved_errors) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize(("way", "rank"), [("automatic", 0), ("manual", 0), ("manual", 2)])
def test_a_slightly_wrong_codebook_is_neither_saved_nor_returned(way, rank):
    final_errors, saved_errors = call_on_ranks(4, jobs.spoil_codebook, way, rank, ALWAYS, 1.08)
    assert max(final_errors + saved_errors) < 0.12  # one wrong step adds 0.16


@pytest.mark.slow
@pytest.mark.parametrize(("is_manual", "fault"), [(False, ""), (True, ""), (False, "NaN")])
def test_rank_0_saves_its_own_average_and_no_other_rank_trains_with_it(is_manual, fault):
    saved, expected, suspects, seen = call_on_ranks(4, jobs.average_on_first_rank, is_manual, fault)
    assert saved["average.n_averaged"] == jobs.STEPS
    average = torch.cat([saved["average.module.0.weight"][0], saved["average.module.1.running_var"]])
    torch.testing.assert_close(average, expected)
    assert len(suspects) == bool(fault)
    assert seen == {(0, 1.0, 1.0)}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["zero", "flip"])
def test_a_constant_that_rank_0_spoils_is_repaired(fault):
    saved, _, _, seen = call_on_ranks(4, jobs.average_on_first_rank, False, fault)
    assert saved["scale"].tolist() == [1, 1]
    assert seen == {(0, 1.0, 1.0)}


@pytest.mark.slow
def test_an_early_report_costs_rank_0_only_the_start_of_its_average():
    saved, *_ = call_on_ranks(4, jobs.average_on_first_rank, False, "early NaN")
    assert saved["average.n_averaged"] >= jobs.STEPS - 2


@pytest.mark.slow
def test_an_average_that_all_ranks_update_is_repaired():
    averages, suspects, own = call_on_ranks(4, jobs.spoil_common_average)
    assert averages == [averages[1]] * 4
    assert [suspect.split()[1] for suspect in suspects] == ["0"]
    assert own == [jobs.STEPS] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "scale"),
    [((50,), 50), ((50, False, True), 50), ((math.nan,), 1), ((50, True), 2), ((50, False, False, [0]), 1)],
    ids=["automatic", "manual", "NaN", "set by all", "excluded"],
)
def test_all_ranks_start_with_a_finite_buffer_that_only_rank_0_sets(options, scale):
    assert call_on_ranks(4, jobs.set_scale_before_training, *options) == ({scale}, 0)


@pytest.mark.slow
def test_one_rank_may_run_a_first_pass_in_which_ddp_sends_nothing():
    assert call_on_ranks(4, jobs.explain_on_first_rank) == [0, 1, 2, 3]


@pytest.mark.slow
def test_an_excluded_rank_0_keeps_no_buffer():
    saved, *_ = call_on_ranks(4, jobs.average_on_first_rank, False, "", [0])
    assert saved["average.n_averaged"] <= 1  # the last update follows the last step


def test_an_outlier_counts_after_f_other_ranks_had_one_unless_it_keeps_coming():
    history = StatisticsMean(5, 2, {})

    def is_admitted(rank, gap):
        return history.mark_familiar("mean", gap * np.eye(5)[rank], is_new=True)[rank]

    assert [is_admitted(rank, 1.0) for rank in (0, 1, 2)] == [False, False, True]
    assert not is_admitted(3, 5.0)
    assert [is_admitted(4, 1.0) for _ in range(MAX_FAR_STEPS)] == [True] * (MAX_FAR_STEPS - 1) + [False]


@pytest.mark.slow
def test_sync_batch_norm_has_the_exact_gradient_unless_the_ranks_are_exchangeable():
    assert call_on_ranks(4, jobs.measure_sync_batch_norm_gap, False) < 1e-5
    assert call_on_ranks(4, jobs.measure_sync_batch_norm_gap, True) > 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", ["callback", "loop", *map(weekly_case, ["replays", "watch", "attack", "attack and defence", "FSDP"])]
)
def test_a_finished_run_frees_its_model(way):
    assert call_on_ranks(4, jobs.count_living_models, way) == 0


@pytest.mark.slow
def test_a_model_stays_protected_without_a_reference_to_its_reducer():
    assert call_on_ranks(4, jobs.train_with_dropped_reducer) == 1
