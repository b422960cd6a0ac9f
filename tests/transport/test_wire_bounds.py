"""A frame at each limit of the wire passes, and one beyond it is refused by its sender and by its receiver."""

import pickle

import msgspec
import numpy as np
import pytest
import torch

from byzflow.errors import ActorError, WireError
from byzflow.transport import wire
from byzflow.transport.address import parse_address
from byzflow.transport.link import Frame
from byzflow.transport.objects import MIN_OUT_OF_BAND_BYTES, pickle_frame, pickle_whole
from byzflow.transport.wire import PREFIX, Limits

WIDE = Limits()


def encode_value(value, limits=WIDE):
    head, bodies, offsets = wire.encode_frame(Frame("kind", 1, value), 0, limits)
    return head, b"".join(wire.pad_arrays(bodies, offsets, PREFIX.unpack_from(head)[2]))


def decode_value(head, body, limits=WIDE):
    _, body_bytes = wire.read_lengths(head[: PREFIX.size], limits)
    header = wire.read_header(head[PREFIX.size :], body_bytes, limits)
    return wire.decode_frame(header, np.frombuffer(bytearray(body), np.uint8)).body


def nest_tuples(depth):
    return (nest_tuples(depth - 1),) if depth else None


@pytest.mark.parametrize(
    ("value", "name", "size", "unit"),
    [
        ("x" * 100, "header", len(encode_value("x" * 100)[0]) - PREFIX.size, "bytes of header"),
        (np.zeros(16), "body", 128, "bytes of arrays"),
        ([np.zeros(1), np.zeros(1)], "arrays", 2, "2 arrays"),
        ([np.zeros(1), np.zeros((1, 1, 1))], "dims", 3, "dimensions"),
        (np.zeros((0, 3, 5)), "body", 15, "columns"),
    ],
)
def test_both_sides_keep_each_limit(value, name, size, unit):
    at_limit = Limits(**{name: size})
    np.testing.assert_equal(decode_value(*encode_value(value, at_limit), at_limit), value)
    lower = Limits(**{name: size - 1})
    with pytest.raises(WireError, match=unit):
        encode_value(value, lower)
    with pytest.raises(WireError, match=unit):
        decode_value(*encode_value(value), lower)


def test_a_value_is_nested_at_most_100_deep():
    assert decode_value(*encode_value(nest_tuples(100))) == nest_tuples(100)
    for value in (nest_tuples(101), {"key": nest_tuples(100)}):
        with pytest.raises(WireError, match="100 values"):
            encode_value(value)


@pytest.mark.parametrize(
    "value", [torch.zeros(1, dtype=torch.complex64), torch.eye(2).to_sparse(), np.zeros(1, ">f4"), np.array(["a"]), {1}]
)
def test_other_values_than_plain_arrays_are_not_sent(value):
    with pytest.raises(WireError, match="cannot be sent"):
        encode_value(value)


def forge_head(value=None, arrays=(), body_bytes=0, magic=wire.MAGIC):
    header = msgspec.msgpack.encode([0, "kind", 1, value, [[dtype, shape, False] for dtype, shape in arrays]])
    return PREFIX.pack(magic, len(header), body_bytes) + header


def forge_tuples(depth):
    return msgspec.msgpack.Ext(wire.TUPLE, msgspec.msgpack.encode([forge_tuples(depth - 1)])) if depth else None


ARRAY = msgspec.msgpack.Ext(wire.ARRAY, bytes(2))


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (forge_head(magic=b"GET "), "do not begin with a frame"),
        (forge_head(ARRAY, [("object", [1])], 64), "dtype 'object'"),
        (forge_head(ARRAY, [("uint8", [-1, -1])], 64), r"shape \[-1, -1\]"),
        (forge_head(ARRAY, [("uint8", [65])], 64), "not as long"),
        (forge_head(ARRAY, [("uint8", [64])], 128), "not as long"),
        (forge_head(ARRAY, [("uint8", [wire.MAX_EMPTY_ROWS + 1, 0])]), "rows of an empty"),
        (forge_head(None, [("uint8", [1])], 64), "all of the arrays"),
        (forge_head(ARRAY), "malformed value"),
        (forge_head(msgspec.msgpack.Ext(9, b"")), "extension 9"),
        (forge_head(forge_tuples(101)), "101 values"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_malformed_frame_is_refused_with_its_reason(head, reason):
    with pytest.raises(WireError, match=reason):
        decode_value(head, bytes(128))


@pytest.mark.parametrize("url", ["udp://a:1", "tcp://:1", "tcp://a", "tcp://a:65536", "tcp://a:1/b", "tcp://a:1?b"])
def test_an_address_is_only_a_scheme_a_host_and_a_port(url):
    assert parse_address("tcp://a:65535") == ("a", 65535)
    with pytest.raises(ActorError, match="invalid address"):
        parse_address(url)


@pytest.mark.parametrize(("size", "count"), [(MIN_OUT_OF_BAND_BYTES - 1, 0), (MIN_OUT_OF_BAND_BYTES, 1)])
def test_only_large_buffers_travel_beside_the_pickle(size, count):
    _, buffers = pickle_frame(Frame("kind", 1, pickle.PickleBuffer(bytes(size))))
    assert len(buffers) == count


def test_a_whole_value_is_pickled_with_its_tensors():
    assert pickle.loads(pickle_whole({"a": torch.ones(1)}))["a"].tolist() == [1]
