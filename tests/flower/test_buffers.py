"""Integer arrays and buffers: their dtype, their values, and what they stay out of."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from byzflow_flower import Rejection, Robust
from tests.flower.federation import BATCH_NORM, CLIENTS, client, grid, initial, numpy, record, reply, target, train


@pytest.mark.parametrize("strategy", [FedAvg, FedAdam, FedAvgM])
def test_integers_and_buffers_keep_dtype_and_value_and_bypass_the_optimiser(strategy) -> None:
    result = train(Robust(strategy(), "median"), grid(), 3, initial(**BATCH_NORM))
    found = numpy(result.arrays)
    assert {name: values.dtype for name, values in found.items()} == {
        name: values.dtype for name, values in numpy(initial(**BATCH_NORM)).items()
    }
    # Every client adds 1 to each buffer in each round.
    assert found["norm.num_batches_tracked"] == 2**40 + 3
    assert found["norm.num_batches_tracked"].shape == ()
    np.testing.assert_array_equal(found["steps"], [253, 10])
    np.testing.assert_array_equal(found["norm.running_mean"], [3, 3, 3])
    np.testing.assert_array_equal(found["norm.running_var"], [4, 4, 4])


def test_plain_flower_turns_integers_into_floats() -> None:
    found = numpy(train(FedAvg(), grid(), 1, initial(**BATCH_NORM)).arrays)
    assert found["norm.num_batches_tracked"].dtype == np.float64


def test_buffers_can_stay_as_sent() -> None:
    result = train(Robust(FedAvg(), "median", buffers="server"), grid(), 2, initial(**BATCH_NORM))
    for name, values in BATCH_NORM.items():
        np.testing.assert_array_equal(numpy(result.arrays)[name], values)


def test_buffer_names_can_be_chosen() -> None:
    robust = Robust(FedAvg(), "mean", buffers="server", buffer_names=["layer.b*"])
    result = train(robust, grid(), 2)
    np.testing.assert_array_equal(numpy(result.arrays)["layer.bias"], np.zeros(4))
    assert np.abs(numpy(result.arrays)["layer.weight"]).max() > 0.1


def test_buffers_do_not_enter_distances() -> None:
    """Two honest clients with other counters and statistics weigh as without them."""

    def counted(batches, variance):
        change = {
            "norm.num_batches_tracked": np.array(batches),
            "norm.running_var": np.full(3, variance, np.float32),
        }
        return client(lambda m, a, s: reply(m, a | change, s))

    one, other = (Robust(FedAvg(), "multi_krum", f=1) for _ in range(2))
    train(one, grid(), 2, initial(**BATCH_NORM))
    found = numpy(
        train(other, grid(hostile={2: counted(2**60, 1e6), 4: counted(3, 1e-6)}), 2, initial(**BATCH_NORM)).arrays
    )
    assert [each.weights for each in one.audit] == [each.weights for each in other.audit]
    np.testing.assert_array_equal(found["norm.running_var"], [3, 3, 3])  # a median, too
    assert found["norm.num_batches_tracked"] == 2**40 + 2


def test_a_client_that_alone_returns_buffers_does_not_set_them() -> None:
    """Honest clients keep their statistics, as in FedBN."""
    honest = client(lambda m, a, s: reply(m, {name: a[name] for name in target()}, s))
    everyone = dict.fromkeys(range(1, CLIENTS), honest)
    model = numpy(train(Robust(FedAvg(), f=1), grid(hostile=everyone), 1, initial(**BATCH_NORM)).arrays)
    for name, values in BATCH_NORM.items():
        np.testing.assert_array_equal(model[name], values)


def test_a_buffer_that_is_not_finite_is_malformed() -> None:
    def poisoned(message, arrays, metrics):
        return reply(message, arrays | {"norm.running_var": np.full(3, np.nan, np.float32)}, metrics)

    robust = Robust(FedAvg(), "median")
    train(robust, grid(hostile={1: client(poisoned)}), 1, initial(**BATCH_NORM))
    assert robust.audit[0].rejected == (Rejection(101, "array 'norm.running_var' holds 3 NaN or Inf"),)


def test_half_precision_models_keep_their_dtype() -> None:
    def half(message, arrays, metrics):
        return reply(message, {name: values.astype(np.float16) for name, values in arrays.items()}, metrics)

    zeros = record({name: np.zeros(values.shape, np.float16) for name, values in target().items()})
    result = train(Robust(FedAdam(), "median"), grid(hostile=dict.fromkeys(range(CLIENTS), client(half))), 1, zeros)
    assert {values.dtype for values in numpy(result.arrays).values()} == {np.dtype(np.float16)}
