"""The simulated ranks of `benchmarks.lightning.bad_gpu` train as real ranks do."""

import pytest

from tests.lightning.small_gpt_ranks import CASES


@pytest.mark.slow
@pytest.mark.parametrize("scenario", CASES)
def test_real_ranks_give_the_weights_of_the_simulation(on_ranks, scenario):
    assert on_ranks(3, "small_gpt_ranks")[scenario] < 1e-3  # of the distance that the weights have moved
