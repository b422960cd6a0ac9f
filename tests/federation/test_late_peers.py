"""How long a `GossipPeer` waits for late and refused peers, and what its verdict says of them."""

import asyncio
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict
from byzflow.actors.mailbox import Message
from byzflow.peers import loop_peer
from byzflow.peers.links import Address
from byzflow.peers.loop_peer import TRAINED, LoopContract, LoopPeer
from byzflow.peers.module_state import State
from byzflow.peers.peer_log import PeerLog
from byzflow.records.record import RoundRecord
from byzflow.transport.keys import Keys
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.virtual_time import run_in_virtual_time

TIMEOUT_S = 600
EPOCH_S = 200
STATE = State(torch.zeros(2), torch.zeros(0, dtype=torch.float64))


def follow_peer(monkeypatch, slow_epochs_s, mixes):
    """Return the wait and the senders of each mix at peer 0, and its verdict. Peer 4 has these epochs, in turn."""

    async def run():
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop_peer, "time", SimpleNamespace(monotonic=loop.time))
        addresses = {node: Address("127.0.0.1", 1 + node, "127.0.0.1") for node in range(5)}
        peer = LoopPeer(0, addresses, LoopContract("", "", 2), STATE, f=1, timeout=TIMEOUT_S, keys=None)
        peer.network.lines = dict.fromkeys(range(1, 5))
        peer.network.post = lambda *message: None
        peer._end_round(STATE)
        log = PeerLog()

        async def train_slowly():
            round = 1
            for seconds in slow_epochs_s:
                await asyncio.sleep(seconds)
                is_on_time = round == peer._round
                round = round if is_on_time else peer._round - 1
                peer._keep_offer(Message(TRAINED, list(STATE) if is_on_time else None, 4, round))
                round += 1
                while peer._round < round:
                    await asyncio.sleep(1)

        slow = asyncio.create_task(train_slowly())
        waits, senders = [], []
        for _ in range(mixes):
            await asyncio.sleep(EPOCH_S)
            for node in 1, 2, 3:
                peer._keep_offer(Message(TRAINED, list(STATE), node, peer._round))
            began = loop.time()
            received = await peer.exchange(STATE._replace(parameters=STATE.parameters + 1))
            waits.append(loop.time() - began)
            senders.append(set(received.trained))
            log.add_round(received, await peer.end_mix(received, STATE, RoundRecord(received.round, 0.0, ())))
        slow.cancel()
        return waits, senders, log.judge()

    return run_in_virtual_time(run())


@pytest.mark.parametrize("epoch_s", [1030, 1710, 9010])
def test_a_peer_that_stays_late_costs_at_most_two_waits(epoch_s, monkeypatch):
    waits, _, verdict = follow_peer(monkeypatch, [epoch_s] * 40, 40)
    assert 1 <= sum(wait > TIMEOUT_S / 2 for wait in waits) <= 2
    assert [finding.participant for finding in verdict.findings] == ["node 4"]


def test_a_late_peer_counts_again_once_it_is_fast_enough(monkeypatch):
    _, senders, _ = follow_peer(monkeypatch, [1030] * 4 + [310] * 40, 30)
    assert all(4 in names for names in senders[-10:])


@pytest.mark.parametrize(("epoch_s", "is_named"), [(750, True), (230, False)])
def test_the_verdict_names_a_peer_for_which_all_wait(epoch_s, is_named, monkeypatch):
    _, _, verdict = follow_peer(monkeypatch, [epoch_s] * 10, 10)
    assert ("Waiting for node 4" in str(verdict)) == is_named
    assert "grace" not in str(verdict)


@pytest.mark.slow
@pytest.mark.parametrize("odd", [0, 3])
def test_the_verdict_gives_an_untrusted_key_as_the_cause(odd, tmp_path, monkeypatch):
    """Peer 0 is dialled by the others, and peer 3 dials them."""
    keys = [Keys.new(f"node-{index}", tmp_path / str(index)) for index in range(4)]
    new_keys = Keys.new(f"node-{odd}", tmp_path / "new")
    for index, own in enumerate([*keys, new_keys]):
        for other in {0, 1, 2, 3} - {index if index < 4 else odd}:
            own.trust(f"node-{other}", keys[other].certificate)
    keys[odd] = new_keys
    has_mixed = threading.Barrier(4, timeout=WAIT_S)

    async def wait_for_refusal(peer):
        """Stands for the timeout, which only the odd peer would reach."""
        if peer.id == odd:
            await asyncio.to_thread(has_mixed.wait)
            raise InterruptedError
        while peer._list_absent() != {odd} or "trust" not in peer._explain_missing([odd])[odd]:
            await asyncio.sleep(0.01)

    def run_site(peers, index):
        with suppress(InterruptedError):
            with GossipPeer(nn.Linear(2, 2), peers, index, keys=keys[index].folder, timeout=WAIT_S) as peer:
                peer.mix()
                has_mixed.wait()
            return str(make_verdict(peer))

    monkeypatch.setattr(LoopPeer, "_wait_for_peers", lambda peer: asyncio.wait_for(wait_for_refusal(peer), WAIT_S))
    verdict = run_sites(run_site, 4)[1]
    assert f"missing: node {odd}" in verdict
    assert "certificate" in verdict
