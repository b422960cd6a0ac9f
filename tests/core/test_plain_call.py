"""A plain call warns when it lowers f, and can let missing rows vote for no change instead."""

import math

import pytest
import torch

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.errors import ExtraError, NotEnoughSenders, SpecError

ROWS = [[1], [0.9], [math.nan], [1e6], [1e6]]
AGGREGATORS = ["arc | caf", "trimmed_mean", "median", "nnm | geometric_median", "layerwise(rule=caf)"]


@pytest.mark.parametrize("aggregator", AGGREGATORS)
def test_a_nan_never_lowers_f(aggregator):
    operator = byzflow.parse(aggregator, f=2)
    for call in (operator, operator.explain, lambda rows: byzflow.aggregate(aggregator, rows.tolist(), f=2)):
        with pytest.raises(NotEnoughSenders, match=r"1 of 5 hold NaN .*nonfinite='vote'"):
            call(torch.tensor(ROWS))


@pytest.mark.filterwarnings("error")
def test_a_rejected_row_that_leaves_enough_for_f_does_not_warn():
    assert byzflow.aggregate("trimmed_mean", [*ROWS, [1.0]], f=2) == [1.0]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("aggregator", AGGREGATORS)
def test_votes_match_aggregate_round(aggregator):
    rows = torch.tensor(ROWS)
    expected = aggregate_round(byzflow.parse(aggregator, f=2), rows).value
    assert 0 <= float(expected) <= 1.001
    assert torch.equal(byzflow.aggregate(aggregator, rows, f=2, nonfinite="vote"), expected)
    assert torch.equal(byzflow.aggregate(aggregator, [*rows[:2], None, *rows[3:]], f=2, nonfinite="vote"), expected)
    assert byzflow.aggregate(aggregator, [None, *ROWS[:2], *ROWS[3:]], f=2, nonfinite="vote") == pytest.approx(expected)


def test_arguments_about_rows_count_the_missing_ones():
    rows = [None, torch.tensor([1.0]), torch.tensor([5.0])]
    assert byzflow.aggregate("mean", rows, nonfinite="vote", sample_weights=[100, 3, 1]) == 2


def test_votes_are_refused_where_they_cannot_work():
    rows = torch.tensor(ROWS)
    with pytest.raises(NotEnoughSenders):
        byzflow.aggregate("trimmed_mean", rows, f=3, nonfinite="vote")
    for aggregator in ("nnm", "monna"):
        with pytest.raises(SpecError, match=f"nonfinite='vote'.*{aggregator}"):
            byzflow.aggregate(aggregator, rows, f=1, nonfinite="vote")
    with pytest.raises(ExtraError, match=r"'vote' in byzflow\.aggregate"):
        byzflow.parse("median")(rows, nonfinite="vote")
