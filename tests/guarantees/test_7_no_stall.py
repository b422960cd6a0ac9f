"""A tolerated minority cannot stall a run with `grace`. Only the Message API has that option, so no setup is drawn.

`tests/lightning/test_stalls.py` checks a Trainer with `stall_timeout`.
"""

import math
import random

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import ClientLoss, Robust
from tests.flower.timed_runs import USUAL_S, make_clock_grid, run_on_clock

ROUNDS = 5
GRACE_S = 2
TIMEOUT_S = 3600
SLOWEST_HONEST_S = 30
TIMINGS = {
    "just in time": lambda step, now: TIMEOUT_S - 5,
    "hung": lambda step, now: math.inf,
    "loses messages": lambda step, now: None,
    "fastest, then silent": lambda step, now: 0 if step == "train" else None,
    "at random": lambda step, now: random.choice([0, 0, 10, 25, TIMEOUT_S - 5]),
}
SETUPS = {
    "f omitted": ({}, {}),
    "f given": ({}, {"aggregator": "trimmed_mean", "f": 2}),
    "sampled": ({"fraction_train": 0.8, "fraction_evaluate": 0.8}, {}),
    "server_loss": ({}, {"f": 2, "server_loss": lambda model: np.sum((model.to_numpy_ndarrays()[0] - 1) ** 2)}),
    "ClientLoss": ({}, {"server_loss": ClientLoss([19])}),
}


@pytest.mark.sweep(quick=1, ci=10)
@pytest.mark.parametrize("timing", TIMINGS)
@pytest.mark.parametrize("setup", SETUPS)
def test_a_step_takes_the_time_of_honest_clients(setup, timing):
    random.seed(0)
    sampling, options = SETUPS[setup]
    strategy = Robust(FedAvg(**sampling), grace=GRACE_S, **options)
    grid = make_clock_grid({10: TIMINGS[timing], 11: TIMINGS[timing], 12: SLOWEST_HONEST_S}, count=10)
    run_on_clock(strategy, grid, ROUNDS, timeout=TIMEOUT_S)
    validation_s = USUAL_S["evaluate"] * sum(node == 19 for _, node, _ in grid.sent) if setup == "ClientLoss" else 0
    assert grid.now - validation_s <= 2 * ROUNDS * (3 * SLOWEST_HONEST_S + GRACE_S)
    for audit in strategy.audit:
        assert audit.basis["f"] >= 2
        assert len(audit.rejected) <= 2
