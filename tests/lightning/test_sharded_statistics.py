"""Sharding changes the traffic of large running statistics, and not their values."""

import math

import pytest

from tests.tiers import weekly_case

pytestmark = pytest.mark.slow


@pytest.fixture(params=[4, weekly_case(7)])
def report(request, run_on_ranks):
    return run_on_ranks(request.param, "sharded_statistics")


def test_shards_give_the_statistics_of_a_gather(report):
    for name, (difference, ranks_agree) in report["comparisons"].items():
        assert difference < 1e-5, name
        assert ranks_agree, name


def test_a_rank_sends_twice_its_statistics_in_two_calls(report):
    for name, (calls, multiple) in report["traffic"].items():
        assert calls == 2, name
        assert 1 < multiple < 2, name


def test_the_state_of_rank_0_has_the_history_of_all_shards(report):
    assert report["resumed"] < 1e-5


def test_one_rank_may_save_alone(report):
    assert report["saved alone"] == [1, True]


def test_an_excluded_rank_averages_no_shard(report):
    assert report["excluded owner"] == 0


def test_nan_from_the_owner_of_a_shard_does_not_reach_the_other_ranks(report):
    assert math.isfinite(report["owner with NaN"])
