"""Metrics beside an excluded or broken rank, metrics that are made late, and metrics that keep their results."""

import math

import pytest

from tests.lightning.metric_faults import LATE_HOOKS

pytestmark = pytest.mark.slow
OF_HEALTHY_RANKS = {"mean": 2, "summed score": 6, "total": 6, "logged mean": 2, "logged sum": 6}
SCORES = ("auroc", "binned", "recall")


@pytest.fixture
def report(run_on_ranks):
    return run_on_ranks(3, "metric_faults")


def select(run, names):
    return {name: run[name] for name in names}


def test_totals_keep_their_scale_without_an_excluded_rank(report):
    assert select(report["excluded in fit"], OF_HEALTHY_RANKS) == OF_HEALTHY_RANKS


def test_a_summed_score_keeps_its_scale_without_a_rank_that_has_nan(report):
    assert report["NaN in fit"]["summed score"] == 6


def test_a_test_leaves_out_the_implausible_values_of_an_excluded_rank(report):
    run = report["broken in test"]
    assert select(run, OF_HEALTHY_RANKS) == OF_HEALTHY_RANKS
    assert run["logged max"] == 3
    for name in ("self.scores.mean", "self.total", "logged mean", "logged sum"):
        assert f"{name} leaves out rank 2" in run["log"]


@pytest.mark.parametrize(("name", "total"), [("ordinary in test", 54), ("long tail in test", 1e12)])
def test_a_test_counts_all_other_values(report, name, total):
    expected = {key: value * total / 6 for key, value in OF_HEALTHY_RANKS.items()}
    assert select(report[name], expected) == pytest.approx(expected)


@pytest.mark.parametrize("name", ["excluded by auto", "unmonitored"])
def test_a_score_counts_an_excluded_rank_that_has_all_positives(report, name):
    assert select(report[name], SCORES) == dict.fromkeys(SCORES, 1)
    assert "auroc includes rank 2" in report[name]["log"]


def test_a_rank_that_the_user_excludes_never_decides_a_monitored_score(report):
    assert all(math.isnan(report["monitored"][name]) for name in SCORES)
    assert "auroc is NaN" in report["monitored"]["log"]


def test_an_excluded_rank_does_not_raise_a_true_score_of_zero(report):
    assert select(report["true zero"], SCORES) == dict.fromkeys(SCORES, 0)


def test_a_metric_from_any_hook_is_protected(report):
    assert select(report["late"], LATE_HOOKS) == dict.fromkeys(LATE_HOOKS, 1)
    assert report["hooks left"] == 0


def test_a_failed_rank_sends_the_state_of_a_metric_that_a_step_has_made(report):
    assert report["first in step"]["total"] == 14


@pytest.mark.parametrize("aggregator", ["auto", "median"])
def test_scores_of_single_ranks_leave_no_trace(report, aggregator):
    names = ["highest", "lowest", "sum_of_results", "draw", "calls"]
    assert select(report[f"records, {aggregator}"], names) == select(report["records, plain"], names)
