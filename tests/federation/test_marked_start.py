"""`mark_start` takes a step that all peers apply after a mix out of their next updates."""

import threading

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict
from byzflow.errors import FederationError, ModelError
from tests.federation.loop_peers import WAIT_S, make_addresses, run_sites

pytestmark = pytest.mark.medium
RULES = {
    "auto": {},
    "sizes": {"sizes": [1] * 5},
    "int4": {"compression": "int4"},
    "int8 and sizes": {"compression": "int8", "sizes": [1] * 5},
}


def make_model():
    model = nn.Linear(256, 1, bias=False)
    nn.init.ones_(model.weight)
    return model


@pytest.mark.parametrize("rule", RULES)
def test_an_outer_step_hides_no_reversing_peer(rule):
    def run_site(peers, index):
        model = make_model()
        generator = torch.Generator().manual_seed(index)
        with GossipPeer(model, peers, index, timeout=WAIT_S, **RULES[rule]) as peer:
            for _ in range(10):
                model.weight.data += (-0.01 if index == 4 else 0.01) * (1 + torch.randn(256, generator=generator))
                peer.mix()
                model.weight.data += 0.05
                peer.mark_start()
        return list(make_verdict(peer).suspects)

    assert run_sites(run_site, 5)[:4] == [["node 4"]] * 4


@pytest.mark.parametrize("rule", ["clipped_gossip(tau=0.1)", "clipping(c=0.1) | mean", "nnm | median"])
def test_no_rule_clips_the_marked_step(rule):
    def run_site(peers, index):
        model = make_model()
        with GossipPeer(model, peers, index, aggregator=rule, timeout=WAIT_S) as peer:
            model.weight.data += 5
            peer.mark_start()
            model.weight.data += 1e-3 * index
            peer.mix()
            return model.weight.mean().item()

    assert run_sites(run_site, 3) == [pytest.approx(6, abs=2e-3)] * 3


@pytest.mark.parametrize("rule", ["auto", "int4"])
def test_a_peer_that_joins_gets_the_marked_model(rule):
    has_marked = threading.Barrier(4)
    has_left = threading.Barrier(4)
    has_joined = threading.Event()

    def run_site(peers, index):
        model = make_model()
        peer = GossipPeer(model, peers, index, timeout=WAIT_S, **RULES[rule])
        if index == 3:
            with pytest.raises(KeyError), peer:
                raise KeyError
            has_left.wait(WAIT_S)
            has_marked.wait(WAIT_S)
        with peer:
            if index < 3:
                has_left.wait(WAIT_S)
                peer.mix()
                model.weight.data += 5
                peer.mark_start()
                has_marked.wait(WAIT_S)
                has_joined.wait(WAIT_S)
            has_joined.set()
            return peer.round, model.weight.mean().item()

    assert run_sites(run_site, 4) == [(1, 6)] * 4


def test_a_start_needs_peers_and_finite_parameters():
    with pytest.raises(FederationError, match="mark_start"):
        GossipPeer(make_model(), make_addresses(3), 0).mark_start()

    def run_site(peers, index):
        model = make_model()
        with GossipPeer(model, peers, index, timeout=WAIT_S) as peer:
            model.weight.data += torch.nan
            with pytest.raises(ModelError, match="NaN"):
                peer.mark_start()
            peer.mix()
        return model.weight.mean().item()

    assert run_sites(run_site, 3) == [1] * 3
