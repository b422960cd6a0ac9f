"""A participant that the user excludes has no influence."""

import numpy as np

from tests.guarantees.hosts import run
from tests.guarantees.setups import on_setups
from tests.guarantees.sites import HONEST_SPREAD, STATISTICS, Sites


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
