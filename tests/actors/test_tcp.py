"""Workers over TCP: the backend contract, authentication, and malformed frames."""

import asyncio
import os
import random
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, resolve, spawn
from byzflow.actors.conformance import CHECKS, Account, _run_check, echo
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import ActorError, WireError, WorkerDied
from byzflow.transport.handshake import PROTOCOL
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from byzflow.transport.wire import PREFIX, Header, Limits
from tests.actors.tcp_server import run_actor_server
from tests.campaigns import fuzz
from tests.campaigns.frames import pack_raw_header, parse_frame, serialize_frame
from tests.campaigns.fuzz import ALLOWLIST


@pytest.fixture(scope="module")
def key_folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A server, a client that it trusts, and a stranger that knows the server but is not known to it."""
    root = tmp_path_factory.mktemp("keys")
    keys = {name: Keys.new(name, root / name) for name in ("server", "client", "stranger")}
    keys["server"].trust("client", keys["client"].certificate)
    for name in ("client", "stranger"):
        keys[name].trust("server", keys["server"].certificate)
    return {name: peer_keys.folder for name, peer_keys in keys.items()}


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "TLS"])
def test_contract(encrypted: bool, key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with run_actor_server(keys=key_folders["server"] if encrypted else None) as server:
            options = {"keys": key_folders["client"]} if encrypted else {}
            for check in CHECKS:
                await _run_check(check, lambda: resolve(server.url, **options), {})
            assert not server.refused

    asyncio.run(main())


@pytest.mark.slow
def test_untrusted_peers_are_refused(key_folders: dict[str, Path], tmp_path: Path) -> None:
    async def main() -> None:
        async with run_actor_server(keys=key_folders["server"]) as server:
            for options, pattern in (
                ({"keys": key_folders["stranger"]}, "not trust this side"),
                ({}, "may not trust this side's key|cannot be reached"),
            ):
                worker = TcpBackend(server.host, server.port, **options)
                with pytest.raises(ActorError, match=pattern):
                    await worker.start("w")
            distrusting_keys = Keys.new("client2", tmp_path / "client2")  # does not trust the server
            distrusting_keys.trust("other", key_folders["stranger"] / "own.crt")
            with pytest.raises(ActorError, match="untrusted certificate"):
                await TcpBackend(server.host, server.port, keys=distrusting_keys.folder).start("w")
            assert server.serving == 0
            worker = TcpBackend(server.host, server.port, keys=key_folders["client"])  # others go on
            await worker.start("w")
            assert await worker.call(echo, (1,)) == 1
            await worker.close()

    asyncio.run(main())


@pytest.mark.slow
def test_names_outside_the_allowlist_do_not_run() -> None:
    async def main() -> None:
        async with run_actor_server() as server:
            worker = TcpBackend(server.host, server.port)
            await worker.start("w")
            for fn in ("os:system", "builtins:eval", os.system, "byzflow.actors.conformance:os"):
                with pytest.raises(ActorError, match="may not be run here"):
                    await worker.call(fn, ("true",))
            with pytest.raises(ActorError, match=r"byzflow\.remote"):
                await worker.call(lambda: 1)
            with pytest.raises(ActorError, match="cannot be sent"):
                await worker.call(echo, (object(),))
            assert await worker.call("byzflow.actors.conformance:echo", (2,)) == 2
            await worker.close()

    asyncio.run(main())


def test_other_hosts_need_keys() -> None:
    with pytest.raises(ActorError, match=r"10\.0\.0\.1.*keys=DIR"):
        TcpBackend("10.0.0.1", 7000)
    with pytest.warns(UserWarning, match="neither encrypted nor authenticated"):
        TcpBackend("10.0.0.1", 7000, plain=True)
    with pytest.raises(ActorError, match="invalid address"):
        resolve("tcp://nowhere")


@pytest.mark.slow
def test_a_restarted_server_is_found_again(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with run_actor_server(keys=key_folders["server"]) as first:
            port = first.port
            config = ActorPoolConfig(first.url, 2, options={"keys": key_folders["client"]})
            pool = ActorPool([config], max_restarts=5)
            assert await pool.run_many([SubTask(echo, (k,)) for k in range(10)]) == list(range(10))
        async with ActorServer(f"tcp://127.0.0.1:{port}", keys=key_folders["server"], allow=ALLOWLIST):
            tasks = [SubTask(echo, (k,), max_retries=5) for k in range(10)]
            assert await pool.run_many(tasks) == list(range(10))
            await pool.shutdown()
        with pytest.raises(ActorError, match=r"cannot be reached.*actor-server"):
            await TcpBackend("127.0.0.1", port).start("w")

    asyncio.run(main())


@pytest.mark.slow
def test_objects_go_with_their_connection() -> None:
    async def main() -> None:
        async with run_actor_server() as server:
            async with await spawn(Account, 5.0, backend=server.url) as account:
                assert await account.add(1.0) == 6.0
                assert server.serving == 1
            async with asyncio.timeout(300):
                while server.serving:
                    await asyncio.sleep(0.02)
            with pytest.raises(WorkerDied):
                await account.add(1.0)

    asyncio.run(main())


@pytest.mark.slow
def test_large_arrays_cross_in_both_directions() -> None:
    async def main() -> None:
        async with run_actor_server() as server:
            worker = TcpBackend(server.host, server.port)
            await worker.start("w")
            x = torch.randn(3_000_001)
            results = await asyncio.gather(*(worker.call(echo, (x + k,)) for k in range(4)))
            assert all(torch.equal(result, x + k) for k, result in enumerate(results))
            await worker.close()

    asyncio.run(main())


# --------------------------------------------------------------------------------------- the bytes themselves

wire_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text() | st.integers(-9, 9), inner, max_size=4)
    | st.tuples(inner, inner),
    max_leaves=20,
)  # fmt: skip


@pytest.mark.slow
@given(wire_values, st.text(max_size=20), st.integers(0, 2**63))
@settings(max_examples=200, deadline=None, derandomize=True, database=None)
def test_values_come_back(value: Any, kind: str, number: int) -> None:
    assert parse_frame(serialize_frame(Frame(kind, number, value))) == Frame(kind, number, value)


def test_unsupported_values_are_refused_before_sending() -> None:
    for value in (object(), {1, 2}, 1j, 2**70, torch.ones(2).to_sparse(), np.array(["a"]), np.array([None]), echo):
        with pytest.raises(WireError, match="cannot be sent"):
            serialize_frame(Frame("x", 1, value))
    nested: list[Any] = []
    nested.append(nested)
    with pytest.raises(WireError):
        serialize_frame(Frame("x", 1, nested))
    with pytest.raises(WireError, match=r"1000\d\d bytes of header.*65536"):
        serialize_frame(Frame("x", 1, "a" * 100_000))
    with pytest.raises(WireError, match="arrays; the limit is 4096"):
        serialize_frame(Frame("x", 1, [np.zeros(1, np.int8)] * 5000), limits=Limits(header=1 << 20))


HOSTILE_BYTES: dict[str, Callable[[], bytes]] = {
    "another program": lambda: b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    "an endless header": lambda: PREFIX.pack(b"bzf1", 2**32 - 1, 0),
    "an endless body": lambda: PREFIX.pack(b"bzf1", 10, 2**63),
    "no header": lambda: PREFIX.pack(b"bzf1", 0, 0),
    "not msgpack": lambda: pack_raw_header(b"\xc1\xff\xff"),
    "not text": lambda: pack_raw_header(b"\x95\x00\xa1\xff\x00\xc0\x90"),
    "too many fields": lambda: pack_raw_header([0, "x", 1, None, [], 7]),
    "too few fields": lambda: pack_raw_header([0, "x"]),
    "a deep header": lambda: pack_raw_header(b"\x91" * 60_000 + b"\xc0"),
    "a deep value": lambda: pack_raw_header(b"\x95\x00\xa1x\x01" + b"\x91" * 50_000 + b"\xc0\x90"),
    "a negative shape": lambda: pack_raw_header([0, "x", 1, None, [["float32", [-1], True, False]]], 0),
    "a shape that overflows": lambda: pack_raw_header(
        [0, "x", 1, None, [["float32", [2**62, 2**62, 0], True, False]]], 0
    ),
    "shapes that do not fit": lambda: pack_raw_header([0, "x", 1, None, [["float32", [100], True, False]]], 64),
    "a strange dtype": lambda: pack_raw_header([0, "x", 1, None, [["object", [1], False, False]]], 64),
    "many dimensions": lambda: pack_raw_header([0, "x", 1, None, [["uint8", [1] * 99, True, False]]], 64),
    "a replay": lambda: serialize_frame(Frame("handshake", 1, [PROTOCOL, "w", "actors", 0.0, b"n"])) * 2,
    "a frame from later": lambda: serialize_frame(
        Frame("handshake", 1, [PROTOCOL, "w", "actors", 0.0, b"n"]), sequence=5
    ),
    "arrays before a handshake": lambda: serialize_frame(Frame("handshake", 1, [PROTOCOL, torch.zeros(9)])),
    "a gigabyte before a handshake": lambda: PREFIX.pack(b"bzf1", 10, 1 << 30),
    "an array that is not there": lambda: pack_raw_header([0, "x", 1, msgspec.msgpack.Ext(1, b"\x07"), []]),
    "an unknown extension": lambda: pack_raw_header([0, "x", 1, msgspec.msgpack.Ext(99, b"\x07"), []]),
    "a mapping of lists": lambda: pack_raw_header([0, "x", 1, msgspec.msgpack.Ext(3, b"\x91\x92\x90\x90"), []]),
}


@pytest.mark.slow
def test_hostile_bytes_end_their_link_and_are_counted() -> None:
    async def main() -> None:
        async with run_actor_server() as server:
            honest = TcpBackend(server.host, server.port)
            await honest.start("honest")
            for k, (name, data) in enumerate(HOSTILE_BYTES.items(), 1):
                reader, writer = await asyncio.open_connection(server.host, server.port)
                writer.write(data())
                with suppress(ConnectionError):
                    await asyncio.wait_for(reader.read(), 300)  # to the end of the connection
                writer.close()
                assert await honest.call(echo, (name,)) == name
                refusal_count = sum(sum(reasons.values()) for reasons in server.refused.values())
                assert refusal_count == k, f"{name}: {server.refused}"
            await honest.close()

    asyncio.run(main())


def make_array_reference(number: int) -> Any:
    return msgspec.msgpack.Ext(1, bytes([number]))


SMALL_ARRAY, LARGE_ARRAY = ["uint8", [1], True, False], ["uint8", [1 << 20], True, False]


@pytest.mark.parametrize(
    "value",
    [
        None,
        make_array_reference(0),
        [make_array_reference(0), make_array_reference(0)],
        {"k": make_array_reference(0)},
        [{"k": [make_array_reference(0)]}],
    ],
)
def test_a_small_array_cannot_keep_the_memory_of_large_ones(value: Any) -> None:
    """Who counts the bytes of what waits counts those of the arrays that the value holds."""
    with pytest.raises(WireError, match=r"not hold all.*arrays"):
        parse_frame(pack_raw_header([0, "x", 1, value, [SMALL_ARRAY, LARGE_ARRAY]], 64 + (1 << 20)))


def test_one_key_twice_cannot_hide_an_array() -> None:
    twice = b"\x82" + (msgspec.msgpack.encode("k") + msgspec.msgpack.encode(make_array_reference(0))) * 2
    for value in (
        msgspec.Raw(twice),
        msgspec.msgpack.Ext(
            3, msgspec.msgpack.encode([["k", make_array_reference(0)], ["k", make_array_reference(1)]])
        ),
    ):
        with pytest.raises(WireError, match=r"not hold all.*arrays"):
            parse_frame(pack_raw_header([0, "x", 1, value, [SMALL_ARRAY, SMALL_ARRAY]], 128))


def test_an_empty_array_has_no_endless_rows() -> None:
    for shape, axis in ([1 << 17, 0], "rows"), ([300, 300, 0], "rows"), ([0, 1 << 31], "columns"):
        with pytest.raises(WireError, match=f"{axis}.*empty array.*limit"):
            parse_frame(pack_raw_header([0, "x", 1, make_array_reference(0), [["uint8", shape, True, False]]]))
    with pytest.raises(WireError, match=r"columns.*empty array.*1000"):
        serialize_frame(Frame("x", 1, torch.empty(0, 2000)), limits=Limits(body=1000))
    for sent in (torch.empty(0, 1000, 1000), torch.empty(()), np.zeros((3, 0))):
        assert parse_frame(serialize_frame(Frame("x", 1, sent))).body.shape == sent.shape


def test_a_worker_that_asks_for_more_than_to_send_is_refused() -> None:
    async def main() -> None:
        async with run_actor_server() as server:
            reader, writer = await asyncio.open_connection(server.host, server.port)
            writer.write(serialize_frame(Frame("invoke", 1, [1, "__class__", [], {}])))
            answer = await asyncio.wait_for(reader.read(), 300)
            assert b"must be a handshake" in answer
            writer.close()

    asyncio.run(main())


@pytest.mark.medium
def test_fuzzed_frames_are_read_or_refused() -> None:
    outcome = fuzz.fuzz_parser(20_000, random.Random(0))
    assert not outcome.faults
    assert outcome.refused.total() > 10_000
    assert outcome.read.total() > 1_000
    assert outcome.median < fuzz.MAX_MEDIAN_REFUSAL_S


@pytest.mark.slow
def test_a_fuzzed_server_refuses_each_bad_connection_once_and_serves_the_honest(
    capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    outcome = asyncio.run(fuzz.fuzz_server(400, random.Random(0)))
    assert not outcome.faults
    assert "Traceback" not in capfd.readouterr().err  # of the server, or of the process of its peers
    assert len(caplog.records) < 40  # one line for each kind of refusal
    assert outcome.refused.total() > 200
    assert outcome.honest > 10


@pytest.mark.slow
def test_wrong_keys_and_none_are_refused_and_counted() -> None:
    outcome = asyncio.run(fuzz.try_false_identities(20))
    assert not outcome.faults
    assert outcome.honest == 20


def test_keys_are_private_and_named(key_folders: dict[str, Path], tmp_path: Path) -> None:
    keys = Keys.open_folder(key_folders["client"])
    assert keys.key.stat().st_mode & 0o777 == 0o600
    assert list(keys.names().values()) == ["server"]
    with pytest.raises(ActorError, match="already exists"):
        Keys.new("again", key_folders["client"])
    for name in ("", "../x", "a b", "x" * 65):
        with pytest.raises(ActorError, match="invalid name"):
            Keys.new(name, tmp_path / "k")
    with pytest.raises(ActorError, match=r"has no own\.key"):
        Keys.open_folder(tmp_path)
    bad = tmp_path / "bad.crt"
    bad.write_text("nothing")
    with pytest.raises(ActorError, match="is not a valid certificate"):
        keys.trust("bad", bad)
    with pytest.raises(ActorError, match="is trusted already, as server"):
        keys.trust("other", key_folders["server"] / "own.crt")
    loose = Keys.new("loose", tmp_path / "loose")
    loose.key.chmod(0o644)
    with pytest.raises(ActorError, match="can be read by others"):
        Keys.open_folder(loose.folder)
    for entry in ("trusted", "trusted/server.crt", "own.crt", "."):  # where another user could add himself
        path, mode = key_folders["client"] / entry, (key_folders["client"] / entry).stat().st_mode
        path.chmod(mode | 0o002)
        with pytest.raises(ActorError, match=r"written by others.*chmod go-w"):
            Keys.open_folder(key_folders["client"])
        path.chmod(mode)
    assert keys.make_tls_context(server=True).minimum_version == ssl.TLSVersion.TLSv1_3


def test_the_header_is_as_documented() -> None:
    data = serialize_frame(Frame("call", 7, [torch.zeros(3)]))
    magic, size, body = struct.unpack(">4sIQ", data[:16])
    assert (magic, body, len(data)) == (b"bzf1", 64, 16 + size + 64)
    header = msgspec.msgpack.decode(data[16 : 16 + size], type=Header)
    assert (header.sequence, header.kind, header.number) == (0, "call", 7)
    assert header.arrays[0].shape == [3]
