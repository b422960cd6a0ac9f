"""One client sends something bad. Plain Flower ends or is taken over; `Robust` names the client and goes on.

Each case says what the same client does to plain FedAvg: "ends" the run, "ruins" the model, or "nothing"; what decides
between two of them is whose reply comes first.
"""

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg

from byzflow_flower import Robust, mods
from tests.flower.federation import (
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
)
from tests.flower.hostile_replies import (
    CASES,
    HostileCase,
)

HOSTILE_INDEX = 3  # its place; its node id is 103
HOSTILE_NODE = 100 + HOSTILE_INDEX


def make_hostile_grid(case: HostileCase):
    return make_grid(hostile={HOSTILE_INDEX: make_client(case.answer)})


def classify_fedavg_outcome(case: HostileCase) -> str:
    """What the client does to plain FedAvg."""
    try:
        remaining_distance = measure_target_distance(run_strategy(FedAvg(), make_hostile_grid(case)).arrays)
        return "nothing" if remaining_distance < 1 else "ruins"
    except Exception, SystemExit:
        return "ends"


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("name", CASES)
@pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore:Casting complex")
def test_plain_flower_and_robust_side_by_side(name: str, caplog: pytest.LogCaptureFixture) -> None:
    case = CASES[name]
    assert classify_fedavg_outcome(case) in case.plain.split(" or ")
    caplog.clear()
    robust = Robust(FedAvg(), "trimmed_mean", f=1)
    with caplog.at_level("INFO", logger="flwr"):
        result = run_strategy(robust, make_hostile_grid(case))
    assert measure_target_distance(result.arrays) < 1
    assert len(robust.audit) == 3
    for round_audit in robust.audit:
        assert not round_audit.kept_model
        if case.reason:
            (rejection,) = round_audit.rejected
            assert rejection.node_id == HOSTILE_NODE
            assert case.reason in rejection.reason
            assert rejection.reason.isprintable()
            assert len(rejection.reason) <= 300
            assert HOSTILE_NODE not in round_audit.weights
        else:
            assert not round_audit.rejected
            assert HOSTILE_NODE in round_audit.weights
            if (
                name not in ("float64", "missing key", "other names") and "metric" not in name
            ):  # which honest clients send too
                assert max(round_audit.suspicion, key=round_audit.suspicion.__getitem__) == HOSTILE_NODE
        assert sum(round_audit.weights.values()) == pytest.approx(1)
    metrics = result.train_metrics_clientapp[2]
    assert metrics["robust-rejected"] + metrics["robust-missing"] == bool(case.reason)
    assert (f"node {HOSTILE_NODE} rejected: " in caplog.text) == bool(case.reason)
    assert np.isfinite(metrics["loss"])


@pytest.mark.usefixtures("clock")
def test_no_answer_before_the_timeout() -> None:
    """Flower's FedAvg goes on without it, and so does `Robust`, which names the client and spends no f on it."""
    late = {HOSTILE_INDEX: make_client(mods=[mods.slow(10.0)])}
    plain = FedAvg().start(make_grid(hostile=late), make_initial_model(), num_rounds=2, timeout=5.0)
    assert measure_target_distance(plain.arrays) < 1.5
    robust = Robust(FedAvg(), "trimmed_mean", f=1)
    assert (
        measure_target_distance(
            robust.start(make_grid(hostile=late), make_initial_model(), num_rounds=2, timeout=5.0).arrays
        )
        < 1.5
    )
    for audit in robust.audit:
        assert [(lost.node_id, lost.reason, lost.malformed) for lost in audit.rejected] == [
            (HOSTILE_NODE, "no reply", False)
        ]
        assert audit.operator == "trimmed_mean(f=1)"


def test_a_hostile_reply_does_not_end_an_adaptive_optimiser() -> None:
    robust = Robust(FedAdam(eta=0.3), "median", f=1)
    assert measure_target_distance(
        run_strategy(robust, make_hostile_grid(CASES["renamed key"]), 6).arrays
    ) < measure_target_distance(make_initial_model())
    assert [len(audit.rejected) for audit in robust.audit] == [1] * 6


def test_the_order_of_keys_does_not_matter() -> None:
    """Krum compares by key: Flower's own compares the arrays in the order of each reply."""
    backwards = make_client(
        lambda message, arrays, metrics: make_reply(message, dict(reversed(arrays.items())), metrics)
    )
    baseline, other = (Robust(FedAvg(), "krum", f=1) for _ in range(2))
    result, changed = (
        run_strategy(baseline, make_grid()),
        run_strategy(other, make_grid(hostile={HOSTILE_INDEX: backwards})),
    )
    for name, values in to_numpy(result.arrays).items():
        np.testing.assert_array_equal(to_numpy(changed.arrays)[name], values)
    assert list(changed.arrays) == list(make_initial_model())
    assert [audit.weights for audit in baseline.audit] == [audit.weights for audit in other.audit]


def test_a_false_metric_of_training_does_not_move_its_twin() -> None:
    attacker = make_client(lambda message, arrays, metrics: make_reply(message, arrays, metrics | {"loss": 1e9}))
    honest, attacked = (
        run_strategy(Robust(FedAvg(), "median"), make_grid(hostile=hostile), 1).train_metrics_clientapp[1]
        for hostile in ({}, {0: attacker})
    )
    assert abs(attacked["robust-loss"] - honest["loss"]) < 1 < 1e8 < attacked["loss"]


EVALUATION_CASES = {
    "NaN": ({"num-examples": np.nan}, "is nan"),
    "negative": ({"num-examples": -60}, "is -60"),
    "missing": ({"accuracy": None}, ""),
    "extra": ({"more": 1}, ""),
    "lies": ({"accuracy": 1e9, "num-examples": 10**12}, ""),
    "not finite": ({"accuracy": np.inf}, ""),
    "not a number": ({"accuracy": np.nan}, ""),
}


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("name", EVALUATION_CASES)
def test_malicious_evaluation_replies_do_not_move_the_twins(name: str) -> None:
    changes, reason = EVALUATION_CASES[name]

    def reply_with_false_metrics(message, metrics):
        lies = {key: value for key, value in (metrics | changes).items() if value is not None}
        return Message(RecordDict({"metrics": MetricRecord(lies)}), reply_to=message)

    robust = Robust(FedAvg(), "median")
    result = run_strategy(robust, make_grid(hostile={HOSTILE_INDEX: make_client(evaluate=reply_with_false_metrics)}), 2)
    reported = result.evaluate_metrics_clientapp[2]
    assert 0.5 <= reported["robust-accuracy"] <= 0.56
    assert len(robust.evaluate_audit) == 2
    rejected = robust.evaluate_audit[1].rejected
    assert [(rejection.node_id, reason in rejection.reason) for rejection in rejected] == (
        [(HOSTILE_NODE, True)] if reason else []
    )
    assert reported.keys() == {"accuracy", "robust-accuracy"}


def test_an_evaluation_without_valid_replies_has_no_result() -> None:
    def raise_value_error(message, metrics):
        raise ValueError("no test data")

    app = make_client(evaluate=raise_value_error)
    robust = Robust(FedAvg(), "median")
    result = run_strategy(robust, make_grid(hostile=dict.fromkeys(range(CLIENTS), app)), 1)
    assert not result.evaluate_metrics_clientapp
    assert len(robust.evaluate_audit[0].rejected) == CLIENTS
