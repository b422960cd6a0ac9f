"""How many clients must back a metric, or miss a timeout."""

from math import inf, nan

import numpy as np
import pytest
from flwr.app import MetricRecord, RecordDict

from byzflow_flower.robust.replies.claims import protect_claims
from byzflow_flower.robust.results.scores import Scores, ScoreTolerance
from byzflow_flower.robust.waits.timeouts import TimeoutCounts


def make_claims(values, clients=0):
    """Return one client for each value, and others that lack the metric."""
    return [{"metric": value} for value in values] + [{}] * (clients - len(values))


@pytest.mark.parametrize(
    ("reporters", "clients", "f", "is_reported"),
    [(4, 20, 2, False), (5, 20, 2, True), (3, 6, 2, False), (3, 5, 2, True), (1, 10, 0, True)],
)
def test_a_metric_is_reported_if_most_clients_or_more_than_2f_send_it(reporters, clients, f, is_reported):
    contents = [
        RecordDict({"metrics": MetricRecord(own | {"n": 1})}) for own in make_claims([1.0] * reporters, clients)
    ]
    assert bool(Scores([], "n", ScoreTolerance(f), None, {}).compute_means(contents, "n")) == is_reported


@pytest.mark.parametrize(
    ("values", "clients", "f", "expected"),
    [
        ([1.0] * 3, 6, 2, None),
        ([1.0] * 3, 5, 2, 1.0),
        ([1.0, 1.0], 2, 2, None),
        ([1.0, 2.0, 3.0, 4.0], 4, 2, None),
        ([1.0, 2.0, 3.0, 4.0, 5.0], 5, 2, 3.0),
        ([1.0, 2.0, 3.0, 4.0, inf], 5, 2, None),
        ([1.0, nan, nan, inf, inf], 5, 2, None),
        ([nan, nan, inf, inf, inf], 5, 2, nan),
        ([1.0, 1.0, 1.0, 2.0, 3.0, 4.0], 6, 2, 1.5),
        ([1.0, 1.0, 1.0, 2.0, nan, nan], 6, 2, 1.0),
        ([1, 2, 3.0, 4.0], 4, 1, 2.5),
        ([1, 2, 3, 4.0], 4, 1, 2),
        (["1", "1", "2", "3"], 4, 2, None),
        (["1", "1", "1", "2"], 4, 2, "1"),
        (["1", "1", "2", "3"], 4, 0, "1"),
        (["1", "1", "2", "3", "4"], 5, 0, None),
    ],
)
def test_a_strategy_gets_only_a_value_that_f_clients_cannot_choose(values, clients, f, expected):
    protected = protect_claims(make_claims(values, clients), f)
    np.testing.assert_equal([claims.get("metric") for claims in protected.values], [expected] * clients)


@pytest.mark.parametrize(
    ("values", "f", "are_own"),
    [("aaabc", 2, False), ("aabcd", 2, True), ("abc123", 2, False), ("abcd12", 2, True)],
)
def test_clients_keep_their_labels_if_most_have_one_and_more_than_f_differ(values, f, are_own):
    assert bool(protect_claims(make_claims(values), f).labels) == are_own


@pytest.mark.parametrize(
    ("silent", "asked", "is_outage"), [([1], 2, False), ([1, 2], 5, False), ([1, 2], 4, True), ([1, 2, 3], 4, True)]
)
def test_timeouts_of_half_the_nodes_are_forgiven_when_one_of_them_answers(silent, asked, is_outage):
    counts = TimeoutCounts(limit=2)
    counts.add_step(silent, asked)
    assert not counts.is_hung(1)
    counts.add_step(silent, asked)
    assert counts.is_hung(1)
    counts.record_answer(2)
    assert counts.is_hung(1) != is_outage
