"""Metrics beside an excluded or broken rank, metrics that are made late, and metrics that keep their results."""

import pytest

from tests.lightning.metric_faults import LATE_HOOKS

pytestmark = pytest.mark.slow
OF_HEALTHY_RANKS = {"mean": 2, "summed score": 6, "total": 6, "logged mean": 2, "logged sum": 6}


@pytest.fixture
def report(run_on_ranks):
    return run_on_ranks(3, "metric_faults")


def select(run, names):
    return {name: run[name] for name in names}


def test_totals_keep_their_scale_without_an_excluded_rank(report):
    assert select(report["excluded in fit"], OF_HEALTHY_RANKS) == OF_HEALTHY_RANKS


def test_a_summed_score_keeps_its_scale_without_a_rank_that_has_nan(report):
    assert report["NaN in fit"]["summed score"] == 6


def test_a_test_leaves_out_an_excluded_rank(report):
    run = report["excluded in test"]
    assert select(run, OF_HEALTHY_RANKS) == OF_HEALTHY_RANKS
    assert run["logged max"] == 3
    assert run["log"].count("leave out rank 2") == 1


def test_a_test_counts_a_long_tail(report):
    expected = {key: value * 1e12 / 6 for key, value in OF_HEALTHY_RANKS.items()}
    assert select(report["long tail in test"], expected) == pytest.approx(expected)


def test_a_metric_from_any_hook_is_protected(report):
    assert select(report["late"], LATE_HOOKS) == dict.fromkeys(LATE_HOOKS, 1)
    assert report["hooks left"] == 0


def test_a_failed_rank_sends_the_state_of_a_metric_that_a_step_has_made(report):
    assert report["first in step"]["total"] == 14


@pytest.mark.parametrize("aggregator", ["auto", "median"])
def test_scores_of_single_ranks_leave_no_trace(report, aggregator):
    names = ["highest", "lowest", "sum_of_results", "draw", "calls"]
    assert select(report[f"records, {aggregator}"], names) == select(report["records, plain"], names)
