"""Three connected peers judge each other. A node of a ring does not judge its two neighbours."""

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict, parse
from byzflow.errors import SpecError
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
    assert list(report.excluded) == excluded


def list_excluded(rule, make_updates, rounds):
    """Return whom peer 0 excludes in each round."""
    module = ModuleState(nn.Linear(200, 1, bias=False))
    mixer = make_mixer(MixOptions(rule), 3)
    start = module.read()
    excluded = []
    for round in range(rounds):
        models = [start._replace(parameters=start.parameters + 0.01 * update) for update in make_updates(round)]
        start, report = mixer.mix(module, Received(0, round, start, dict(enumerate(models)), (), ()))
        excluded.append(list(report.excluded))
    return excluded


@pytest.mark.parametrize(("rule", "excluded"), [("auto", []), ("adaptive_gossip(fully_connected=true)", [2])])
def test_a_peer_that_opposes_only_in_the_weights_of_its_own_class_stays(rule, excluded):
    def make_updates(round):
        updates = 0.5 + torch.randn(3, 200)
        updates[:, :20] = torch.tensor([[-5], [-5], [7]])
        return updates

    assert list_excluded(rule, make_updates, ROUNDS)[-1] == excluded


def test_a_peer_that_turns_against_the_others_late_is_excluded():
    def make_updates(round):
        return torch.tensor([[1], [1], [1 if round < ROUNDS else -1]]) * (1 + torch.randn(3, 200))

    excluded = list_excluded("auto", make_updates, ROUNDS + 5)
    assert not any(excluded[:ROUNDS])
    assert excluded[-1] == [2]


def test_a_peer_that_drifts_into_opposition_stays():
    def make_updates(round):
        angle = torch.tensor(min(round / 10, 2.2))
        shared = torch.ones(200)
        own = torch.tensor([1.0, -1.0]).repeat(100)
        return torch.stack([shared, shared, angle.cos() * shared + angle.sin() * own]) + 0.3 * torch.randn(3, 200)

    assert not any(list_excluded("auto", make_updates, 30))


def test_recent_directions_are_refused_where_they_would_be_ignored():
    with pytest.raises(SpecError, match="fully_connected=true"):
        parse("adaptive_gossip(recent_directions=true)", f=1)
