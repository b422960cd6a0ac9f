"""Integer arrays and buffers: their dtype, their values, and what they stay out of."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from byzflow_flower import Rejection, Robust
from tests.flower.federation import (
    BATCH_NORM,
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    make_target_model,
    run_strategy,
    to_numpy,
    to_record,
)


@pytest.mark.parametrize("strategy", [FedAvg, FedAdam, FedAvgM])
def test_integers_and_buffers_keep_dtype_and_value_and_bypass_the_optimiser(strategy) -> None:
    result = run_strategy(Robust(strategy(), "median"), make_grid(), 3, make_initial_model(**BATCH_NORM))
    model = to_numpy(result.arrays)
    assert {name: values.dtype for name, values in model.items()} == {
        name: values.dtype for name, values in to_numpy(make_initial_model(**BATCH_NORM)).items()
    }
    # Every client adds 1 to each buffer in each round.
    assert model["norm.num_batches_tracked"] == 2**40 + 3
    assert model["norm.num_batches_tracked"].shape == ()
    np.testing.assert_array_equal(model["steps"], [253, 10])
    np.testing.assert_array_equal(model["norm.running_mean"], [3, 3, 3])
    np.testing.assert_array_equal(model["norm.running_var"], [4, 4, 4])


def test_plain_flower_turns_integers_into_floats() -> None:
    model = to_numpy(run_strategy(FedAvg(), make_grid(), 1, make_initial_model(**BATCH_NORM)).arrays)
    assert model["norm.num_batches_tracked"].dtype == np.float64


def test_buffers_can_stay_as_sent() -> None:
    result = run_strategy(
        Robust(FedAvg(), "median", buffers="server"), make_grid(), 2, make_initial_model(**BATCH_NORM)
    )
    for name, values in BATCH_NORM.items():
        np.testing.assert_array_equal(to_numpy(result.arrays)[name], values)


def test_buffer_names_can_be_chosen() -> None:
    robust = Robust(FedAvg(), "mean", buffers="server", buffer_names=["layer.b*"])
    result = run_strategy(robust, make_grid(), 2)
    np.testing.assert_array_equal(to_numpy(result.arrays)["layer.bias"], np.zeros(4))
    assert np.abs(to_numpy(result.arrays)["layer.weight"]).max() > 0.1


def test_buffers_do_not_enter_distances() -> None:
    """Two honest clients with other counters and statistics weigh as without them."""

    def make_client_with_statistics(batches, variance):
        change = {
            "norm.num_batches_tracked": np.array(batches),
            "norm.running_var": np.full(3, variance, np.float32),
        }
        return make_client(lambda message, arrays, metrics: make_reply(message, arrays | change, metrics))

    baseline, other = (Robust(FedAvg(), "multi_krum", f=1) for _ in range(2))
    run_strategy(baseline, make_grid(), 2, make_initial_model(**BATCH_NORM))
    model = to_numpy(
        run_strategy(
            other,
            make_grid(hostile={2: make_client_with_statistics(2**60, 1e6), 4: make_client_with_statistics(3, 1e-6)}),
            2,
            make_initial_model(**BATCH_NORM),
        ).arrays
    )
    assert [audit.weights for audit in baseline.audit] == [audit.weights for audit in other.audit]
    np.testing.assert_array_equal(model["norm.running_var"], [3, 3, 3])  # a median, too
    assert model["norm.num_batches_tracked"] == 2**40 + 2


def test_a_client_that_alone_returns_buffers_does_not_set_them() -> None:
    """Honest clients keep their statistics, as in FedBN."""
    honest = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: arrays[name] for name in make_target_model()}, metrics
        )
    )
    client_apps = dict.fromkeys(range(1, CLIENTS), honest)
    model = to_numpy(
        run_strategy(Robust(FedAvg(), f=1), make_grid(hostile=client_apps), 1, make_initial_model(**BATCH_NORM)).arrays
    )
    for name, values in BATCH_NORM.items():
        np.testing.assert_array_equal(model[name], values)


def test_a_buffer_that_is_not_finite_is_malformed() -> None:
    def reply_with_nan_variance(message, arrays, metrics):
        return make_reply(message, arrays | {"norm.running_var": np.full(3, np.nan, np.float32)}, metrics)

    robust = Robust(FedAvg(), "median")
    run_strategy(
        robust, make_grid(hostile={1: make_client(reply_with_nan_variance)}), 1, make_initial_model(**BATCH_NORM)
    )
    assert robust.audit[0].rejected == (Rejection(101, "array 'norm.running_var' holds 3 NaN or Inf"),)


def test_half_precision_models_keep_their_dtype() -> None:
    def reply_in_float16(message, arrays, metrics):
        return make_reply(message, {name: values.astype(np.float16) for name, values in arrays.items()}, metrics)

    zeros = to_record({name: np.zeros(values.shape, np.float16) for name, values in make_target_model().items()})
    result = run_strategy(
        Robust(FedAdam(), "median"),
        make_grid(hostile=dict.fromkeys(range(CLIENTS), make_client(reply_in_float16))),
        1,
        zeros,
    )
    assert {values.dtype for values in to_numpy(result.arrays).values()} == {np.dtype(np.float16)}
