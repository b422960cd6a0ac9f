"""`trusted_nodes` as a mapping trusts a sender up to a norm, at each entry point."""

import math
import pickle

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg
from torch import nn

import byzflow
from byzflow.errors import ArgumentError, SpecError
from byzflow.peers.mixer import MixOptions, Received, make_mixer
from byzflow.peers.module_state import ModuleState
from byzflow_flower import Robust
from byzflow_flower.robust.run_config import read_options

NEW = np.repeat([0.0, 0.25], 16)  # its norm is 1


def make_updates(length, dtype=np.float64):
    usual = np.repeat([0.01, 0.0], 16) * np.random.default_rng(0).normal(1, 0.1, (4, 32))
    return {
        site: np.split(update.astype(dtype), [24]) for site, update in zip("abcde", [*usual, length * NEW], strict=True)
    }


@pytest.mark.parametrize("server_loss", [None, lambda step: 1 + step[1].sum()], ids=["plain", "validated"])
@pytest.mark.parametrize(
    ("length", "dtype"), [(1.9, np.float64), (2.1, np.float64), (1e30, np.float32), (1e300, np.float64)]
)
def test_a_longer_update_is_scaled_down_to_the_norm(length, dtype, server_loss):
    server = byzflow.RobustServer(f=1, trusted_nodes={"e": 2}, server_loss=server_loss)
    for _ in range(4):
        outcome = server.aggregate(make_updates(length, dtype), start=0)
    assert np.concatenate(outcome.value)[16:] == pytest.approx(min(length, 2) * NEW[16:] / 5, rel=1e-5)
    assert not outcome.excluded
    assert not outcome.suspects


def test_an_infinite_norm_and_a_pickle_keep_their_meaning():
    server = pickle.loads(pickle.dumps(byzflow.RobustServer(f=1, trusted_nodes={"e": 2, "a": math.inf})))
    updates = make_updates(8)
    weights = server.aggregate(updates | {"a": updates["e"]}, start=0).weights
    assert (weights["a"], weights["e"]) == pytest.approx((0.2, 0.05), rel=0.05)


@pytest.mark.parametrize("norm", [0, -1, math.nan, True, "0.8", None])
def test_a_bad_norm_is_refused(norm):
    with pytest.raises(ArgumentError, match="trusted_nodes needs a norm > 0 for 3"):
        byzflow.RobustServer(trusted_nodes={3: norm})
    with pytest.raises(ArgumentError, match="trusted_nodes needs a norm > 0 for 3"):
        Robust(FedAvg(), trusted_nodes={3: norm})


def test_the_plain_mean_refuses_a_norm_but_not_a_list():
    byzflow.RobustServer(f=0, trusted_nodes=[3])
    with pytest.raises(SpecError, match="ignore the norms in trusted_nodes"):
        byzflow.RobustServer(f=0, trusted_nodes={3: 0.8})


@pytest.mark.parametrize(("text", "nodes"), [("4711:0.8, 815:2", {4711: 0.8, 815: 2}), ("4711, 815", [4711, 815])])
def test_a_run_config_has_both_forms(text, nodes):
    assert read_options({"robust-trusted-nodes": text})["trusted_nodes"] == nodes


def test_peers_trust_up_to_a_norm_and_must_agree_on_it():
    module = ModuleState(nn.Linear(32, 1, bias=False))
    start = module.read()
    steps = [torch.from_numpy(np.concatenate(update)).float() for update in make_updates(5).values()]
    trained = {node: start._replace(parameters=start.parameters + step) for node, step in enumerate(steps)}
    mixer = make_mixer(MixOptions(trusted_nodes={4: 2}), 5)
    mixed, record = mixer.mix(module, Received(0, 0, start, trained, (), ()))
    assert (mixed.parameters - start.parameters)[16:].norm().item() == pytest.approx(2 / 5, rel=1e-4)
    assert record.trusted == (4,)
    assert mixer.terms != make_mixer(MixOptions(trusted_nodes={4: 3}), 5).terms


@pytest.mark.parametrize(
    ("options", "error"),
    [({"trusted_nodes": {3: 1}}, ArgumentError), ({"trusted_nodes": [2], "aggregator": "ios"}, SpecError)],
)
def test_a_peer_refuses_trust_that_it_would_ignore(options, error):
    with pytest.raises(error, match="trusted_nodes"):
        byzflow.GossipPeer(nn.Linear(2, 1), [f"127.0.0.1:{9000 + k}" for k in range(3)], 0, **options)


def test_small_sites_with_equally_many_batches_do_not_decide_what_size_explains():
    sizes = dict(enumerate([500, 400, 50, 50, 50, 30, 30, 30]))
    updates = {site: np.full(8, max(size, 50) / 50) for site, size in sizes.items()}
    weights = byzflow.RobustServer(f=2, sizes=sizes).aggregate(updates, start=0).weights
    assert weights[0] == pytest.approx(500 / sum(sizes.values()))
