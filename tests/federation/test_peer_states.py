"""A `GossipPeer` that loads its `state_dict` continues its round, its exclusions and its verdict."""

import io
import math
import pickle
import threading

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict, upgrade
from byzflow.errors import CheckpointError, FederationError
from tests.docs.pages import ROOT
from tests.federation.loop_peers import WAIT_S, make_addresses, run_sites

pytestmark = pytest.mark.medium
PEERS = 5
STOP = 6
ROUNDS = 8


@torch.no_grad()
def train(model, index, round):
    """Peer 4 reverses its updates. Peer 3 sends NaN once."""
    noise = torch.randn(model.weight.shape, generator=torch.Generator().manual_seed(PEERS * round + index))
    model.weight += (1 + noise / 3) * (-1 if index == 4 else 1)
    if (index, round) == (3, 1):
        model.weight.fill_(math.nan)


def run_peers(rounds, states=None, folder=None, **options):
    """Return each peer after its block, and the state that it had after its last mix."""

    def run_site(addresses, index):
        model = nn.Linear(20, 5, bias=False)
        file = folder and folder / f"{index}.jsonl"
        peer = GossipPeer(model, addresses, index, timeout=WAIT_S, audit_file=file, **options)
        if states:
            peer.load_state_dict(torch.load(io.BytesIO(states[index]), weights_only=True))
        with peer:
            for round in range(peer.round, rounds):
                train(model, index, round)
                peer.mix()
            torch.save(peer.state_dict(), saved := io.BytesIO())
        return peer, saved.getvalue()

    return zip(*run_sites(run_site, PEERS), strict=True)


def summarize(source):
    verdict = make_verdict(source)
    findings = [(finding.participant, finding.kind) for finding in verdict.findings]
    return verdict.first_round, verdict.last_round, verdict.lines()[0], findings


@pytest.mark.parametrize("options", [{}, {"sizes": [1] * PEERS}])
def test_resumed_peers_end_with_the_verdict_of_an_unbroken_run(options, tmp_path, caplog):
    unbroken, _ = run_peers(ROUNDS, **options)
    _, states = run_peers(STOP, folder=tmp_path, **options)
    caplog.clear()
    resumed, _ = run_peers(ROUNDS, states, **options)
    assert "node 4" in make_verdict(resumed[0]).suspects
    assert [summarize(peer) for peer in resumed[:4]] == [summarize(peer) for peer in unbroken[:4]]
    assert "no longer" not in caplog.text
    run_peers(ROUNDS, states, tmp_path, **options)
    assert summarize(tmp_path / "0.jsonl") == summarize(unbroken[0])


@pytest.mark.parametrize(
    ("saved", "agreed"), [((3, 3, 4, 4, 4), 4), ((4, 4, 3, 3, 3), 4), ((3, 3, 3, 4, 1000), 3), ((0, 4, 4, 4, 4), 4)]
)
def test_peers_continue_from_the_latest_round_that_more_than_f_claim(saved, agreed):
    def run_site(addresses, index):
        model = nn.Linear(20, 5, bias=False)
        peer = GossipPeer(model, addresses, index, timeout=WAIT_S)
        peer._finished_mixes = saved[index]
        peer.load_state_dict(peer.state_dict())
        with peer:
            first = peer.round
            for round in range(first, 5):
                train(model, 0, round)
                peer.mix()
        return first, peer.round, "cut short" in str(make_verdict(peer))

    assert run_sites(run_site, PEERS) == [(agreed, 5, False)] * PEERS


def test_a_resumed_suspect_knows_its_accusers_before_the_first_mix():
    _, states = run_peers(STOP)
    has_counted = threading.Barrier(PEERS)

    def run_site(addresses, index):
        peer = GossipPeer(nn.Linear(20, 5, bias=False), addresses, index, timeout=WAIT_S)
        peer.load_state_dict(torch.load(io.BytesIO(states[index]), weights_only=True))
        with peer:
            accusers = sum(notice.suspects for notice in peer._thread.peer.notices.received.values())
            has_counted.wait(WAIT_S)
        return accusers

    assert run_sites(run_site, PEERS) == [0, 0, 0, 0, 4]


def test_a_changed_setting_applies_and_the_evidence_begins_anew(caplog):
    _, states = run_peers(STOP)
    peers, _ = run_peers(ROUNDS, states, f=2)
    assert caplog.text.count("f was 1, and is now 2") == PEERS
    assert summarize(peers[0])[:2] == (STOP + 1, ROUNDS)


@pytest.mark.parametrize("is_state_old", [False, True], ids=["latest state", "state from before all resumed"])
def test_a_peer_that_joins_a_resumed_run_gets_its_round(is_state_old):
    _, states = run_peers(STOP)
    has_left, has_mixed, has_returned = threading.Event(), threading.Barrier(PEERS), threading.Event()

    def run_site(addresses, index):
        model = nn.Linear(20, 5, bias=False)
        state = torch.load(io.BytesIO(states[index]))
        peer = GossipPeer(model, addresses, index, timeout=WAIT_S)
        peer.load_state_dict(state)
        peer.__enter__().mix()
        if index == 0:
            state = state if is_state_old else peer.state_dict()
            has_mixed.wait(WAIT_S)
            peer.__exit__(KeyboardInterrupt)
            has_left.set()
            has_mixed.wait(WAIT_S)
            peer = GossipPeer(model, addresses, index, timeout=WAIT_S)
            peer.load_state_dict(state)
            peer.__enter__()
            has_returned.set()
        else:
            has_mixed.wait(WAIT_S)
            has_left.wait(WAIT_S)
            peer.mix()
            has_mixed.wait(WAIT_S)
            has_returned.wait(WAIT_S)
        round = peer.round
        peer.__exit__(None)
        return round

    assert run_sites(run_site, PEERS) == [STOP + 2] * PEERS


def test_a_state_needs_no_connection_and_survives_a_pickle():
    peers, _ = run_peers(STOP)
    peer = GossipPeer(nn.Linear(20, 5, bias=False), make_addresses(PEERS), 0)
    peer.load_state_dict(pickle.loads(pickle.dumps(peers[0])).state_dict())
    assert (peer.round, summarize(peer)) == (STOP, summarize(peers[0]))
    with pytest.raises(CheckpointError, match="GossipPeer"):
        peer.load_state_dict({"weight": torch.ones(1)})
    assert peer.round == STOP


def test_a_pickled_peer_of_0_14_with_the_mean_joins_new_ones():
    """It stored f = 1, and a new peer with its arguments has f = 0."""
    with (ROOT / "tests" / "data" / "inputs" / "gossip_peer_0.14.pickle").open("rb") as file:
        stored = upgrade.load(file)

    def run_site(addresses, index):
        peer = GossipPeer(nn.Linear(2, 1), addresses, index, aggregator="mean")
        if index == 0:  # its ports may be in use by now
            stored._addresses = peer._addresses
            peer = stored
        with peer:
            peer.mix()
            with pytest.raises(FederationError, match="before `with`"):
                peer.load_state_dict(peer.state_dict())
        return peer.round

    assert run_sites(run_site, 3) == [1, 1, 1]
