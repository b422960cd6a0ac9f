"""Frames, honest and hostile, for the tests of the wire and for long campaigns."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any

import msgspec
import numpy as np
import torch

from byzflow.errors import WireError
from byzflow.transport.link import Frame
from byzflow.transport.wire import PREFIX, Limits, decode_frame, encode_frame, pad_arrays, read_header, read_lengths

MAGIC = b"bzf1"
SMALL_LIMITS = Limits(body=1 << 20)


def serialize_frame(frame: Frame, sequence: int = 0, limits: Limits = Limits()) -> bytes:  # noqa: B008
    """A frame as the bytes that cross."""
    head, bodies, offsets = encode_frame(frame, sequence, limits)
    return head + b"".join(pad_arrays(bodies, offsets, PREFIX.unpack(head[: PREFIX.size])[2]))


def parse_frame(data: bytes, limits: Limits = Limits()) -> Frame:  # noqa: B008
    """The frame that bytes begin with; a body that is too short is filled up. Raises WireError."""
    size, body = read_lengths(data[: PREFIX.size], limits)
    offset = PREFIX.size + size
    header = read_header(data[PREFIX.size : offset], body, limits)
    return decode_frame(header, np.frombuffer(bytearray(data[offset : offset + body].ljust(body, b"\0")), np.uint8))


def must_be_refused(data: bytes, frame_count: int, limits: Limits = Limits()) -> bool:  # noqa: B008
    """If a link that has taken so many frames must end when these bytes come, and then the connection closes."""
    try:
        while data:
            if len(data) < PREFIX.size:
                return True
            size, body = read_lengths(data[: PREFIX.size], limits)
            if len(data) < PREFIX.size + size:
                return True
            header = read_header(data[PREFIX.size : PREFIX.size + size], body, limits)
            if header.sequence != frame_count or len(data) < PREFIX.size + size + body:
                return True
            offset = PREFIX.size + size
            if header.kind:
                decode_frame(header, np.frombuffer(bytearray(data[offset : offset + body]), np.uint8))
            frame_count, data = frame_count + 1, data[offset + body :]
    except WireError:
        return True
    return False


def pack_raw_header(header: Any, body: int = 0) -> bytes:
    """A prefix and whatever header, plain data or bytes."""
    text = header if isinstance(header, bytes) else msgspec.msgpack.encode(header)
    return PREFIX.pack(MAGIC, len(text), body) + text


@cache
def _encode_empty_arrays(count: int) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode([["int8", [0], False, False]] * count))


def _pack_call_header(k: int, arrays: Any, value: Any = None, body: int = 0) -> bytes:
    return pack_raw_header([k, "call", 1, value, arrays], body)


def _pack_array_header(k: int, dtype: str, shape: list[int]) -> bytes:
    return _pack_call_header(k, [[dtype, shape, True, False]], body=64)


@cache
def _nest_extensions(code: int, depth: int) -> Any:
    """Extensions inside each other: each is cheap to send and must not be dear to open."""
    value: Any = [0, 0]
    for _ in range(depth):
        value = msgspec.msgpack.Ext(code, msgspec.msgpack.encode(value)[:60_000])
    return value


VALID_FRAMES = (
    Frame("call", 7, ["m:f", [1, 2.5, "x", torch.ones(3)], {"a": np.arange(4)}]),
    Frame("create", 1, ["0.1.0", "name"]),
    Frame("result", 3, {"a": (1, [2, (3,)]), "b": b"123"}),
    Frame("deliver", 9, ["news", [torch.zeros(2, 3, dtype=torch.bfloat16), np.zeros((0, 2))], "alice"]),
)


def mutate_bytes(random: Random, data: bytes) -> bytes:
    """One to four changes: a byte, a bit, some bytes less, more, or twice."""
    out = bytearray(data)
    for _ in range(random.randint(1, 4)):
        offset = random.randrange(len(out))
        match random.randrange(5):
            case 0:
                out[offset] = random.randrange(256)
            case 1:
                out[offset] ^= 1 << random.randrange(8)
            case 2:
                del out[offset : offset + random.randint(1, 8)]
            case 3:
                out[offset:offset] = random.randbytes(random.randint(1, 8))
            case 4:
                out[offset:offset] = out[offset : offset + random.randint(1, 16)]
        out = out or bytearray(b"\0")
    return bytes(out)


def _draw_valid_frame(random: Random, k: int) -> bytes:
    return serialize_frame(random.choice(VALID_FRAMES), k)


# What a peer may send in the place of its frame number k, by what is wrong with it.
HOSTILE_GENERATORS: dict[str, Callable[[Random, int], bytes]] = {
    "changed bytes": lambda r, k: mutate_bytes(r, _draw_valid_frame(r, k)),
    "random bytes": lambda r, k: r.randbytes(r.randint(16, 200)),
    "random header": lambda r, k: pack_raw_header(r.randbytes(r.randint(0, 200)), r.choice((0, 64))),
    "cut off": lambda r, k: (data := _draw_valid_frame(r, k))[: r.randrange(1, len(data))],
    "endless header": lambda r, k: PREFIX.pack(MAGIC, r.randint((1 << 16) + 1, 2**32 - 1), 0),
    "endless body": lambda r, k: PREFIX.pack(MAGIC, 10, r.randint((1 << 30) + 1, 2**64 - 1)),
    "replay": lambda r, k: _draw_valid_frame(r, r.randrange(k) if k else 1),
    "from later": lambda r, k: _draw_valid_frame(r, k + r.randint(1, 1000)),
    "deep lists": lambda r, k: _pack_call_header(
        k, [], msgspec.Raw(b"\x91" * r.choice((2000, 9000, 60_000)) + b"\xc0")
    ),
    "deep extensions": lambda r, k: _pack_call_header(
        k, [], _nest_extensions(r.choice((2, 3)), r.choice((1200, 1600, 2000)))
    ),
    "huge shapes": lambda r, k: _pack_array_header(k, "float32", [r.randint(2**20, 2**62)] * r.randint(2, 8)),
    "too long for the body": lambda r, k: _pack_array_header(k, "int8", [r.randint(65, 10**6)]),
    "negative shapes": lambda r, k: _pack_array_header(k, "int8", [-r.randint(1, 99)]),
    "wrong dtype": lambda r, k: _pack_array_header(k, r.choice(("object", "O", "complex64", "<U8", "")), [8]),
    "many arrays": lambda r, k: _pack_call_header(k, _encode_empty_arrays(r.choice((4097, 5000)))),
    "missing array": lambda r, k: _pack_call_header(k, [], msgspec.msgpack.Ext(1, r.randbytes(2))),
    "unknown extension": lambda r, k: _pack_call_header(k, [], msgspec.msgpack.Ext(r.randint(4, 99), r.randbytes(9))),
    "unhashable keys": lambda r, k: _pack_call_header(k, [], msgspec.msgpack.Ext(3, b"\x91\x92\x90\x90")),
}


@dataclass(frozen=True)
class HostileBytes:
    """Bytes, and what is wrong with them."""

    kind: str
    data: bytes


def draw_hostile_bytes(random: Random, sequence: int = 0) -> HostileBytes:
    """Something that a peer might send as its frame of this number; a third of it is an honest frame, changed."""
    kind = "changed bytes" if random.random() < 1 / 3 else random.choice(tuple(HOSTILE_GENERATORS))
    return HostileBytes(kind, HOSTILE_GENERATORS[kind](random, sequence))
