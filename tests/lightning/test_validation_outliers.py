"""Other ranks evaluate the samples of an outlier, so hard samples count, and a lie chooses no checkpoint."""

import math

import pytest

from tests.lightning.shared_ranks import call_on_ranks, run_scenario_once
from tests.lightning.validation_outliers import EPOCHS, HARD_RANK, NAMES, count_progress, evaluate, validate
from tests.tiers import weekly_case

pytestmark = pytest.mark.slow
LAST_EPOCH = dict.fromkeys(NAMES, f"epoch={EPOCHS - 1}")


def run(protection, suspects=(), **settings):
    return call_on_ranks(4, validate, protection, settings, suspects)


@pytest.mark.parametrize(
    ("aggregator", "loader", "hard_error"),
    [
        ("auto", "shared", 100),
        ("auto", "shared", 1e6),
        ("auto", "two", 100),
        ("auto", "own", 20),
        ("median", "shared", 100),
    ],
)
def test_a_hard_sample_counts_as_in_plain_ddp(aggregator, loader, hard_error):
    plain, plain_best = run(None, hard_error=hard_error, loader=loader)
    robust, best = run(aggregator, hard_error=hard_error, loader=loader)
    assert best == plain_best
    for name in plain[0][0]:
        for rank in range(4):
            expected = pytest.approx([epoch[name] for epoch in plain[rank]], rel=1e-5)
            assert [epoch[name] for epoch in robust[rank]] == expected, name


@pytest.mark.parametrize("liar", [0, weekly_case(3)])
@pytest.mark.parametrize("lies_in", ["step", "epoch end"])
def test_a_rank_that_lies_only_in_validation_chooses_no_checkpoint(liar, lies_in):
    assert run(None, liar=liar, lies_in=lies_in)[1]["epoch end"] != LAST_EPOCH["epoch end"]
    assert run("auto", liar=liar, lies_in=lies_in)[1] == LAST_EPOCH


def test_invented_samples_buy_no_weight():
    honest, inflated = (run("auto", liar=liar, lies_in="batch size", factor=100)[0][0][-1] for liar in (None, 2))
    assert inflated["weighted"] == pytest.approx(honest["weighted"], abs=0.2)


def test_a_check_is_no_stall_and_reads_its_two_batches_once_more_for_the_last_hook():
    assert call_on_ranks(4, count_progress, 100) - call_on_ranks(4, count_progress, 0) == 4


def test_a_lie_about_a_second_loader_is_refuted():
    assert set(run("auto", liar=2, loader="two")[1].values()) == {LAST_EPOCH["loss"]}


def test_a_confirmed_value_counts_although_its_rank_is_suspect():
    assert run("auto", [HARD_RANK], hard_error=100)[0][0][0]["loss"] > 2


@pytest.mark.parametrize(("suspects", "factor", "counts"), [((), 30, True), ((2,), 30, False), ((), 1e9, False)])
def test_without_a_shared_dataset_a_value_counts_unless_it_is_absurd_or_of_a_suspect(suspects, factor, counts):
    last = run("auto", suspects, liar=2, factor=factor, loader="own")[0][0][-1]
    assert {name: last[name] > 2 for name in ("loss", "metric")} == {"loss": counts, "metric": counts}


@pytest.mark.parametrize(("stage", "aggregator"), [("test", "auto"), ("validate", "auto"), ("test", "mean")])
def test_outside_of_fit_a_failed_batch_raises_on_all_ranks(stage, aggregator):
    for fault, error in (("label", "IndexError"), ("loader", "OSError")):
        errors = run_scenario_once(4, evaluate, stage, aggregator, fault)
        assert errors == ["ByzflowError", error, "ByzflowError", "ByzflowError"]


@pytest.mark.parametrize("aggregator", ["auto", "mean"])
def test_outside_of_fit_nan_is_not_hidden(aggregator):
    for scores in run_scenario_once(4, evaluate, "test", aggregator, "NaN"):
        assert {name: math.isnan(score) for name, score in scores.items()} == {"metric": True, "value": True}
