"""How many clients must back a metric, and how far a claim may lie from the others."""

from math import inf, nan

import numpy as np
import pytest

from byzflow_flower.robust.claim_guard import ClaimGuard
from byzflow_flower.robust.claims import compute_mean_metrics, protect_claims
from byzflow_flower.robust.timeouts import TimeoutCounts


def make_claims(values, clients=0):
    """Return one client for each value, and others that lack the metric."""
    return [{"metric": value} for value in values] + [{}] * (clients - len(values))


@pytest.mark.parametrize(
    ("reporters", "clients", "f", "is_reported"),
    [(4, 20, 2, False), (5, 20, 2, True), (3, 6, 2, False), (3, 5, 2, True), (1, 10, 0, True)],
)
def test_a_metric_is_reported_if_most_clients_or_more_than_2f_send_it(reporters, clients, f, is_reported):
    assert bool(compute_mean_metrics(make_claims([1.0] * reporters, clients), [1] * clients, f)) == is_reported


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
    ("values", "expected"),
    [([1.0, 1.0, 1.0, 9.0], [1.0] * 4), ([0.0, 1.0, 2.0, 3.0, 4.0, 9.0], [2.0, 2.0, 2.0, 3.0, 3.0, 3.0])],
)
def test_clipped_values_lie_between_those_of_honest_clients(values, expected):
    assert [claims["metric"] for claims in protect_claims(make_claims(values), 2, clip=True).values] == expected


@pytest.mark.parametrize(("value", "expected"), [(30.0, 30.0), (30.1, 3.0), (0.0, 0.0), (-0.1, 1.0), (nan, 2.0)])
def test_a_plausible_value_lies_between_zero_and_ten_times_the_usual_ones(value, expected):
    protected = protect_claims(make_claims([value, 1.0, 2.0, 3.0]), 1, clip=True, keep_plausible=True)
    assert protected.values[0]["metric"] == expected


def cap_claims(examples, f, values=None, sizes=None):
    """Return the claims that a user's function gets, and the warnings."""
    claims = [{"examples": count} for count in examples]
    for own, value in zip(claims, values or (), strict=False):
        own["metric"] = value
    guard = ClaimGuard("capped", sizes)
    guard.f = f
    warnings = {}
    return guard.cap_claims(range(len(claims)), claims, "examples", warnings.__setitem__), warnings


@pytest.mark.parametrize(
    ("examples", "f", "sizes", "expected"),
    [
        ([1, 1, 28], 1, None, [1, 1, 28]),
        ([1, 1, 29], 1, None, [1, 1, 1]),
        ([1, 1, 99], 1, {2: 5}, [1, 1, 5]),
        ([1, 1, 99], 0, None, [1, 1, 99]),
        ([2, 3, 3, 3, 999], 2, None, [2, 3, 3, 3, 3]),
        ([2, 3, 3, 999], 2, None, [2, 2, 2, 2]),
    ],
)
def test_examples_are_capped_if_they_inflate_the_total_tenfold(examples, f, sizes, expected):
    claims, _ = cap_claims(examples, f, sizes=sizes)
    assert [own["examples"] for own in claims] == expected


@pytest.mark.parametrize(("value", "examples"), [(1.41, 50), (1.42, 10)])
def test_examples_are_capped_if_they_move_a_mean_beyond_the_usual_range(value, examples):
    claims, _ = cap_claims([10, 10, 10, 10, 50], 1, [1.02, 1.06, 1.1, 1.14, value])
    assert claims[-1]["examples"] == examples


@pytest.mark.parametrize(("count", "expected"), [(1000, 20), (100, 100), (101, 2.02)])
def test_a_count_shrinks_with_its_examples_if_it_has_grown_with_them(count, expected):
    claims, _ = cap_claims([10, 20, 20, 1000], 1, [10, 20, 20, count])
    assert claims[-1] == {"examples": 20, "metric": pytest.approx(expected)}


@pytest.mark.parametrize(
    ("values", "f", "named"),
    [
        ([0.5, 0.5, 5.0], 1, []),
        ([0.5, 0.5, 5.1], 1, [2]),
        ([0.5, 0.5, 0.5, 99.1], 2, []),
        ([0.5, 0.5, 0.5, 0.5, 99.1], 2, [4]),
    ],
)
def test_a_client_is_named_for_over_ten_times_the_values_of_a_majority(values, f, named):
    _, warnings = cap_claims([10] * len(values), f, values)
    assert [node for node, _ in warnings] == named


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
