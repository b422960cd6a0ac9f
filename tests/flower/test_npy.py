"""Reading a peer's bytes: what np.save writes is read without a copy, everything else is refused."""

import io
import random
import tracemalloc

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord

from byzflow_flower.arrays.npy import MIN_MAPPED_BYTES, BadArray, encode_array, read_array
from byzflow_flower.arrays.records import copy_arrays


def to_flower_array(data: bytes, stype: str = "numpy.ndarray") -> Array:
    return Array("float32", (2, 3), stype, data)


def to_npy_bytes(values: np.ndarray, version: tuple[int, int] | None = None) -> bytes:
    file = io.BytesIO()
    np.lib.format.write_array(file, values, version)
    return file.getvalue()


VALUES = np.arange(6, dtype=np.float32).reshape(2, 3)


@pytest.mark.parametrize(
    "values",
    [
        VALUES,
        np.asfortranarray(VALUES),
        VALUES.astype(">f4"),
        VALUES.astype(np.float16),
        VALUES.astype(np.float64),
        VALUES.astype(np.int64),
        VALUES > 2,
        np.float32(3.5).reshape(()),
        np.arange(5, dtype=np.uint8),
        np.zeros((0, 4), np.float32),
        np.arange(24, dtype=np.float32).reshape(2, 3, 2, 2),
    ],
    ids=lambda values: f"{values.dtype.str}{values.shape}",
)
@pytest.mark.parametrize("version", [(1, 0), (2, 0)])
def test_reads_what_numpy_saves(values: np.ndarray, version: tuple[int, int]) -> None:
    result = read_array(to_flower_array(to_npy_bytes(values, version)), values.shape, values.dtype.newbyteorder("="))
    np.testing.assert_array_equal(result, values)
    assert result.dtype == values.dtype.newbyteorder("=")


def test_reads_what_flower_makes() -> None:
    result = read_array(Array(VALUES), (2, 3), np.dtype(np.float32))
    np.testing.assert_array_equal(result, VALUES)
    assert not result.flags.writeable  # the peer's own bytes, not a copy


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("length", range(len(to_npy_bytes(VALUES))))
def test_refuses_every_truncation(length: int) -> None:
    with pytest.raises(BadArray):
        read_array(to_flower_array(to_npy_bytes(VALUES)[:length]), (2, 3), np.dtype(np.float32))


def test_refuses_bytes_at_the_end() -> None:
    with pytest.raises(BadArray, match=r"25 bytes.*needs 24"):
        read_array(to_flower_array(to_npy_bytes(VALUES) + b"x"), (2, 3), np.dtype(np.float32))


def make_npy_with_header(text: str, version: int = 1) -> bytes:
    return b"\x93NUMPY" + bytes([version, 0]) + len(text).to_bytes(2, "little") + text.encode() + bytes(24)


@pytest.mark.parametrize(
    "data",
    [
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (2, 3), }", version=3),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (2, -3), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (2, 3 * 1), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': ([2], 3), }"),
        make_npy_with_header("{'descr': '<f9', 'fortran_order': False, 'shape': (2, 3), }"),
        make_npy_with_header("{'descr': ('<f4', (2,)), 'fortran_order': False, 'shape': (3,), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': 0, 'shape': (2, 3), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (2, 3), 'more': 1}"),
        make_npy_with_header("__import__('os').abort()"),
        make_npy_with_header("(" * 4000),
        make_npy_with_header("-" * 9000 + "1"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (" + "1, " * 3000 + "), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (" + "9" * 5000 + ",), }"),
        make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (" + "1" * 20 + "x"),
    ],
)
def test_refuses_other_headers(data: bytes) -> None:
    with pytest.raises(BadArray) as refused:
        read_array(to_flower_array(data), (2, 3), np.dtype(np.float32))
    assert len(str(refused.value)) < 200


def test_other_serialisations_are_refused() -> None:
    with pytest.raises(BadArray, match="serialised as 'pickle'"):
        read_array(to_flower_array(to_npy_bytes(VALUES), "pickle"), (2, 3), np.dtype(np.float32))


def test_a_header_cannot_force_an_allocation() -> None:
    data = make_npy_with_header("{'descr': '<f4', 'fortran_order': False, 'shape': (100000000, 1), }")
    tracemalloc.start()
    with pytest.raises(BadArray):
        read_array(to_flower_array(data), (2, 3), np.dtype(np.float32))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 100_000  # Array.numpy() would reserve 400 MB


def test_random_damage_is_refused_or_harmless() -> None:
    rng = random.Random(0)
    whole = to_npy_bytes(VALUES)
    refused = 0
    for _ in range(3000):
        data = bytearray(whole)
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            result = read_array(to_flower_array(bytes(data)), (2, 3), np.dtype(np.float32))
        except BadArray:
            refused += 1
        else:
            assert (result.shape, result.dtype) == ((2, 3), np.float32)
    assert 1000 < refused < 3000


def test_an_array_without_its_constructor_is_one_of_flower() -> None:
    values = np.arange(6, dtype=np.float32).reshape(2, 3)
    record = ArrayRecord({"w": Array(values)})
    for array in (encode_array(values), copy_arrays(record)["w"]):
        assert array is not record["w"]
        assert (array, array.object_id) == (record["w"], record["w"].object_id)
        array.data = Array(values + 1).data
        assert array.object_id != record["w"].object_id


@pytest.mark.parametrize("surplus", [-1, 0])
@pytest.mark.parametrize("order", ["C", "F"])
def test_a_large_array_has_the_bytes_of_flower(surplus: int, order: str) -> None:
    values = np.arange(MIN_MAPPED_BYTES // 4 + 2 * surplus, dtype=np.int32).reshape(2, -1)
    assert encode_array(np.asarray(values, order=order)) == Array(values)
