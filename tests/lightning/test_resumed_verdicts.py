"""The verdict of resumed ranks covers the steps before the resume, without any fault file."""

import pytest

from tests.lightning.resumed_verdicts import RANKS, SAVED_STEP, STEPS, judge_loops, judge_trainers
from tests.lightning.shared_ranks import call_on_ranks

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("tool", ["RobustDDP", "RankWatch", "VirtualWorkers"])
def test_a_resumed_trainer_has_the_verdict_of_an_undisturbed_one(tool):
    whole, resumed, after_test = call_on_ranks(RANKS, judge_trainers, tool)
    assert f"steps 0 to {STEPS - 1}" in whole
    assert "suspect: rank 2" in whole
    assert resumed == after_test == whole


@pytest.mark.parametrize("tool", ["reducer", "RankWatch"])
def test_a_resumed_loop_has_the_verdict_of_an_undisturbed_one(tool):
    whole, loaded_after_attach, loaded_before, of_other_ranks = call_on_ranks(RANKS, judge_loops, tool)
    assert "suspect: rank 2" in whole
    assert loaded_after_attach == loaded_before == whole
    assert f"steps {SAVED_STEP} to {STEPS - 1}: none" in of_other_ranks
