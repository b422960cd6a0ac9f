"""One faulty peer ends nobody else's run, whichever peers get its messages, whenever, and whatever they hold."""

import asyncio
import random
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from byzflow import GossipPeer
from byzflow.actors.mailbox import Message
from byzflow.errors import QuorumLost
from byzflow.peers import loop_peer
from byzflow.peers.links import Address
from byzflow.peers.loop_peer import LoopContract, LoopPeer
from byzflow.peers.module_state import State
from byzflow.records.record import RoundRecord
from byzflow.transport.link import Frame
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink, allow_slow_frames
from byzflow.transport.wire import Limits, encode_frame
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.tiers import weekly_case
from tests.transport.hub_links import wait_until
from tests.virtual_time import run_in_virtual_time

TIMEOUT_S = 600
MIXES = 12
STATE = State(torch.zeros(2), torch.zeros(0, dtype=torch.float64))
DELAYS_S = [0, 0, 1, 0.5 * TIMEOUT_S, 0.99 * TIMEOUT_S, 1.01 * TIMEOUT_S, 3 * TIMEOUT_S, None]


async def call_at_once(function, *arguments):
    return function(*arguments)


async def run_peers(count, f, seed):
    """Return the number of mixes of each healthy peer. Each message of the first f peers has its own delay, or is lost.

    They need no other peer, and never wait.
    """
    loop = asyncio.get_running_loop()
    draw = random.Random(seed)
    addresses = {node: Address("127.0.0.1", 1 + node, "127.0.0.1") for node in range(count)}
    contract = LoopContract("", "", 2)
    peers = {k: LoopPeer(k, addresses, contract, STATE, f=f, timeout=TIMEOUT_S, keys=None) for k in range(f, count)}
    habits = {(sender, receiver): draw.choice(DELAYS_S) for sender in range(f) for receiver in peers}
    longest_epoch_s = draw.choice([0.01, 0.5, 0.95]) * TIMEOUT_S
    answered = set()

    def deliver(sender, receiver, type, value, round, delay_s):
        peer = peers[receiver]
        handler = peer._keep_offer if type in loop_peer.STATE_TYPES else peer.network.handlers[type]
        loop.call_later(delay_s, handler, Message(type, value, sender, round))

    def connect(sender):
        def post(receivers, type, value, round):
            for receiver in peers.keys() & set(receivers):
                deliver(sender, receiver, type, value, round, 0.1)
            if type != loop_peer.TRAINED or (sender, round) in answered:
                return
            answered.add((sender, round))
            for faulty in range(f):
                delay_s = habits[faulty, sender] if draw.random() < 0.7 else draw.choice(DELAYS_S)
                if delay_s is not None:
                    deliver(faulty, sender, type, STATE.list_vectors(), round, delay_s)

        peers[sender].network.lines = dict.fromkeys(set(range(count)) - {sender})
        peers[sender].network.post = post
        peers[sender]._end_round(STATE)

    async def train(peer):
        mixes = 0
        while peer.finished_mixes < MIXES and not peer.is_over:
            await asyncio.sleep(longest_epoch_s * draw.choice([0.1, 0.5, 1]))
            if received := await peer.exchange(STATE):
                await peer.end_mix(received, STATE, RoundRecord(received.round, 0.0, ()))
                mixes += 1
        await peer.finish(STATE)
        return mixes

    for sender in peers:
        connect(sender)
    return await asyncio.gather(*map(train, peers.values()))


@pytest.mark.medium
@pytest.mark.parametrize("seeds", [range(15), weekly_case(range(15, 100))], ids=str)
@pytest.mark.parametrize(("count", "f"), [(3, 1), (4, 1), (5, 1), (5, 2), (7, 2)])
def test_all_healthy_peers_finish_whenever_the_faulty_ones_reach_them(count, f, seeds, monkeypatch):
    monkeypatch.setattr(loop_peer, "time", SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time()))
    monkeypatch.setattr(loop_peer, "compute_median_state", lambda states, own, f: own)
    monkeypatch.setattr(asyncio, "to_thread", call_at_once)
    for seed in seeds:
        mixes = run_in_virtual_time(run_peers(count, f, seed))
        assert max(mixes) > MIXES / 2, seed


def make_connected_peer(monkeypatch):
    """Return peer 0 of four, after the first model. It needs a loop with virtual time."""
    monkeypatch.setattr(loop_peer, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    monkeypatch.setattr(asyncio, "to_thread", call_at_once)
    addresses = {node: Address("127.0.0.1", 1 + node, "127.0.0.1") for node in range(4)}
    peer = LoopPeer(0, addresses, LoopContract("", "", 2), STATE, f=1, timeout=TIMEOUT_S, keys=None)
    peer.network.lines = dict.fromkeys([1, 2, 3])
    peer.network.post = Mock()
    peer._end_round(STATE)
    return peer


@pytest.mark.parametrize(("arrival", "shift", "is_uncertain"), [("50%", 1, True), ("50%", 0, False), ("", 1, False)])
def test_a_last_model_that_is_still_arriving_makes_the_result_uncertain(arrival, shift, is_uncertain, monkeypatch):
    async def finish():
        peer = make_connected_peer(monkeypatch)
        peer.network.describe_arrival = lambda node: arrival
        for node in 1, 2:
            peer._keep_offer(Message(loop_peer.DONE, [STATE.parameters + shift, STATE.buffers], node, 1))
        await peer.finish(STATE)
        return peer.has_uncertain_result

    assert run_in_virtual_time(finish()) == is_uncertain


def test_the_wait_for_needed_peers_ends_when_they_are_gone(monkeypatch):
    async def measure_wait():
        loop = asyncio.get_running_loop()
        peer = make_connected_peer(monkeypatch)
        loop.call_later(1.1 * TIMEOUT_S, peer.network.lines.clear)
        loop.call_later(1.2 * TIMEOUT_S, peer.changed.set)
        began = loop.time()
        with pytest.raises(QuorumLost):
            await peer.exchange(STATE)
        return loop.time() - began

    assert run_in_virtual_time(measure_wait()) == pytest.approx(1.2 * TIMEOUT_S)


@pytest.mark.medium
def test_a_model_on_its_way_is_reported_with_its_progress(monkeypatch):
    """Peer 1 sends half of its model, and then only the wait can end."""
    write_chunk = SocketLink._write_chunk
    is_slow = threading.Event()
    has_failed = threading.Event()

    def write_half(link, piece):
        if is_slow.is_set() and link.said != "1" and len(piece) > 10_000:  # the end that has dialled
            write_chunk(link, piece[: len(piece) // 2])
            link._write_chunk = lambda piece: None
            link._watch.cancel()
        else:
            write_chunk(link, piece)

    def run_site(peers, index):
        with GossipPeer(nn.Linear(100, 100), peers, index, f=0, timeout=WAIT_S) as peer:
            meeting.wait()
            is_slow.set()
            if index == 1:
                peer.mix()
                has_failed.wait(WAIT_S)
            else:
                network = peer._thread.peer.network
                peer._thread.call(wait_until(lambda: network.describe_arrival(1).startswith("50%")))
                assert network.lines[1].link._frame_timeout_s == WAIT_S
                peer._thread.peer._timeout = 0.01
                with pytest.raises(QuorumLost, match=r"arriving: 50% of 0\.04\d* MB at .* Mbit/s.*compression="):
                    peer.mix()
                has_failed.set()
            meeting.wait()
            peer.__exit__(InterruptedError)

    meeting = threading.Barrier(2, timeout=WAIT_S)
    monkeypatch.setattr(SocketLink, "_write_chunk", write_half)
    run_sites(run_site, 2)


@pytest.mark.parametrize(("frame_timeout_s", "arrives"), [(0, False), (100, True)])
def test_only_a_known_peer_may_send_below_the_usual_rate(frame_timeout_s, arrives):
    async def receive_slowly():
        transport = Mock(get_extra_info=lambda name: None)
        link = SocketLink(Limits(), None, lambda link: Budget(1 << 20), lambda link: None)
        link.connection_made(transport)
        allow_slow_frames(link, frame_timeout_s)
        head, bodies, _ = encode_frame(Frame("model", 1, torch.zeros(16)), 0, Limits())
        for byte in head + bytes(bodies[0]):
            await asyncio.sleep(0.5)
            link.get_buffer(-1)[0] = byte
            link.buffer_updated(1)
        await link.close()
        return link.frames_in == 1

    assert run_in_virtual_time(receive_slowly()) == arrives
