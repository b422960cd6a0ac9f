"""Safe reading of an array that a peer sent, with known shape and dtype.

Flower sends each array as a .npy file. `Array.numpy()` trusts the file's header and allocates as much memory as it asks
for. This file allocates nothing. The header must name the expected shape and dtype, and the data must have exactly the
matching length. The result is a read-only view of the bytes.
"""

import ctypes
import io
import math
import mmap
import re
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Array
from numpy.typing import NDArray

from byzflow_flower.arrays.records import make_array

MAGIC = b"\x93NUMPY"
MAX_HEADER_BYTES = 10_000  # numpy's own limit
TEXT_STARTS = {1: 10, 2: 12}  # in a header, by the version of the format
MIN_MAPPED_BYTES = 32 << 20  # glibc maps fresh pages for each such block, and reuses smaller ones

# The header that np.save writes. All others, such as structured types, are rejected without being evaluated.
HEADER_PATTERN = re.compile(
    rb"\{'descr': '(?P<descr>[<>|=]?[?biufcmMOSUV]\d{0,4})', 'fortran_order': (?P<fortran>True|False), "
    rb"'shape': \((?P<shape>(?:\d{1,20}(?:, ?\d{1,20})*)?,?) ?\),? ?\}\s*"
)

# Python's C API lets the creator of such bytes fill them before anybody else sees them.
_allocate_bytes = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)


class BadArray(ValueError):
    """Raised when the bytes are not the expected array. The message gives a short reason."""


def read_array(array: Array, shape: tuple[int, ...], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return the array of exactly this shape and dtype, as a read-only view of its bytes.

    Floats of another width are converted into a copy; values that do not fit become Inf. Raises BadArray if it is
    another array, or no array at all. Never allocates memory of a size that the peer can choose.
    """
    if array.stype != "numpy.ndarray":
        raise BadArray(f"is serialised as {array.stype[:40]!r}, not as numpy.ndarray")
    text = _cut_header(array.data)
    header, needed, is_native = _match_header(text, shape, dtype)
    if len(array.data) - len(text) != needed:
        raise BadArray(f"holds {len(array.data) - len(text)} bytes, its shape needs {needed}")
    if not needed:
        return np.empty(shape, dtype)
    values = np.ndarray(shape, header.dtype, array.data, len(text), None, "F" if header.fortran else "C")
    if is_native:
        return values
    with np.errstate(over="ignore"):  # a peer's values are checked elsewhere, without warnings
        return values.astype(dtype)


@lru_cache(maxsize=256)  # each client sends the same headers
def _match_header(text: bytes, shape: tuple[int, ...], dtype: np.dtype[Any]) -> tuple[_Header, int, bool]:
    """Return the fields of a header that fits, the bytes that must follow it, and whether they need no conversion."""
    header = _parse_header(text)
    is_native = header.dtype == make_native(dtype)
    is_convertible = is_native or (_is_float(header.dtype) and _is_float(dtype))
    if not is_convertible and make_native(header.dtype) != make_native(dtype):
        raise BadArray(f"is {header.dtype}, {dtype} was sent")
    if header.shape != shape:
        raise BadArray(f"has shape {str(header.shape)[:60]}, {shape} was sent")
    return header, math.prod(shape) * header.dtype.itemsize, is_native


def read_numeric(array: Array) -> NDArray[Any]:
    """Return an array of numbers with the shape and dtype in its header. Raises BadArray as `read_array` does."""
    header = _parse_header(_cut_header(array.data))
    if header.dtype.kind not in "fiu" or header.dtype.itemsize > 8 or len(header.shape) > 32 or 0 in header.shape:
        raise BadArray("holds no real numbers")
    return read_array(array, header.shape, header.dtype)


def read_dtype(array: Array) -> np.dtype[Any]:
    """Return the dtype in the header. Raises BadArray."""
    return _parse_header(_cut_header(array.data)).dtype


def read_converted(array: Array, shape: tuple[int, ...], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return `read_array`, also for integers in place of floats, and for other numbers that `dtype` holds exactly."""
    returned = read_dtype(array)
    if returned == dtype or returned.kind not in "fiub" or returned.itemsize > 8:
        return read_array(array, shape, dtype)
    values = read_array(array, shape, returned)
    with np.errstate(all="ignore"):
        converted = values.astype(dtype)
    if dtype.kind != "f" and not np.array_equal(converted, values):
        raise BadArray(f"is {returned}, {dtype} was sent")
    return converted


def make_native(dtype: np.dtype[Any]) -> np.dtype[Any]:
    return dtype if dtype.isnative else dtype.newbyteorder("=")


def _is_float(dtype: np.dtype[Any]) -> bool:
    return dtype.kind == "f" and dtype.itemsize <= 8


def encode_array(values: NDArray[Any]) -> Array:
    """Return the array as Flower sends it. The numbers are copied once; np.save and a buffer copy them twice."""
    values = np.asarray(values, order="C")
    if values.nbytes >= MIN_MAPPED_BYTES:
        array, address = allocate_array(values)
        ctypes.memmove(address, values.ctypes.data, values.nbytes)
        return array
    name, header = _encode_header(values.dtype, values.shape)
    return make_array(name, values.shape, "numpy.ndarray", b"".join((header, values.data)))


def allocate_array(like: NDArray[Any]) -> tuple[Array, int]:
    """Return an array of the same shape and dtype, and the address of its numbers, which the caller must all write."""
    name, header = _encode_header(like.dtype, like.shape)
    data = _allocate_bytes(None, len(header) + like.nbytes)
    address = np.frombuffer(data, np.uint8).ctypes.data
    if len(data) >= MIN_MAPPED_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):
        # As NumPy does for its own arrays. Faults of small pages take four times as long as the copy.
        first_page = ctypes.c_void_p(address + -address % mmap.PAGESIZE)
        ctypes.CDLL(None).madvise(first_page, ctypes.c_size_t(len(data) - mmap.PAGESIZE), mmap.MADV_HUGEPAGE)
    ctypes.memmove(address, header, len(header))
    return make_array(name, like.shape, "numpy.ndarray", data), address + len(header)


@lru_cache(maxsize=1024)
def _encode_header(dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[str, bytes]:
    """Return the name of the dtype, which NumPy is slow to format, and the start of the file."""
    file = io.BytesIO()
    np.lib.format.write_array_header_1_0(file, {"descr": dtype.str, "fortran_order": False, "shape": shape})
    return str(dtype), file.getvalue()


class _Header(NamedTuple):
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    fortran: bool


def _cut_header(data: bytes) -> bytes:
    """Return all bytes before the first number."""
    if not isinstance(data, bytes) or not data.startswith(MAGIC) or len(data) < 10 or data[6] not in TEXT_STARTS:
        raise BadArray("is not a .npy file")
    text_start = TEXT_STARTS[data[6]]
    end = text_start + int.from_bytes(data[8:text_start], "little")
    if end > len(data) or end > MAX_HEADER_BYTES:
        raise BadArray("is cut off inside its header")
    return data[:end]


@lru_cache(maxsize=256)  # most arrays share a few headers
def _parse_header(text: bytes) -> _Header:
    header = HEADER_PATTERN.fullmatch(text, TEXT_STARTS[text[6]])
    if header is None:
        raise BadArray("has a header that np.save does not write")
    shape = tuple(int(size) for size in header["shape"].decode().split(",") if size.strip())
    descr = header["descr"].decode()
    try:
        dtype = np.dtype("O" if "O" in descr else descr)
    except TypeError, ValueError:
        raise BadArray(f"has the unknown dtype {descr!r}") from None
    return _Header(dtype, shape, header["fortran"] == b"True")
