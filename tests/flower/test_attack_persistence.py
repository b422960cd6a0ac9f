"""An attack lasts as long as the run, or says why it does not."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import AttackedGrid, mods
from byzflow_flower.grids.attacked import NobodyAttacked, check_attack_happened
from tests.flower.federation import (
    SHAPES,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
)

COUNTERS = {"norm.num_batches_tracked": np.array(0), "steps": np.array([0, 0])}


def reply_with_integer_counters(message, arrays, metrics):
    counters = {name: np.round(arrays[name]).astype(np.int64) for name in arrays.keys() & COUNTERS}
    return make_reply(message, arrays | counters, metrics)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("attack", "is_mod"),
    [("sign_flip", False), ("rop(z=1)", False), ("covert_push", False), ("sign_flip", True), ("poisoned_fl", True)],
)
def test_counters_that_fedavg_turns_into_floats_do_not_change_an_attack(attack, is_mod):
    def train_under_attack(start):
        apps = dict.fromkeys(range(4), make_client(reply_with_integer_counters))
        if is_mod:
            attacked = make_grid(4, apps | {0: make_client(reply_with_integer_counters, mods=[mods.send(attack)])})
        else:
            attacked = AttackedGrid(make_grid(4, apps), attack, f=1)
        return to_numpy(run_strategy(FedAvg(fraction_evaluate=0), attacked, 4, start).arrays)

    plain = train_under_attack(make_initial_model())
    counted = train_under_attack(make_initial_model(**COUNTERS))
    for name in SHAPES:
        np.testing.assert_allclose(counted[name], plain[name], atol=1e-5)
    assert all((counted[name] == 4).all() for name in COUNTERS)


def train_with_arrays_replaced_in_round_2(change):
    def replace_arrays_in_round_2(message, arrays, metrics):
        is_last = message.content["config"]["server-round"] == 2
        return make_reply(message, arrays | change if is_last else arrays, metrics)

    attacked = AttackedGrid(
        make_grid(3, dict.fromkeys(range(3), make_client(replace_arrays_in_round_2))), "sign_flip", f=1
    )
    run_strategy(FedAvg(fraction_evaluate=0), attacked, 2)
    return attacked


def test_a_round_that_cannot_be_read_is_no_result(caplog):
    attacked = train_with_arrays_replaced_in_round_2({"head": np.zeros(2)})
    assert "'head'" in caplog.text
    with pytest.raises(NobodyAttacked, match="'head'"):
        check_attack_happened(attacked)


def test_a_diverged_model_is_a_result_with_a_warning(caplog):
    check_attack_happened(train_with_arrays_replaced_in_round_2({"layer.bias": np.full(4, np.nan, np.float32)}))
    assert "NaN" in caplog.text
