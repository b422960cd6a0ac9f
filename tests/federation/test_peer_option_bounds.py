"""The arguments and models that a `GossipPeer` refuses before it connects."""

from math import inf, nan

import pytest
import torch
from torch import nn

from byzflow.errors import ArgumentError, FederationError, ModelError, SpecError
from byzflow.peers.attacked_peer import AttackedPeer
from byzflow.peers.gossip_peer import GossipPeer
from byzflow.peers.links import resolve_key_folder
from byzflow.peers.mixer import MixOptions, make_mixer
from byzflow.peers.module_state import ModuleState
from byzflow.peers.vector_aggregator import check_single_layer
from byzflow.registry.spec import parse
from byzflow.transport.keys import Keys
from tests.federation.loop_peers import WAIT_S, run_sites

PEERS = [f"127.0.0.1:{port}" for port in range(1, 8)]
MODEL = nn.Linear(1, 1)


@pytest.mark.parametrize(
    ("options", "error", "reason"),
    [
        ({"model": {}}, ArgumentError, "model must"),
        ({"peers": PEERS[:1], "f": 0}, SpecError, "two or more"),
        ({"peers": set(PEERS)}, SpecError, "two or more"),
        ({"index": 1.0}, SpecError, "index must"),
        *(({"timeout": value}, SpecError, "timeout must") for value in (0, inf, "1")),
        *(({"local": value}, ArgumentError, "local must") for value in ("bias", {"bias"}, [0])),
        ({"local": ["bias", "head.*"]}, SpecError, "'head.*' matches no"),
        *(({"sizes": value}, ArgumentError, "sizes must") for value in ("1234567", 7)),
        ({"validation_loss": 1.0}, ArgumentError, "validation_loss must"),
        ({"aggregator": "ubar"}, SpecError, "each model's loss"),
        ({"aggregator": "bridge"}, SpecError, "mixes before"),
    ],
)
def test_a_wrong_argument_is_named(options, error, reason):
    with pytest.raises(error, match=reason):
        GossipPeer(**{"model": MODEL, "peers": PEERS, "index": 0} | options)


@pytest.mark.parametrize(("aggregator", "f"), [("mean", 0), ("median", 2), ("trimmed_mean", 2), ("krum(f=1)", 1)])
def test_without_f_a_rule_gets_a_fifth_of_the_peers_if_it_can_use_it(aggregator, f):
    assert make_mixer(MixOptions(aggregator), 7).operator.declared == f


@pytest.mark.parametrize(
    ("attack", "attackers", "aggregator", "reason"),
    [
        ("backdoor", [0], "auto", "changes batches"),
        ("one_answer", [0], "auto", "training's loss"),
        ("alie(knowledge=colluders)", [0, 1], "auto", "other attackers' updates"),
        ("opt_alie", [0], "auto", "aggregator's state"),
        ("alie", list(range(6)), "auto", "alie"),
        ("sign_flip(knowledge=colluders)", [0], "auto", ""),
        ("alie", [0, 1], "auto", ""),
        ("opt_alie", [0], "median", ""),
    ],
)
def test_an_attack_that_needs_more_than_a_peer_sees_is_refused(attack, attackers, aggregator, reason):
    options = {"attackers": attackers, "aggregator": aggregator}
    if reason:
        with pytest.raises(ValueError, match=reason):
            AttackedPeer(MODEL, PEERS, 0, attack, **options)
    else:
        assert AttackedPeer(MODEL, PEERS, 0, attack, **options)._attack.f == len(attackers)


def add_array(array):
    model = nn.Linear(1, 1)
    model.extra = array if isinstance(array, nn.Parameter) else nn.Buffer(array)
    return model


@pytest.mark.parametrize(
    ("array", "reason"),
    [
        (torch.ones(1, dtype=torch.complex64), "dense real"),
        (torch.ones(1, device="meta"), "meta device"),
        (nn.Parameter(torch.ones(1, device="meta"), requires_grad=False), "meta device"),
        (torch.ones(1, dtype=torch.float8_e4m3fn), "cannot mix"),
    ],
    ids=["complex", "meta", "frozen meta", "float8"],
)
def test_an_array_that_peers_cannot_mix_must_be_local(array, reason):
    assert list(ModuleState(add_array(array), ["extra"]).layers) == ["weight", "bias"]
    with pytest.raises(ModelError, match=reason):
        ModuleState(add_array(array))


def test_a_frozen_array_may_have_any_dtype_but_something_must_be_trained():
    model = add_array(nn.Parameter(torch.ones(1, dtype=torch.float8_e4m3fn), requires_grad=False))
    assert list(ModuleState(model).find_frozen()) == ["extra"]
    with pytest.raises(ModelError, match="no trainable"):
        ModuleState(model, ["weight", "bias"])
    with pytest.raises(SpecError, match="matches no"):
        ModuleState(model, ["head"])


def test_a_model_with_nan_does_not_join():
    with pytest.raises(ModelError, match="NaN or Inf"):
        GossipPeer(add_array(nn.Parameter(torch.tensor(nan))), PEERS, 0).__enter__()


def test_keys_must_trust_each_other_peer(tmp_path, monkeypatch):
    keys, *others = (Keys.new(f"node-{node}", tmp_path / str(node)) for node in range(3))
    keys.trust("node-1", others[0].certificate)
    GossipPeer(MODEL, PEERS[:2], 0, f=0, keys=keys.folder)
    with pytest.raises(SpecError, match="does not trust node-2"):
        GossipPeer(MODEL, PEERS[:3], 0, keys=keys.folder)
    monkeypatch.setenv("BYZFLOW_SECRET", "shared")
    assert resolve_key_folder(keys.folder) == keys.folder


def test_a_rule_for_matrices_refuses_flat_vectors():
    with pytest.raises(FederationError, match="needs weight matrices"):
        check_single_layer(parse("direction_filter | median", f=1))


@pytest.mark.parametrize(("value", "expected"), [([nan, 3.0], [1, 2]), ([inf, 3.0], [inf, 3]), ([nan], [nan])])
def test_a_local_array_with_nan_gets_its_last_finite_values(value, expected):
    model = add_array(torch.tensor([1.0, 2]))
    module = ModuleState(model, ["extra"])
    assert module.repair_local() == []
    model.extra = torch.tensor(value)
    assert module.repair_local() == ["extra"] * (expected == [1, 2])
    assert model.extra.tolist() == pytest.approx(expected, nan_ok=True)


def test_a_running_peer_joins_once_and_names_what_it_cannot_mix(caplog):
    def run_site(peers, index):
        model = add_array(torch.ones(2, 2))
        model.first, model.last = (nn.Parameter(torch.ones(1), requires_grad=False) for _ in range(2))
        with GossipPeer(model, peers, index, f=0, timeout=WAIT_S) as peer:
            with pytest.raises(FederationError, match="joined already"):
                peer.__enter__()
            for array in (model.extra, model.first):
                array += 1
            peer.mix()
            model.last += 1
            model.bias.data += nan
            with pytest.raises(ModelError, match="finite parameters"):
                peer.mark_start()
        with pytest.raises(FederationError, match="needs connected peers"):
            peer.mark_start()

    run_sites(run_site, 2)
    for names in ("medians (extra)", "changed (first)", "changed (first, last)"):
        assert caplog.text.count(names) == 2
