"""Pickles and states of a `RobustServer` with validation data. `saved_servers/write_validated.py` wrote them."""

import gzip
import io
import math
import pickle
from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest

import byzflow
from byzflow.aggregation.state import decode_state
from byzflow.aggregation.upgrade.rules import can_follow, upgrade_spec, upgrade_state
from byzflow.errors import CheckpointError

SAVED = Path(__file__).parents[1] / "data" / "inputs" / "saved_servers"
VERSIONS = ["0.6.0", "0.7.0", "0.9.0", "0.11.0", "0.15.0"]
AGGREGATORS = ["auto", "validated_mean", "validated_mean(readmission=0.5, memory=true)"]
LOSS = partial(math.dist, [1.0] * 12)


@cache
def read_servers(version):
    return pickle.loads(gzip.decompress((SAVED / f"validated_{version}.pickle.gz").read_bytes()))


def check_resumed(server):
    """It has run six rounds, and excludes sender 0, which reverses its update."""
    assert "vetted_mean" in repr(server)
    assert list(server._receiver.list_exclusions(range(7))) == [0]
    updates = 0.5 + 0.1 * np.random.RandomState(6).randn(7, 12)
    updates[0] *= -1
    outcome = server.aggregate(dict(enumerate(updates)), start=0)
    assert list(outcome.excluded) == [0]
    assert outcome.weights[0] == 0
    state = server.state_dict()
    assert decode_state(state["tree"], state["tensors"])["rounds"] == 7
    assert "validated_mean" not in state["tree"]


@pytest.mark.parametrize("aggregator", AGGREGATORS)
@pytest.mark.parametrize("version", VERSIONS)
def test_a_pickled_server_continues_with_vetted_mean(version, aggregator, caplog):
    data = read_servers(version)[aggregator]["pickle"]
    server = pickle.loads(data) if version == "0.15.0" else byzflow.upgrade.load(io.BytesIO(data))
    assert aggregator == "auto" or "validated_mean continues as vetted_mean" in caplog.text
    check_resumed(pickle.loads(pickle.dumps(server)))
    check_resumed(server)


@pytest.mark.parametrize("aggregator", AGGREGATORS)
@pytest.mark.parametrize("version", VERSIONS)
def test_a_state_continues_with_vetted_mean(version, aggregator):
    server = byzflow.RobustServer("auto" if aggregator == "auto" else "vetted_mean", f=1, server_loss=LOSS)
    server.load_state_dict(read_servers(version)[aggregator]["state"])
    check_resumed(server)


@pytest.mark.parametrize("version", [*VERSIONS[:-1], "0.12.0", "0.13.0"])
def test_plain_pickle_refuses_an_old_server_at_once(version):
    """So no subclass can load one without its conversion."""
    data = (
        read_servers(version)["auto"]["pickle"] if version in VERSIONS else (SAVED / f"{version}.pickle").read_bytes()
    )
    with pytest.raises((AttributeError, ImportError), match=r"module.* 'byzflow"):
        pickle.loads(data)


def test_another_aggregator_is_told_the_successor():
    with pytest.raises(CheckpointError, match=r"belongs to vetted_mean\(f=1\)"):
        byzflow.RobustServer("median", f=1).load_state_dict(read_servers("0.15.0")["validated_mean"]["state"])


@pytest.mark.parametrize("version", ["0.6.0", "0.11.0", "0.15.0"])
def test_a_subclass_that_sets_its_own_state_is_converted(version, monkeypatch):
    class OwnServer(byzflow.RobustServer):
        def __setstate__(self, state):
            vars(self).update(state)

    monkeypatch.setattr("byzflow.server.RobustServer", OwnServer)
    check_resumed(byzflow.upgrade.load(io.BytesIO(read_servers(version)["auto"]["pickle"])))


@pytest.mark.parametrize(
    ("stored", "today"),
    [
        ("validated_mean", "vetted_mean"),
        ("Validated-Mean(memory=true)", "vetted_mean"),
        ("validated_mean(f=2, readmission=0.5, memory=true, harm_tolerance=0.3)", "vetted_mean(f=2)"),
        ("arc(f=1) | validated_mean(f=1, own_arrays=true)", "arc(f=1) | vetted_mean(f=1, own_arrays=true)"),
        ("my_validated_mean(memory=true)", "my_validated_mean(memory=true)"),
        ("screened_mean(f=1, readmission=0.5)", "screened_mean(f=1, readmission=0.5)"),
    ],
)
def test_a_stored_spec_names_the_successor(stored, today):
    assert upgrade_spec(stored) == today
    assert can_follow({"aggregator": stored}, today, is_auto=False)


def test_the_state_of_a_plugin_keeps_its_names():
    state = {"measured_rounds": 3, "recent_harm": 0.5}
    assert upgrade_state(state) == state


def test_a_state_of_0_5_is_known_by_its_spec():
    state = read_servers("0.6.0")["validated_mean"]["state"]
    memory = {"sender_evidence": decode_state(state["tree"], state["tensors"])["memory"]["sender_evidence"]}
    assert "decision" not in upgrade_state(memory, "screened_mean(f=1)")
    decisions = upgrade_state(memory, "validated_mean(f=1)")["decision"]
    assert [node for node, decision in decisions.items() if decision is not None] == [0]
