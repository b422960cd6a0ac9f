"""A program that averages its own gradients is refused. Equal gradients alone are no error."""

import pytest
import torch

from byzflow_lightning.reducer.equal_gradients import CHECK_EVERY
from tests.lightning.own_averages import RANKS, STEPS, train
from tests.lightning.shared_ranks import call_on_ranks

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", ["all_reduce", "all_gather", "Jacobian", "hook", "surrogate loss"])
def test_an_own_average_is_refused_in_its_second_step(case):
    text, _ = call_on_ranks(RANKS, train, case)
    assert text.startswith("refused in step 1: the program has already averaged")


def test_an_average_that_begins_later_is_refused():
    text, _ = call_on_ranks(RANKS, train, "after a warm-up", 2 * CHECK_EVERY)
    assert text.startswith(f"refused in step {CHECK_EVERY + 1}")


@pytest.mark.parametrize("case", ["nothing", "after backward"])
def test_without_its_average_the_module_trains_as_with_it_in_plain_ddp(case):
    _, expected = call_on_ranks(RANKS, train, "all_reduce", STEPS, False)
    verdict, weights = call_on_ranks(RANKS, train, case)
    torch.testing.assert_close(weights, expected)
    assert "none of 3 ranks stood out" in verdict


@pytest.mark.parametrize("case", ["same data", "same data and a liar", "signs"])
def test_equal_gradients_keep_training_and_get_no_all_clear(case):
    verdict, _ = call_on_ranks(RANKS, train, case)
    assert verdict.startswith(f"Verdict of steps 0 to {STEPS - 1}")
    assert "nothing could be compared" in verdict
    assert "stood out" not in verdict
