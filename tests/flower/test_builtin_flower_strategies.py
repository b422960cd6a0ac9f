"""What one client does to Flower's own robust strategies, side by side with `Robust`."""

import numpy as np
import pytest
from flwr.serverapp.strategy import (
    Bulyan,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedMedian,
    FedTrimmedAvg,
    Krum,
    MultiKrum,
)

from byzflow_flower import Robust
from tests.flower.federation import (
    CLIENTS,
    is_untrained,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
)
from tests.flower.krum_selection import select_with_byzflow_krum, select_with_flower_krum

COUNTER = {"norm.num_batches_tracked": np.array(0, np.int64)}
EQUIVALENT_SPECS = {
    FedAvg: "mean",
    FedMedian: "median",
    FedTrimmedAvg: "trimmed_mean(f=1)",
    Krum: "krum(f=1)",
    MultiKrum: "multi_krum(f=1)",
    Bulyan: "nnm(f=1) | trimmed_mean(f=1)",
}


def raise_out_of_memory(message, arrays, metrics):
    raise RuntimeError("out of memory")


@pytest.mark.medium
@pytest.mark.parametrize("flower_strategy", EQUIVALENT_SPECS)
def test_one_malformed_reply_ends_every_strategy_of_flowers(flower_strategy) -> None:
    hostile = {
        3: make_client(
            lambda message, arrays, metrics: make_reply(message, {"layer.bias": arrays["layer.bias"]}, metrics)
        )
    }
    with pytest.raises(Exception, match=r"(?i)keys"):
        run_strategy(flower_strategy(), make_grid(hostile=hostile))
    assert (
        measure_target_distance(
            run_strategy(Robust(FedAvg(), EQUIVALENT_SPECS[flower_strategy]), make_grid(hostile=hostile)).arrays
        )
        < 1
    )


@pytest.mark.slow
@pytest.mark.parametrize("flower_strategy", EQUIVALENT_SPECS)
def test_one_claim_owns_the_loss_that_every_strategy_of_flowers_reports(flower_strategy) -> None:
    inlier = select_with_flower_krum({}, make_initial_model())  # one that every rule takes in
    hostile = {
        inlier: make_client(
            lambda message, arrays, metrics: make_reply(message, arrays, {"num-examples": 10**12, "loss": -7.0})
        )
    }
    flower_loss = run_strategy(flower_strategy(), make_grid(hostile=hostile), 1).train_metrics_clientapp[1]["loss"]
    robust_loss = run_strategy(
        Robust(FedAvg(), EQUIVALENT_SPECS[flower_strategy]), make_grid(hostile=hostile), 1
    ).train_metrics_clientapp[1]["robust-loss"]
    assert flower_loss == pytest.approx(-7, abs=1e-3)
    assert (robust_loss > 0) == (flower_strategy is not FedAvg)  # the plain mean tolerates no liar


@pytest.mark.medium
@pytest.mark.parametrize(
    "change",
    [
        lambda message, arrays, metrics: make_reply(message, dict(reversed(arrays.items())), metrics),
        lambda message, arrays, metrics: make_reply(
            message, arrays | {"norm.num_batches_tracked": np.array(4000)}, metrics
        ),
    ],
    ids=["other key order", "another count of batches"],
)
def test_krum_of_flowers_drops_an_honest_client_for_what_is_no_update(change) -> None:
    best = select_with_flower_krum({}, make_initial_model(**COUNTER))
    assert select_with_byzflow_krum({}, make_initial_model(**COUNTER)) == best
    hostile = {best: make_client(change)}
    assert select_with_flower_krum(hostile, make_initial_model(**COUNTER)) != best
    assert select_with_byzflow_krum(hostile, make_initial_model(**COUNTER)) == best


@pytest.mark.medium
def test_one_crash_stops_differential_privacy_in_flower() -> None:
    def make_private_fedavg():
        return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.0, 100.0, CLIENTS)

    hostile = {3: make_client(raise_out_of_memory)}
    assert is_untrained(run_strategy(make_private_fedavg(), make_grid(hostile=hostile)))
    assert (
        measure_target_distance(
            run_strategy(Robust(make_private_fedavg(), "median", f=1), make_grid(hostile=hostile)).arrays
        )
        < 1
    )


def test_one_counter_of_batches_ends_differential_privacy_in_flower() -> None:
    def make_private_fedavg():
        return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.0, 0.5, CLIENTS)

    with pytest.raises((TypeError, ValueError), match=r"Cannot cast ufunc 'multiply'|floating-point dtype"):
        run_strategy(make_private_fedavg(), make_grid(), arrays=make_initial_model(steps=np.array([1, 2])))
    model = run_strategy(
        Robust(make_private_fedavg(), "median", f=1), make_grid(), arrays=make_initial_model(steps=np.array([1, 2]))
    ).arrays
    assert measure_target_distance(model) < measure_target_distance(make_initial_model())
    np.testing.assert_array_equal(to_numpy(model)["steps"], [4, 5])
    # Clipped to 0.5 a round, three rounds.
    assert np.sqrt(sum(np.square(v).sum() for k, v in to_numpy(model).items() if k != "steps")) == pytest.approx(
        1.5, abs=0.05
    )
