"""Three connected peers judge each other. A node of a ring does not judge its two neighbours."""

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict
from byzflow.peers.mixer import MixOptions, Received, make_mixer
from byzflow.peers.module_state import ModuleState
from tests.federation.loop_peers import WAIT_S, run_sites

pytestmark = pytest.mark.medium
ROUNDS = 10


@pytest.mark.parametrize(
    ("rule", "factor", "suspects"), [("auto", -1, ["node 2"]), ("auto", 1, []), ("adaptive_gossip", -1, [])]
)
def test_a_peer_that_opposes_both_others_is_named(rule, factor, suspects):
    def run_site(peers, index):
        model = nn.Linear(200, 1, bias=False)
        generator = torch.Generator().manual_seed(index)
        with GossipPeer(model, peers, index, aggregator=rule, timeout=WAIT_S) as peer:
            for _ in range(ROUNDS):
                model.weight.data += 0.01 * (factor if index == 2 else 1) * (1 + torch.randn(200, generator=generator))
                peer.mix()
        return list(make_verdict(peer).suspects)

    assert run_sites(run_site, 3)[:2] == [suspects] * 2


@pytest.mark.parametrize(
    ("factors", "excluded"),
    [
        ([1, 1, -1], [2]),
        ([-1, 1, 1], []),
        ([1, -1], []),
        ([1, -1, 0], []),
        ([1, -1, torch.nan], []),
    ],
)
def test_an_exclusion_needs_two_trained_models_against_one(factors, excluded):
    module = ModuleState(nn.Linear(200, 1, bias=False))
    mixer = make_mixer(MixOptions(), 3)
    start = module.read()
    for round in range(ROUNDS):
        models = [start.parameters + 0.01 * factor * (1 + torch.randn(200)) for factor in factors]
        trained = {node: start._replace(parameters=model) for node, model in enumerate(models)}
        start, report = mixer.mix(module, Received(0, round, start, trained, tuple(range(len(factors), 3)), ()))
    assert list(report["excluded"]) == excluded
