"""A participant that the user excludes has no influence."""

import math

import numpy as np
import pytest

from tests.guarantees.hosts import run
from tests.guarantees.setups import on_setups
from tests.guarantees.sites import HONEST_SPREAD, STATISTICS, Sites
from tests.lightning import gradient_habits as habits
from tests.lightning.shared_ranks import call_on_ranks


@on_setups(2)
def test_its_data_change_nothing(setup):
    lies = "", "reversed", str(Sites(setup).make_rng().choice(["huge", "nan"]))
    healthy, *faulty = run(*(Sites(setup, lie=lie, is_excluded=True) for lie in lies))
    assert healthy.models[-1]["w"].any()
    for trace in faulty:
        names = [name for name in healthy.metrics if not name.startswith("test/")]
        for name in names:  # a trimmed estimate is NaN in a round with too few values
            np.testing.assert_equal(trace.metrics[name], healthy.metrics[name], err_msg=name)
        for name in healthy.models[0]:
            if setup.entry == "RobustDDP" and name in STATISTICS:  # it still counts in the limits on the other ranks
                steps = slice(3 if setup.participation == "dropouts" else None)  # then a second rank fails, with f=1
                np.testing.assert_allclose(trace.stack(name)[steps], healthy.stack(name)[steps], rtol=HONEST_SPREAD)
            else:
                np.testing.assert_equal(trace.stack(name), healthy.stack(name))


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["RobustDDP", "RobustReducer", "overlap"])
@pytest.mark.parametrize(
    "habit", [habits.start_sums, habits.step_fused, habits.average_trunk_in_hook, habits.average_trunk_in_loss]
)
def test_a_job_in_which_its_gradient_goes_around_the_aggregator_is_refused(entry, habit):
    # Within a step's own collective, NaN reaches all ranks, and no step is taken.
    for factor in (1.0, -50.0) if habit is habits.average_trunk_in_loss else (1.0, -50.0, math.nan):
        text, _ = call_on_ranks(habits.RANKS, habits.train_without_last_rank, entry, habit, factor)
        assert text.startswith("refused in step 1")


@pytest.mark.slow
@pytest.mark.skipif(not habits.HAS_MANUAL_FINALIZATION, reason="needs torch 2.16")
@pytest.mark.parametrize("entry", ["RobustDDP", "RobustReducer", "overlap"])
def test_its_data_change_nothing_with_manual_finalization(entry):
    (verdict, healthy), *faulty = (
        call_on_ranks(habits.RANKS, habits.train_without_last_rank, entry, habits.finalize_manually, factor)
        for factor in (1.0, -50.0, math.nan)
    )
    assert verdict.startswith(f"Verdict of steps 0 to {habits.STEPS - 1}")
    for text, weights in faulty:
        assert text == verdict
        assert weights.equal(healthy)
