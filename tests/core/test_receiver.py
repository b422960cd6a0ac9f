"""A host changes its receiver only through a verb for that purpose, or a whole `state_dict`."""

import pytest

import byzflow
from byzflow.aggregation.monitor.suspects import STATE_KEY as EVIDENCE_KEY
from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.state import ByNode
from byzflow.engine.declared_state import get_sender_state
from byzflow.errors import CheckpointError

MEAN = byzflow.parse("mean")
TRIMMED_MEAN = byzflow.parse("trimmed_mean", f=2)
MEMORY = {"center": 1.0, EVIDENCE_KEY: ByNode({"Leeds": {"score": 3}})}


@pytest.fixture
def receiver():
    receiver = Receiver(TRIMMED_MEAN, 2)
    receiver.resume_memory(dict(MEMORY))
    receiver.raised_f = 3
    return receiver


def test_a_whole_state_is_loaded(receiver):
    loaded = Receiver(MEAN)
    loaded.load_state_dict(receiver.state_dict())
    assert (loaded.operator, loaded.f, loaded.round_f, loaded.state) == (TRIMMED_MEAN, 2, 3, MEMORY)


@pytest.mark.parametrize("key", Receiver(MEAN).state_dict())
def test_a_state_without_a_key_is_refused_and_changes_nothing(receiver, key):
    state = receiver.state_dict()
    del state[key]
    loaded = Receiver(MEAN)
    with pytest.raises(CheckpointError, match=f"lacks {key}:"):
        loaded.load_state_dict(state)
    assert loaded.state_dict() == Receiver(MEAN).state_dict()


def test_an_apps_f_replaces_a_raised_one(receiver):
    receiver.override_f(1)
    assert (receiver.f, receiver.round_f) == (1, 1)


def test_an_apps_memory_keeps_the_evidence(receiver):
    receiver.override_memory({"momentum": 2.0})
    assert receiver.state == {"momentum": 2.0, EVIDENCE_KEY: MEMORY[EVIDENCE_KEY]}


def test_stored_entries_do_not_reach_a_shared_state(receiver):
    shared = receiver.share_state()
    receiver.store_entries({"center": 2.0})
    assert (shared, receiver.state) == (MEMORY, MEMORY | {"center": 2.0})


def test_a_fork_without_memory_leaves_that_of_its_origin(receiver):
    assert receiver.fork(keeps_memory=False).state == {}
    assert receiver.fork().state == receiver.state == MEMORY


def test_a_forgotten_sender_stays_in_a_shared_state():
    receiver = Receiver(byzflow.parse("screened_gossip", f=1))
    names = get_sender_state(receiver.operator)
    assert names
    receiver.resume_memory({name: ByNode({1: "stale", 2: "new"}) for name in names})
    shared = receiver.share_state()
    receiver.forget_sender(1)
    assert receiver.state == {name: {2: "new"} for name in names}
    assert shared == {name: {1: "stale", 2: "new"} for name in names}
