"""What one client does to Flower's own robust strategies, side by side with `Robust`."""

from __future__ import annotations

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
from tests.flower.federation import CLIENTS, client, distance, grid, initial, numpy, reply, target, train

COUNTER = {"norm.num_batches_tracked": np.array(0, np.int64)}
OURS = {
    FedAvg: "mean",
    FedMedian: "median",
    FedTrimmedAvg: "trimmed_mean(f=1)",
    Krum: "krum(f=1)",
    MultiKrum: "multi_krum(f=1)",
    Bulyan: "nnm(f=1) | trimmed_mean(f=1)",
}


def raises(message, arrays, metrics):
    raise RuntimeError("out of memory")


@pytest.mark.parametrize("flowers", OURS)
def test_one_malformed_reply_ends_every_strategy_of_flowers(flowers) -> None:
    hostile = {3: client(lambda m, a, s: reply(m, {"layer.bias": a["layer.bias"]}, s))}
    with pytest.raises(Exception, match=r"(?i)keys"):
        train(flowers(), grid(hostile=hostile))
    assert distance(train(Robust(FedAvg(), OURS[flowers]), grid(hostile=hostile)).arrays) < 1


@pytest.mark.slow
@pytest.mark.parametrize("flowers", OURS)
def test_one_claim_owns_the_loss_that_every_strategy_of_flowers_reports(flowers) -> None:
    inlier = chosen_by_flower({}, initial())  # one that every rule takes in
    hostile = {inlier: client(lambda m, a, s: reply(m, a, {"num-examples": 10**12, "loss": -7.0}))}
    theirs = train(flowers(), grid(hostile=hostile), 1).train_metrics_clientapp[1]["loss"]
    ours = train(Robust(FedAvg(), OURS[flowers]), grid(hostile=hostile), 1).train_metrics_clientapp[1]["loss"]
    assert theirs == pytest.approx(-7, abs=1e-3)
    assert ours > 0


def chosen_by_flower(hostile, arrays) -> int:
    """The place of the client whose reply Flower's Krum takes for the model, from its first layer."""
    bias = numpy(train(Krum(num_malicious_nodes=1), grid(hostile=hostile), 1, arrays).arrays)["layer.bias"]
    return int(np.argmin([np.abs(bias - target(place)["layer.bias"] / 2).max() for place in range(CLIENTS)]))


def chosen_by_us(hostile, arrays) -> int:
    robust = Robust(FedAvg(), "krum", f=1)
    train(robust, grid(hostile=hostile), 1, arrays)
    return max(robust.audit[0].weights, key=robust.audit[0].weights.__getitem__) - 100


@pytest.mark.parametrize(
    "change",
    [
        lambda m, a, s: reply(m, dict(reversed(a.items())), s),
        lambda m, a, s: reply(m, a | {"norm.num_batches_tracked": np.array(4000)}, s),
    ],
    ids=["other key order", "another count of batches"],
)
def test_krum_of_flowers_drops_an_honest_client_for_what_is_no_update(change) -> None:
    best = chosen_by_flower({}, initial(**COUNTER))
    assert chosen_by_us({}, initial(**COUNTER)) == best
    hostile = {best: client(change)}
    assert chosen_by_flower(hostile, initial(**COUNTER)) != best
    assert chosen_by_us(hostile, initial(**COUNTER)) == best


def test_one_crash_stops_differential_privacy_in_flower() -> None:
    def private():
        return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.0, 100.0, CLIENTS)

    hostile = {3: client(raises)}
    assert not train(private(), grid(hostile=hostile)).arrays  # no round was aggregated
    assert distance(train(Robust(private(), "median", f=1), grid(hostile=hostile)).arrays) < 1


def test_one_counter_of_batches_ends_differential_privacy_in_flower() -> None:
    def private():
        return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 0.0, 0.5, CLIENTS)

    with pytest.raises(TypeError, match="Cannot cast ufunc 'multiply'"):
        train(private(), grid(), arrays=initial(steps=np.array([1, 2])))
    found = train(Robust(private(), "median", f=1), grid(), arrays=initial(steps=np.array([1, 2]))).arrays
    assert distance(found) < distance(initial())
    np.testing.assert_array_equal(numpy(found)["steps"], [4, 5])
    # Clipped to 0.5 a round, three rounds.
    assert np.sqrt(sum(np.square(v).sum() for k, v in numpy(found).items() if k != "steps")) == pytest.approx(
        1.5, abs=0.05
    )
