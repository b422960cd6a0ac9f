"""Copies of servers and peers keep what a subclass has added, and leave out what Flower has cached."""

import copy
import pickle

import numpy as np
import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg
from torch import nn

from byzflow import GossipPeer, RobustServer
from byzflow_flower import Robust, legacy
from byzflow_flower.robust.strategy import get_run
from byzflow_lightning import RobustGossip
from tests.flower.federation import begin_round, make_grid, make_initial_model, to_numpy
from tests.flower.private_strategies import (
    FIXED_CLIPPING_SIDES,
    ZERO_MODEL,
    make_dp_strategy_with_accountant,
    run_round_with_fixed_noise,
    wrap_with_dp_clipping,
)

PEERS = ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"]


class Strategy(Robust):
    __slots__ = ("best", "unset")


class OlderStrategy(legacy.Robust):
    __slots__ = ("best", "unset")


class Server(RobustServer):
    __slots__ = ("best", "unset")


class Peer(GossipPeer):
    __slots__ = ("best", "unset")


class Callback(RobustGossip):
    __slots__ = ("best", "unset")


MAKERS = {
    "Robust": lambda: Strategy(FedAvg()),
    "legacy.Robust": lambda: OlderStrategy(OlderFedAvg()),
    "RobustServer": Server,
    "GossipPeer": lambda: Peer(nn.Linear(1, 1), PEERS, 0),
    "RobustGossip": lambda: Callback(PEERS, 0),
}


def make_copies(original):
    return pickle.loads(pickle.dumps(original)), copy.deepcopy(original), copy.copy(original)


@pytest.mark.parametrize("kind", MAKERS)
def test_a_copy_keeps_the_slots_of_a_subclass(kind):
    original = MAKERS[kind]()
    original.best = 0.9
    original.plain = 1
    for other in make_copies(original):
        assert (other.best, other.plain, hasattr(other, "unset")) == (0.9, 1, False)


def test_a_strategy_is_copied_after_a_grid_has_hashed_its_messages():
    strategy = Robust(FedAvg(fraction_evaluate=0))
    strategy.start(make_grid(), make_initial_model(), 2)
    assert all(message.object_id for message in get_run(strategy).nodes.requests)  # as a SuperLink's grid does
    assert [len(other.audit) for other in make_copies(strategy)] == [2] * 3


def make_deep_copies(original):
    return make_copies(original)[:2]


@pytest.mark.parametrize("has_accountant", [False, True])
def test_copies_of_a_private_round_add_different_noise(has_accountant):
    wrapper = wrap_with_dp_clipping("ServerSideFixed", FedAvg(), n=5)
    strategy = Robust(make_dp_strategy_with_accountant(n=5) if has_accountant else wrapper)
    replies = begin_round(strategy, make_grid(5), 1)
    models = set()
    for other in (*make_deep_copies(strategy), strategy):
        np.random.seed(0)
        arrays, _ = other.aggregate_train(1, copy.deepcopy(replies))
        models.add(b"".join(array.tobytes() for array in to_numpy(arrays).values()))
        assert not has_accountant or other.strategy.accountant.num_releases == 1
    assert len(models) == 3


@pytest.mark.parametrize("side", FIXED_CLIPPING_SIDES)
def test_a_copy_keeps_the_spent_epsilon(side):
    strategy = Robust(make_dp_strategy_with_accountant(side, n=5, max_epsilon=2.0))
    accountant = strategy.strategy.accountant
    run_round_with_fixed_noise(strategy, [ZERO_MODEL] * 5, ZERO_MODEL)
    for other in make_deep_copies(strategy):
        own = other.strategy.accountant
        assert own is not accountant
        assert (own.state_dict(), own.get_privacy_spent()) == (accountant.state_dict(), accountant.get_privacy_spent())
        run_round_with_fixed_noise(other, [ZERO_MODEL] * 5, ZERO_MODEL)
        assert (own.num_releases, accountant.num_releases) == (2, 1)
