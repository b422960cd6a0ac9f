"""`direction_filter` in `Robust`: its audit, and its state with sampled clients and a checkpoint."""

import random

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import SpecError
from byzflow_flower import LocalGrid, Robust
from tests.flower.federation import make_client, make_reply, run_strategy, to_numpy

pytestmark = pytest.mark.medium

FILTER = "arc | direction_filter | caf"


def reply_with_last_column_frozen(message, arrays, metrics):
    arrays["layer.weight"][:, -1] = to_numpy(message.content["arrays"])["layer.weight"][:, -1]
    return make_reply(message, arrays, metrics)


def reply_with_bias_only(message, arrays, metrics):
    return make_reply(message, {"layer.bias": arrays["layer.bias"]}, metrics)


def make_grid_with_one_attacker(attacker=make_reply):
    """Return eight clients. Only node 107 moves the weights of the last input."""
    return LocalGrid(
        {node: make_client(attacker if node == 107 else reply_with_last_column_frozen) for node in range(100, 108)}
    )


def test_a_sampled_attacker_is_dropped_also_after_a_restart(tmp_path):
    audits = []
    for rounds in (2, 5):
        random.seed(rounds)
        robust = Robust(FedAvg(fraction_train=0.75), FILTER, f=1, checkpoint=tmp_path)
        result = run_strategy(robust, make_grid_with_one_attacker(), rounds)
        audits += robust.audit
    weights = [audit.weights[107] for audit in audits if 107 in audit.weights]
    assert (len(audits), set(weights)) == (5, {0})
    assert robust.state["drop_counts"] == dict.fromkeys(range(100, 107), 0) | {107: len(weights)}
    assert not to_numpy(result.arrays)["layer.weight"][:, -1].any()


def test_a_resumed_run_has_the_moments_of_an_unbroken_one(tmp_path):
    unbroken = Robust(FedAvg(), FILTER, f=1)
    run_strategy(unbroken, make_grid_with_one_attacker(), 3)
    for rounds in (2, 3):
        resumed = Robust(FedAvg(), FILTER, f=1, checkpoint=tmp_path)
        run_strategy(resumed, make_grid_with_one_attacker(), rounds)
    for node in range(100, 108):
        np.testing.assert_array_equal(resumed.state["moments"][node], unbroken.state["moments"][node])


def test_a_reply_without_its_matrix_does_not_end_the_run():
    robust = Robust(FedAvg(), FILTER, f=1)
    run_strategy(robust, make_grid_with_one_attacker(reply_with_bias_only))
    assert [[entry.node_id for entry in audit.rejected] for audit in robust.audit] == [[107]] * 3


def test_a_model_without_a_matrix_is_refused():
    grid = LocalGrid({node: make_client(reply_with_bias_only) for node in range(5)})
    with pytest.raises(SpecError, match="direction_filter needs weight matrices"):
        run_strategy(Robust(FedAvg(), FILTER, f=1), grid)
