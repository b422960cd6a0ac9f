"""The shortest call is the safe one: each way to omit the aggregator or f withstands a reversing participant."""

from functools import partial

import pytest

from byzflow.errors import ByzflowError
from tests.guarantees import default_hosts as hosts

OMISSIONS = {
    "neither": {},
    "auto alone": {"aggregator": "auto"},
    "f alone": {"f": 1},
    "a name alone": {"aggregator": "trimmed_mean"},
    "a chain alone": {"aggregator": "nnm | trimmed_mean"},
}
ENTRY_POINTS = {
    "RobustServer": hosts.train_robust_server,
    "Robust": hosts.train_robust,
    "legacy.Robust": hosts.train_legacy_robust,
    "gossip_client": hosts.train_gossip_client,
    "GossipPeer": hosts.train_gossip_peer,
    "Federation": hosts.train_federation,
    "Federation in gossip": partial(hosts.train_federation, topology="complete"),
    "Federation in a cluster": partial(hosts.train_federation, topology="cluster:1"),
    "config file": hosts.train_config,
    "byzflow node": hosts.train_node_processes,
    "GossipTraining": hosts.train_gossip_training,
    "VirtualWorkers": hosts.train_virtual_workers,
}
WITH_SOCKETS = ("GossipPeer", "byzflow node")
ENTRIES = [pytest.param(entry, marks=[pytest.mark.medium] if entry in WITH_SOCKETS else []) for entry in ENTRY_POINTS]
MIN_PROGRESS = 0.7


@pytest.mark.parametrize("omission", OMISSIONS)
@pytest.mark.parametrize("entry", ENTRIES)
def test_a_reversing_participant_is_withstood(entry, omission):
    assert ENTRY_POINTS[entry](OMISSIONS[omission]) > MIN_PROGRESS


@pytest.mark.parametrize("entry", ENTRIES)
def test_f_of_zero_is_the_plain_mean_and_learns_nothing(entry):
    assert ENTRY_POINTS[entry]({"f": 0}) < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("options", [None, *OMISSIONS.values()], ids=["robust_ddp", *OMISSIONS])
def test_a_reversing_rank_is_withstood(options):
    assert hosts.train_ranks(options) > MIN_PROGRESS


@pytest.mark.slow
def test_ranks_with_f_of_zero_learn_nothing():
    assert hosts.train_ranks({"f": 0}) < 0.1


def test_flower_gossip_on_a_ring_needs_f():
    with pytest.raises(ByzflowError, match=r"4 neighbours.*got 2"):
        hosts.train_gossip_client({}, "ring")
    assert hosts.train_gossip_client({"f": 1}, "ring") > 0.3
