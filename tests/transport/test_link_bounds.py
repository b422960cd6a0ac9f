"""What one peer may take of a link or a hub: memory, time, connections and lines of the log."""

import asyncio
import os
import socket
import ssl
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from byzflow.errors import ActorError, LinkClosed, WireError
from byzflow.transport import arena, handshake, hub, memory_link, quota, socket_link
from byzflow.transport.buffers import MIN_POOLED_BYTES, BufferPool
from byzflow.transport.handshake import PROTOCOL
from byzflow.transport.hub import MAX_LOGGED_REASONS, Accounts
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame, MemoryLink
from byzflow.transport.strangers import IncomingHandshake, PendingHandshakes
from byzflow.transport.stream_link import StreamLink
from byzflow.transport.wire import Limits
from tests.transport.recorded_links import RecordingTransport, encode_bytes, feed_bytes, make_link
from tests.virtual_time import run_in_virtual_time


@pytest.mark.parametrize("sequence", [0, 2])
def test_a_repeated_or_skipped_frame_ends_the_link(sequence):
    async def run():
        link, transport = make_link()
        feed_bytes(link, encode_bytes(Frame("a", 1), 0) + encode_bytes(Frame("b", 1), sequence))
        assert transport.is_aborted
        assert (await link.recv()).kind == "a"
        for call in (link.recv(), link.send(Frame("c", 1))):
            with pytest.raises(LinkClosed, match=f"got frame {sequence}, expected 1"):
                await call
        assert sum(link.refused.values()) == 1

    run_in_virtual_time(run())


def test_a_link_reads_at_most_eight_frames_ahead():
    async def run():
        link, transport = make_link()
        pauses = []
        for sequence in range(9):  # the last one was on its way
            feed_bytes(link, encode_bytes(Frame("a", 1), sequence))
            pauses.append(transport.is_paused)
        for _ in range(2):
            await link.recv()
            pauses.append(transport.is_paused)
        return pauses

    assert run_in_virtual_time(run()) == [False] * 7 + [True] * 3 + [False]


def test_a_frame_beyond_the_budget_waits_until_an_earlier_one_is_released():
    async def run():
        link, transport = make_link(budget=128)
        first, second = (encode_bytes(Frame("a", 1, np.zeros(16)), sequence) for sequence in range(2))
        feed_bytes(link, first + second[:-128])
        _, release = await link.lease()
        await asyncio.sleep(100)  # the sender is not to blame for this silence
        assert (transport.is_paused, link.open) == (True, True)
        release()
        assert not transport.is_paused
        feed_bytes(link, second[-128:])
        return await link.recv()

    assert run_in_virtual_time(run()).body.tolist() == [0] * 16


@pytest.mark.parametrize(
    ("first_bytes", "drips", "timeout", "open_s", "reason"),
    [
        (0, False, 0, 14, "silent"),
        (1, True, 0, 14, "too slow"),
        (1000, True, 0, 24, "too slow"),
        (1000, True, 62, 64, "too slow"),
    ],
)
def test_a_silent_or_slow_peer_is_cut_off(first_bytes, drips, timeout, open_s, reason):
    """The body earns 10 s beyond the usual 15. The link looks every 5 s."""

    async def run():
        link, _ = make_link()
        socket_link.allow_slow_frames(link, timeout)
        data = encode_bytes(Frame("a", 1, np.zeros(10 * socket_link.MIN_BYTES_PER_S, np.uint8)), 0)
        feed_bytes(link, data[:first_bytes])
        for second in range(open_s + 7):
            await asyncio.sleep(1)
            assert link.open or second >= open_s
            if drips and link.open:
                feed_bytes(link, data[first_bytes + second :][:1])
        assert (dict(link.refused), link.slow) == ({reason: 1}, True)

    run_in_virtual_time(run())


def test_a_cancelled_send_ends_the_link_whose_frame_it_cut():
    async def run():
        link, transport = make_link()
        transport.write = lambda data: link.pause_writing()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(link.send(Frame("a", 1, np.zeros(1))), 1)
        assert transport.is_aborted

    run_in_virtual_time(run())


def test_a_link_with_keys_refuses_a_peer_without_a_certificate():
    async def run():
        link, transport = make_link(names={})
        assert (link.open, transport.written) == (False, [])

    run_in_virtual_time(run())


def test_a_budget_grants_all_of_it_in_the_order_of_the_requests():
    budget = quota.Budget(10)
    granted = []
    with pytest.raises(WireError, match="11 bytes"):
        budget.acquire(11, list)
    assert budget.acquire(10, list)
    budget.release(4)
    assert [budget.acquire(size, partial(granted.append, size)) for size in (5, 1, 0)] == [False, False, True]
    budget.release(1)
    assert (granted, budget.used) == ([5], 10)
    budget.release(1)
    assert granted == [5, 1]


def test_refusals_fill_neither_the_log_nor_the_memory(caplog):
    accounts = Accounts(0, forget=True)
    for number in range(1002):
        accounts.count(str(number), chr(256 + number))
    assert len(caplog.records) == MAX_LOGGED_REASONS
    assert (len(accounts.refused), len(accounts.refused["others"])) == (1001, 2)
    for number in [*range(21), 1]:
        accounts.count("0", str(number))
    assert (len(accounts.refused["0"]), accounts.refused["0"]["1"]) == (21, 2)
    assert accounts.refused["0"]["other reasons"] == 2


@pytest.mark.parametrize(
    ("limit", "hosts", "aborted"),
    [
        (4, "aab", []),
        (6, "baaaa", [1]),
        (4, "baaa", [1]),
        (6, "abbcdeb", [0]),
        (4, "aabc", []),
        (4, "baacd", [0]),
        (1, "a", []),
        (1, "aa", [0]),
    ],
)
def test_a_new_handshake_replaces_the_oldest_of_its_host_or_of_all(limit, hosts, aborted):
    ended = []
    refused = []
    pending = PendingHandshakes(limit, lambda host, reason: refused.append(host))
    for port, host in enumerate(hosts):
        pending.add_connection((host, port), partial(ended.append, port))
    assert (ended, refused) == (aborted, [hosts[port] for port in aborted])


@pytest.mark.parametrize(("error", "reasons"), [(ssl.SSLCertVerificationError(), [quota.UNTRUSTED]), (None, [])])
def test_a_failed_or_replaced_tls_handshake_gets_no_link(error, reasons):
    async def run():
        refused = []
        transport = RecordingTransport()
        pending = PendingHandshakes(1, lambda *refusal: None)

        async def start_tls(*arguments, **options):
            if error is not None:
                raise error
            pending.remove_connection(transport.get_extra_info("peername"))
            return transport

        asyncio.get_running_loop().start_tls = start_tls
        protocol = IncomingHandshake(None, 1, pytest.fail, pending, lambda peer, reason: refused.append(reason))
        protocol.connection_made(transport)
        await protocol._task
        assert (transport.is_aborted, refused) == (True, reasons)

    run_in_virtual_time(run())


@pytest.mark.parametrize(
    ("protocol", "purpose", "certificate_error", "echo", "reason"),
    [
        (f"{PROTOCOL}9", "actors", "", b"another", "second frame"),
        ("0.1.0", "actors", "", b"", "versions differ"),
        (PROTOCOL, "federation", "", b"", "serves 'actors'"),
        (PROTOCOL, "actors", "has expired", b"", "has expired"),
    ],
)
def test_a_wrong_handshake_is_not_served(protocol, purpose, certificate_error, echo, reason):
    async def run():
        caller, link = MemoryLink.pair()
        link.certificate_error = certificate_error
        await caller.send(Frame("handshake", 1, [protocol, "name", purpose, 0.0, b"nonce"]))
        await caller.send(Frame("ready", 1, echo))
        await handshake.accept_handshake(link, ["actors"], Limits())

    with pytest.raises(ActorError, match=reason):
        run_in_virtual_time(run())


def test_a_recorded_answer_to_a_handshake_is_refused():
    async def run():
        link, server = MemoryLink.pair()
        await server.send(Frame("handshake", 1, [PROTOCOL, 0.0, bytes(16), b"nonce"]))
        await handshake.send_handshake(link, "name", "actors")

    with pytest.raises(ActorError, match="another connection's"):
        run_in_virtual_time(run())


@pytest.mark.parametrize(
    ("peers", "frames", "certificate_error", "refused"),
    [
        ("aab", 0, "", []),
        ("aaa", 0, "", [2]),
        ("aabc", 0, "", [3]),
        ("aabc", 1, "", [0]),
        ("aabc", 1, "has expired", [3]),
    ],
)
def test_a_full_hub_admits_only_a_peer_with_a_higher_score(peers, frames, certificate_error, refused, tmp_path):
    """It has three places, and two for one peer. The last peer has sent `frames` valid frames."""

    async def run():
        server = hub.Hub("tcp://127.0.0.1:0", pytest.fail, keys=Keys(tmp_path), connections=3, each=2)
        links = [make_link()[0] for _ in peers]
        links[-1].frames_in = frames
        links[-1].certificate_error = certificate_error
        for link, peer in zip(links, peers, strict=True):
            link.peer = peer
            server._admit_link(link)
        assert [place for place, link in enumerate(links) if not link.open] == refused
        await server.__aexit__()
        assert not any(link.open for link in links)

    run_in_virtual_time(run())


@pytest.mark.parametrize(("free", "connections", "pending"), [(4000, 1000, 256), (232, 100, 50), (0, 4, 2)])
def test_a_hub_leaves_file_descriptors_for_the_program(free, connections, pending, monkeypatch):
    monkeypatch.setattr(hub, "count_free_descriptors", lambda: free)

    async def run():
        async with hub.Hub("tcp://127.0.0.1:0", pytest.fail, connections=1000) as server:
            return server.connections, server._pending.limit

    assert asyncio.run(run()) == (connections, pending)


@pytest.mark.parametrize(("present", "reason"), [("own.key", "no own.crt:"), ("own.crt", "no own.key:")])
def test_half_a_key_pair_names_the_missing_file(present, reason, tmp_path):
    (tmp_path / present).touch(0o600)
    with pytest.raises(ActorError, match=reason):
        Keys.open_folder(tmp_path)


def test_a_key_folder_needs_no_trusted_peer_and_no_name_leaves_it(tmp_path):
    for name in ("own.key", "own.crt"):
        (tmp_path / name).touch(0o600)
    with pytest.raises(ActorError, match="invalid name"):
        Keys.open_folder(tmp_path).trust("../own", tmp_path / "own.crt")


def test_a_closed_link_in_memory_takes_no_frame():
    async def run():
        link, _ = MemoryLink.pair()
        await link.close()
        await link.send(Frame("a", 1))

    with pytest.raises(LinkClosed):
        run_in_virtual_time(run())


def test_a_stream_link_reads_at_most_eight_frames_ahead_and_ends_for_both_directions():
    async def run():
        sender, receiver = StreamLink("sender"), StreamLink("receiver")
        sent, transport = RecordingTransport(), RecordingTransport()
        sender.connection_made(sent)
        receiver.connection_made(transport)
        for number in range(8):
            assert not transport.is_paused
            await sender.send(Frame("a", number))
            feed_bytes(receiver, sent.written[-1])
        assert transport.is_paused
        assert [(await receiver.recv()).number for _ in range(8)] == list(range(8))
        assert not transport.is_paused
        await receiver.close()
        assert transport.is_aborted
        for call in (receiver.recv(), receiver.send(Frame("a", 1))):
            with pytest.raises(LinkClosed, match="was closed"):
                await asyncio.wait_for(call, 1)

    run_in_virtual_time(run())


@pytest.mark.skipif(not hasattr(socket, "AF_PACKET"), reason="only Linux has the sockets of this link")
def test_a_process_link_moves_what_exceeds_a_message_to_shared_memory(monkeypatch):
    monkeypatch.setattr(memory_link, "MAX_MESSAGE_BYTES", 256)

    async def run():
        sockets = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sender, receiver = (memory_link.ProcessLink(end, "peer") for end in sockets)
        try:
            for value, is_shared in (("x", False), ("x" * 1000, True), (list(np.ones((16, 2048))), True)):
                await sender.send(Frame("a", 1, value))
                np.testing.assert_equal((await receiver.recv()).body, value)
                assert bool(receiver.bytes_in) == is_shared
        finally:
            await sender.close()
            await receiver.close()

    asyncio.run(run())


def test_a_receiver_keeps_a_limited_number_of_large_values_in_their_slots(monkeypatch):
    monkeypatch.setattr(arena, "MAX_LEASED_SLOTS", 2)
    memory = arena.Arena()
    freed = []
    views = []
    mirror = arena.Mirror(freed.append)
    for size in [arena.MIN_LEASED_BYTES - 1] + [arena.MIN_LEASED_BYTES] * 3:
        slot, _ = memory.copy_to_slot([memoryview(bytes(size))])
        mirror.map_slot(slot.number, os.dup(slot.fd))
        views += mirror.get_views(slot.number, [(0, size)])
    memory.close()
    assert freed == [1, 4]
    views.clear()
    assert sorted(freed) == [1, 2, 3, 4]


def test_an_arena_keeps_free_slots_up_to_its_limit(monkeypatch):
    monkeypatch.setattr(arena, "MAX_FREE_BYTES", 2 * arena.MIN_SLOT_BYTES)
    memory = arena.Arena()
    slots = [memory.copy_to_slot([memoryview(b"x")])[0] for _ in range(3)]
    assert [memory.free_slot(slot.number) for slot in slots] == [False, False, True]
    memory.close()


def test_a_pool_keeps_large_buffers_up_to_its_limit():
    pool = BufferPool(keep=2 * MIN_POOLED_BYTES)
    pool.take(MIN_POOLED_BYTES - 1)
    assert pool.free == 0
    leases = [pool.take(MIN_POOLED_BYTES) for _ in range(3)]
    leases.clear()
    assert pool.free == 2 * MIN_POOLED_BYTES


def test_the_rate_of_an_arriving_frame_is_named():
    clock = SimpleNamespace(time=lambda: 2)
    link = SimpleNamespace(_stage="body", _body_length=4e6, _filled=1e6, _frame_started_at=0, _loop=clock)
    assert socket_link.describe_arrival(link) == "25% of 4 MB at 4 Mbit/s"


def test_each_frame_has_its_own_time_and_a_link_sends_a_heartbeat_every_five_seconds():
    async def run():
        link, transport = make_link()
        for sequence in range(5):
            data = encode_bytes(Frame("", 0, np.zeros(1)), sequence)
            for part in (data[:1], data[1:]):
                feed_bytes(link, part)
                await asyncio.sleep(6.1)
        assert (link.open, link.frames_in, link.bytes_in, link._budget.used) == (True, 0, 5 * len(data), 0)
        assert transport.written == [encode_bytes(Frame("", 0), sequence) for sequence in range(13)]

    run_in_virtual_time(run())


@pytest.mark.parametrize(("sent", "is_fault"), [(0, False), (1, True), (-1, True)])
def test_only_a_connection_that_ends_within_a_frame_is_a_fault_and_returns_its_budget(sent, is_fault):
    async def run():
        link, _ = make_link()
        feed_bytes(link, encode_bytes(Frame("a", 1, np.zeros(8)), 0)[:sent])
        link.eof_received()
        link.connection_lost(None)
        assert link._watch.cancelled()
        assert (link.open, link.slow, link.refused.total(), link._budget.used) == (False, is_fault, is_fault, 0)

    run_in_virtual_time(run())


@pytest.mark.parametrize(
    ("frames", "faults", "is_slow", "score"),
    [(500, 0, False, 100), (500, 2, False, 80), (7, 1, True, 2), (0, 50, False, -100)],
)
def test_a_peer_earns_a_point_for_each_frame_and_loses_ten_for_each_fault(frames, faults, is_slow, score):
    accounts = Accounts(0, forget=False)
    link = SimpleNamespace(peer="peer", frames_in=frames, refused={"reason": faults}, slow=is_slow)
    accounts._register_link(link)
    assert accounts.score("peer") == min(frames, 100)
    accounts._unregister_link(link)
    assert (accounts.score("peer"), accounts.links) == (score, {})


def test_the_pause_between_dials_doubles_up_to_a_limit_and_restarts_after_a_lasting_link():
    async def run():
        pauses = []
        lifetimes = [0, 0, 0, 0, 0, 6, 0]

        async def serve(link):
            await asyncio.sleep(lifetimes[len(pauses)])
            return len(pauses) == len(lifetimes) - 1

        async def dial(*arguments, **options):
            return MemoryLink.pair()[0]

        client = hub.Hub(random=SimpleNamespace(uniform=max))
        client.dial = dial
        await client.keep("tcp://127.0.0.1:1", serve, on_trouble=lambda url, error, pause: pauses.append(pause))
        return pauses

    assert run_in_virtual_time(run()) == [0.4, 0.8, 1.6, 3.2, 5, 0.4]


@pytest.mark.parametrize(("clock", "skew"), [(1100.0, 100), (float("nan"), float("inf"))])
def test_a_valid_handshake_sets_the_limits_and_notes_the_skew_of_the_clock(clock, skew, monkeypatch):
    monkeypatch.setattr(handshake, "time", SimpleNamespace(time=lambda: 1000.0))

    async def run():
        caller, link = MemoryLink.pair()
        link.certificate_error = ""
        accepting = asyncio.create_task(handshake.accept_handshake(link, ["actors"], Limits(dims=1)))
        await caller.send(Frame("handshake", 1, [PROTOCOL, "n" * 99, "actors", clock, b"nonce"]))
        await caller.send(Frame("ready", 1, (await caller.recv()).body[-1]))
        await accepting
        return link.said, link.skew, link.limits

    assert run_in_virtual_time(run()) == ("n" * 64, skew, Limits(dims=1))


def test_a_frame_is_late_by_the_time_since_its_first_byte_also_between_two_of_its_parts(monkeypatch):
    monkeypatch.setattr(socket_link, "SILENCE_TIMEOUT_S", 13)

    async def run():
        link, _ = make_link()
        data = encode_bytes(Frame("a", 1), 0)
        feed_bytes(link, data[:1])
        await asyncio.sleep(9)
        feed_bytes(link, data[1:16])  # the rest of the prefix
        await asyncio.sleep(7)
        return dict(link.refused)

    assert run_in_virtual_time(run()) == {"too slow": 1}
