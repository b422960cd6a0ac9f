"""Copies of servers and peers keep what a subclass has added, and leave out what Flower has cached."""

import copy
import pickle

import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg
from torch import nn

from byzflow import GossipPeer, RobustServer
from byzflow_flower import Robust, legacy
from byzflow_flower.robust.strategy import get_run
from byzflow_lightning import RobustGossip
from tests.flower.federation import make_grid, make_initial_model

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
