"""Frames as bytes, for peers that are not trusted: a fixed prefix, a small header of plain data, and raw arrays.

    prefix   magic, length of the header, length of the body                                     16 bytes
    header   sequence number, kind, number, value, and dtype and shape of each array      at most 64 KB
    body     the arrays one after the other, each from a multiple of 64 bytes on

Sizes are checked before any memory is allocated, and no byte is ever executed. A value is None, a bool, a number, a
string, bytes, an array or a tensor. Lists, tuples and mappings of values are values, too.
"""

import math
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import msgspec
import numpy as np
import torch

from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.errors import WireError
from byzflow.transport.buffers import compute_aligned_offsets
from byzflow.transport.link import Frame

MAGIC = b"bzf1"
PREFIX = struct.Struct(">4sIQ")
PREFIX_BYTES = PREFIX.size
DTYPES = {
    name: getattr(torch, name)
    for name in ("float64", "float32", "float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8", "bool")
}
DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}
ARRAY, TUPLE, MAPPING = 1, 2, 3  # extension codes in the header
MAX_ARRAYS = 4096  # the decoder knows the limit, and stops before it makes more
# The rows of an array without bytes cost the sender nothing, but each costs time here.
MAX_EMPTY_ROWS = 1 << 16
# A thousand levels of nesting cost milliseconds, and end in a RecursionError.
MAX_DEPTH = 100


@dataclass(frozen=True)
class Limits:
    """The limits of one frame. A body longer than `body` bytes is rejected before any of it is read."""

    header: int = 1 << 16
    body: int = 1 << 30
    arrays: int = MAX_ARRAYS
    dims: int = 8


class _Array(msgspec.Struct, forbid_unknown_fields=True, array_like=True, frozen=True, gc=False):
    dtype: str
    shape: list[int]
    tensor: bool
    requires_grad: bool = False

    @property
    def nbytes(self) -> int:
        """The size in bytes. Python's integers do not overflow."""
        return math.prod(self.shape) * int(DTYPES[self.dtype].itemsize)


class Header(msgspec.Struct, forbid_unknown_fields=True, array_like=True, frozen=True):
    """A frame without its arrays."""

    sequence: int
    kind: str
    number: int
    value: msgspec.Raw
    arrays: Annotated[list[_Array], msgspec.Meta(max_length=MAX_ARRAYS)]

    @property
    def array_slices(self) -> list[slice]:
        """The bytes of each array within the body."""
        sizes = [array.nbytes for array in self.arrays]
        return [slice(at, at + size) for at, size in zip(compute_aligned_offsets(sizes)[0], sizes, strict=True)]


_decoder = msgspec.msgpack.Decoder(Header)


def encode_frame(frame: Frame, sequence: int, limits: Limits) -> tuple[bytes, list[memoryview], list[int]]:
    """Return prefix and header as bytes, the arrays, and the offset of each array in the body.

    Raises WireError for a value that cannot be sent, or that exceeds the limits.
    """
    arrays: list[_Array] = []
    bodies: list[memoryview] = []
    try:
        value = msgspec.Raw(msgspec.msgpack.encode(_to_msgpack(frame.body, arrays, bodies)))
        header = msgspec.msgpack.encode(Header(sequence, frame.kind, frame.number, value, arrays))
    except (TypeError, OverflowError, RecursionError) as error:
        raise WireError(f"this cannot be sent to another machine: {error}") from None
    offsets, end = compute_aligned_offsets([body.nbytes for body in bodies])
    _check_limit(len(header), limits.header, "bytes of header (send long lists and texts as arrays)")
    _check_limit(len(arrays), limits.arrays, "arrays")
    _check_limit(max((len(array.shape) for array in arrays), default=0), limits.dims, "dimensions")
    _check_limit(end, limits.body, "bytes of arrays")
    for array in arrays:
        _check_empty_shape(array, limits)
    return PREFIX.pack(MAGIC, len(header), end) + header, bodies, offsets


def read_lengths(prefix: bytes | bytearray, limits: Limits) -> tuple[int, int]:
    """Return the lengths of header and body from a prefix. Raises WireError."""
    magic, header, body = PREFIX.unpack(prefix)
    if magic != MAGIC:
        raise WireError("the bytes do not begin with a frame: another program, or another version of the wire")
    _check_limit(header, limits.header, "bytes of header")
    _check_limit(body, limits.body, "bytes of arrays")
    return header, body


def read_header(data: bytes | memoryview, body_bytes: int, limits: Limits) -> Header:
    """Decode a header, and check that it fits a body of this length. Raises only WireError."""
    try:
        header = _decoder.decode(data)
        _check_limit(len(header.arrays), limits.arrays, "arrays")
        for array in header.arrays:
            if array.dtype not in DTYPES:
                raise WireError(f"an array of dtype {array.dtype[:20]!r}; known: {', '.join(DTYPES)}")
            _check_limit(len(array.shape), limits.dims, "dimensions")
            if any(size < 0 for size in array.shape):
                raise WireError(f"an array of shape {array.shape}")
            _check_empty_shape(array, limits)
        if compute_aligned_offsets([array.nbytes for array in header.arrays])[1] != body_bytes:
            raise WireError("the arrays are not as long as the body")
    except WireError:
        raise
    except Exception as error:  # msgspec also raises UnicodeDecodeError and RecursionError
        raise WireError(f"malformed header: {type(error).__name__}") from None
    return header


def decode_frame(header: Header, body: np.ndarray[Any, Any]) -> Frame:
    """Return the frame. Its arrays use the memory of `body`, without a copy. Raises WireError."""
    slices = header.array_slices
    try:
        arrays = [_decode_array(array, body[span]) for array, span in zip(header.arrays, slices, strict=True)]
        value = _decode_value(header.value, arrays)
    except WireError:
        raise
    except Exception as error:
        raise WireError(f"malformed value: {type(error).__name__}") from None
    if arrays and len(list_arrays(value)) != len(arrays):  # otherwise one array would keep the memory of all
        raise WireError("the value does not hold all of the arrays")
    return Frame(header.kind, header.number, value)


def _decode_value(data: Any, arrays: list[Any], depth: int = 0) -> Any:
    """Undo `_to_msgpack`, without a recursive closure: it would keep the arrays until the next garbage collection."""
    return msgspec.msgpack.decode(data, ext_hook=partial(_decode_extension, arrays, depth))


def _decode_extension(arrays: list[Any], depth: int, code: int, data: memoryview) -> Any:
    if code == ARRAY:
        return arrays[int.from_bytes(data, "big")]
    if code in (TUPLE, MAPPING):
        _check_limit(depth + 1, MAX_DEPTH, "values inside each other")
        inner = _decode_value(data, arrays, depth + 1)
        return tuple(inner) if code == TUPLE else dict(inner)
    raise WireError(f"unknown extension {code}")


def list_arrays(value: Any) -> list[Any]:
    """Return each array once, however often the value holds it."""
    arrays: dict[int, Any] = {}
    stack = [value]
    while stack:
        item = stack.pop()
        if isinstance(item, torch.Tensor | np.ndarray):
            arrays[id(item)] = item
        if isinstance(item, dict):
            stack += [*item.keys(), *item.values()]
        elif isinstance(item, list | tuple):
            stack += item
    return list(arrays.values())


def _to_msgpack(value: Any, arrays: list[_Array], bodies: list[memoryview], depth: int = 0) -> Any:
    """Replace values that msgpack does not support by extensions."""
    if depth > MAX_DEPTH:
        raise TypeError(f"more than {MAX_DEPTH} values inside each other")
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return value
    if isinstance(value, torch.Tensor):
        if value.dtype not in DTYPE_NAMES or value.layout != torch.strided:
            raise TypeError(f"a tensor of {value.dtype}, {value.layout}")
        arrays.append(_Array(DTYPE_NAMES[value.dtype], list(value.shape), True, value.requires_grad))
        bodies.append(view_as_bytes(value.cpu()).numpy().data)
    elif isinstance(value, np.ndarray):
        if value.dtype.name not in DTYPES or not value.dtype.isnative:
            raise TypeError(f"an array of {value.dtype}")
        arrays.append(_Array(value.dtype.name, list(value.shape), False))
        bodies.append(np.ascontiguousarray(value).reshape(-1).view(np.uint8).data)
    elif isinstance(value, np.generic):
        return value.item()
    elif isinstance(value, Mapping):
        inner = ([_to_msgpack(part, arrays, bodies, depth + 1) for part in pair] for pair in value.items())
        return msgspec.msgpack.Ext(MAPPING, msgspec.msgpack.encode(list(inner)))
    elif isinstance(value, list | tuple):
        items = [_to_msgpack(item, arrays, bodies, depth + 1) for item in value]
        return items if isinstance(value, list) else msgspec.msgpack.Ext(TUPLE, msgspec.msgpack.encode(items))
    else:
        raise TypeError(f"a {type(value).__name__}")
    return msgspec.msgpack.Ext(ARRAY, (len(arrays) - 1).to_bytes(2, "big"))


def _decode_array(array: _Array, data: np.ndarray[Any, Any]) -> Any:
    if array.dtype == "bool":  # bytes other than 0 and 1 are no valid bools
        data = data != 0
    if not array.tensor:
        return data.view(array.dtype).reshape(array.shape)
    dtype = DTYPES[array.dtype]
    flat = torch.from_numpy(data).view(dtype) if data.size else torch.empty(0, dtype=dtype, device="cpu")
    tensor = flat.reshape(array.shape)
    return tensor.requires_grad_() if array.requires_grad and dtype.is_floating_point else tensor


def _check_limit(size: int, limit: int, unit: str) -> None:
    if size > limit:
        raise WireError(f"{size} {unit}; the limit is {limit}")


def _check_empty_shape(array: _Array, limits: Limits) -> None:
    """Limit the other dimensions of an empty array."""
    if 0 in array.shape:
        _check_limit(math.prod(array.shape[: array.shape.index(0)]), MAX_EMPTY_ROWS, "rows of an empty array")
        _check_limit(math.prod(size or 1 for size in array.shape), limits.body, "columns of an empty array")


def pad_arrays(bodies: Sequence[memoryview], offsets: Sequence[int], end: int) -> list[memoryview]:
    """Return the parts of the body in order: the arrays, and the padding between them."""
    parts: list[memoryview] = []
    for body, offset, next_offset in zip(bodies, offsets, [*offsets, end][1:], strict=True):
        parts.append(body)
        if gap := next_offset - offset - body.nbytes:
            parts.append(memoryview(bytes(gap)))
    return parts
