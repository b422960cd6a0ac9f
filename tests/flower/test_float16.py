"""Arrays of float16: the bits of numpy's arithmetic, without its slow loops and its overflow."""

from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord

import byzflow
from byzflow_flower.arrays.arithmetic import add_arrays, count_non_finite, subtract_arrays
from byzflow_flower.arrays.sent_model import SentModel
from tests.flower.federation import to_numpy, to_record


class ArrayWithoutFloat16Arithmetic(np.ndarray):
    """An array on whose float16 numbers numpy must not compute."""

    def __array_ufunc__(self, function: Any, method: str, *inputs: Any, **options: Any) -> Any:
        assert self.dtype != np.float16, f"numpy computes {function.__name__} in float16"
        return getattr(function, method)(*map(np.asarray, inputs), **options)


def test_sums_and_differences_have_the_bits_of_numpy() -> None:
    a = np.arange(1 << 16, dtype=np.uint16).view(np.float16).reshape(256, 256)
    b = np.random.default_rng(0).permutation(a.ravel()).reshape(a.shape)
    b.flags.writeable = False
    for x, y in ((a, b), (a.T, b[::-1]), (a[:0], b[:0]), (a[60, 0, ...], b[0, 0, ...])):
        with np.errstate(all="ignore"):
            pairs = [(add_arrays(x, y), np.asarray(x + y)), (subtract_arrays(x, y), np.asarray(x - y))]
        for result, expected in pairs:
            assert (result.dtype, result.shape) == (expected.dtype, expected.shape)
            assert np.array_equal(result, expected, equal_nan=True)
    assert count_non_finite(a) == 2048


def test_the_server_leaves_no_arithmetic_on_a_model_to_numpy() -> None:
    sent = SentModel.from_record(to_record({"weight": np.ones(5, np.float16)}))
    reply = {"weight": np.full(5, 3, np.float16).view(ArrayWithoutFloat16Arithmetic)}
    assert sent.describe_non_finite_update(reply) == ""
    assert sent.compute_update(reply)["weight"].tolist() == [2] * 5
    assert to_numpy(sent.apply_update(reply, {}))["weight"].tolist() == [4] * 5
    assert to_numpy(sent.apply_update_for_strategy(dict(reply), lambda name, array: None))["weight"].tolist() == [4] * 5


@pytest.mark.parametrize("dtype", ["f2", "f8", ">f4"])
def test_the_kernels_never_read_an_array_as_another_dtype(dtype) -> None:
    sent = SentModel.from_record(ArrayRecord({"w": Array(np.ones((3, 70), np.float32))}))
    values = np.arange(210).reshape(3, 70)
    replies = [{"w": np.asfortranarray(values + shift, dtype)} for shift in range(3)]
    assert np.array_equal(byzflow.aggregate("median", sent.view_updates(replies, ["w"]))["w"], values)
