"""`AttackedPeer` among real peers on loopback."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import byzflow
from byzflow import AttackedPeer
from byzflow.errors import SpecError
from byzflow.places import find_places
from tests.attack_specs import ATTACKS, PER_RECEIVER
from tests.federation.loop_peers import WAIT_S, are_equal, make_addresses, make_models, run_sites
from tests.tiers import weekly_except

ADAPTIVE = {"opt_alie", "opt_ipm", "opt_mixture", "dyn_opt", "hidden_vulnerability"}
ADAPTIVE |= {"undo_progress", "undo_site", "shape_search"}
NEED_TRAINING = {"backdoor", "neurotoxin", "adaptive_backdoor", "one_answer"}


def draw_update(index, round, size):
    return 0.1 + torch.randn(size, generator=torch.Generator().manual_seed(100 * round + index)) / 20


def run_attacked_sites(attack, attackers, count=5, rounds=3, **options):
    """Return the models, the parameters of each peer before and after each mix, and the verdicts."""
    models = make_models(count)

    def run_site(peers, index):
        model = models[index]
        with AttackedPeer(model, peers, index, attack, attackers=attackers, timeout=WAIT_S, **options) as peer:
            history = [parameters_to_vector(model.parameters()).detach()]
            for round in range(rounds):
                trained = history[-1] + draw_update(index, round, len(history[-1]))
                nn.utils.vector_to_parameters(trained, model.parameters())
                peer.mix()
                history.append(parameters_to_vector(model.parameters()).detach())
        return torch.stack(history), byzflow.make_verdict(peer)

    return models, *zip(*run_sites(run_site, count), strict=True)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("attack", "attackers", "aggregator"),
    [
        ("ipm(tau=3)", [4], "mean"),
        ("alie(z=2)", [0, 3], "mean"),
        ("sign_flip(knowledge=own)", [1, 2], "mean"),
        ("rop", [4], "median(f=1)"),
        ("opt_ipm", [4], "centered_clipping(f=1, tau=1)"),
    ],
)
def test_the_mix_is_the_attack_on_the_true_updates(attack, attackers, aggregator):
    models, histories, _ = run_attacked_sites(attack, attackers, aggregator=aggregator)
    operator = byzflow.parse(attack, f=len(attackers))
    aggregate = byzflow.parse(aggregator)
    offers = {"against": aggregate, "against_state": {}}
    for round, step in enumerate(histories[0].diff(dim=0)):
        updates = [draw_update(index, round, len(step)) for index in range(5)]
        honest = [update for index, update in enumerate(updates) if index not in attackers]
        extras = {name: value for name, value in offers.items() if name in operator.accepts}
        sent = operator(honest, own=[updates[index] for index in attackers], **extras)
        result = aggregate.explain([*honest, *sent], **offers["against_state"])
        torch.testing.assert_close(step, result.value, atol=1e-4, rtol=0)
        offers |= {"against_state": result.state, "center": result.value}
    assert are_equal(models)


@pytest.mark.medium
def test_an_attacker_follows_the_first_honest_peer_under_a_gossip_rule():
    _, histories, verdicts = run_attacked_sites("ipm(tau=10)", [0], rounds=8)
    torch.testing.assert_close(histories[0], histories[1])
    assert [verdict.suspects for verdict in verdicts[1:]] == 4 * [["node 0"]]


@pytest.mark.medium
@pytest.mark.parametrize("attack", weekly_except(ATTACKS, set(ATTACKS) - {"opt_mixture", "dyn_opt", "opt_alie"}))
def test_each_registered_attack_runs_or_is_refused_before_the_peers_connect(attack, caplog):
    if attack in PER_RECEIVER | NEED_TRAINING:
        with pytest.raises(SpecError, match=attack):
            run_attacked_sites(attack, [3], count=4)
        return
    options = {}
    if attack in ADAPTIVE:
        with pytest.raises(SpecError, match="sizes="):
            run_attacked_sites(attack, [3], count=4)
        options["sizes"] = 5 * [1]
    _, histories, _ = run_attacked_sites(attack, [3], rounds=2, **options)
    assert histories[0].isfinite().all()
    assert "under attack: peers [3]" in caplog.text
    assert "sends its own" not in caplog.text


@pytest.mark.medium
def test_the_mean_warns_that_it_drops_nan(caplog):
    _, histories, _ = run_attacked_sites("nan", [2], count=3, aggregator="mean")
    assert histories[0].isfinite().all()
    assert caplog.text.count('"mean" drops') == 3  # once at each peer


@dataclass(frozen=True)
class NeedsSecret(byzflow.Attack, byzflow.Mixing):
    name: ClassVar[str] = "needs_secret"

    def weights(self, gram, *, secret):
        return secret


@pytest.mark.parametrize(
    ("attack", "attackers", "text"),
    [
        ("ipm", [5], "0 to 4"),
        ("ipm", range(5), "honest"),
        ("ipm", 4, "attackers"),
        ("label_flip", [4], "poisoned data"),
        ("alie(knowledge=colluders)", [3, 4], "knowledge=own"),
        (NeedsSecret(f=1), [4], "secret"),
    ],
)
def test_a_mistake_is_refused_at_an_honest_peer_too(attack, attackers, text):
    with pytest.raises(SpecError, match=text):
        AttackedPeer(nn.Linear(2, 2), make_addresses(5), 0, attack, attackers=attackers).__enter__()


@pytest.mark.parametrize(
    ("attack", "notes"),
    [
        ("ipm", ["yes", "yes", "yes", "yes"]),
        ("opt_alie", ["yes", "yes", "sizes=", "yes"]),
        ("backdoor", ["wants_backdoor", "poison=", "no: backdoor changes batches", "yes"]),
        ("dissensus", ["no: ", "no: ", "no: ", "gossip topology"]),
        (NeedsSecret(f=1), 4 * ["needs secret"]),
    ],
)
@pytest.mark.medium
def test_the_places_of_an_attack(attack, notes):
    places = find_places(byzflow.parse(attack, f=1))
    assert all(note in str(support) for note, support in zip(notes, places.values(), strict=True))
