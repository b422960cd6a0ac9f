"""The audits, checkpoints and pickles of Flower runs of earlier releases open whole."""

import io
import json
import pickle
import sys

import pytest
import torch
from flwr.app import ConfigRecord, Context, RecordDict
from flwr.serverapp.strategy import FedAvg

import byzflow.upgrade
from byzflow.aggregation.state import ByNode, load_state, save_state
from byzflow.errors import SpecError
from byzflow_flower import Rejection, Robust
from byzflow_flower.audit.reputation import Reputation
from byzflow_flower.gossip.client import STORED_STATE, _load_state
from byzflow_flower.robust.strategy import get_run
from tests.flower.audit_files import read_audits
from tests.flower.federation import make_grid, measure_target_distance, run_strategy
from tests.released.releases import FOLDER, RELEASES, import_program

OBJECTS = ("strategy", "strategy after a run", "strategy of the older API", "gossip strategy", "audit", "reputation")


@pytest.fixture(scope="module")
def held_objects():
    module = import_program(FOLDER / "held_objects.py")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("held_objects", module.__name__):  # the pickles name its classes
            patch.setitem(sys.modules, name, module)
        yield module


def load_both_ways(data):
    """Return the object of the converter, and that of plain pickle unless that fails at once."""
    objects = [byzflow.upgrade.load(io.BytesIO(data))]
    try:
        return [*objects, pickle.loads(data)]
    except ImportError, AttributeError:
        return objects


@pytest.mark.medium
@pytest.mark.parametrize("release", RELEASES)
def test_a_pickle_loads_whole_or_fails_at_once(release, held_objects, subtests):
    stored = held_objects.read_objects(FOLDER / release)
    for name in stored.keys() & OBJECTS:
        data, expected = stored[name]
        with subtests.test(name):
            objects = load_both_ways(data)
            assert len(objects) == 2 or release != "0.15.0"
            for instance in objects:
                if name == "strategy of the older API":
                    run = get_run(instance.robust)
                    assert run.trail.client_ids is instance.clients
                    assert instance._inner.strategy is instance.strategy
                if name == "reputation":
                    assert instance.add_round({}, {}, [Rejection(1, "bytes")], f=1).strikes == {1: 3}
                if name == "audit":
                    assert json.dumps([audit.as_dict() for audit in instance])
                if name in ("strategy", "strategy after a run"):  # its step averages by hand, which needs that option
                    get_run(instance).wrapped.metrics = "median"
                result = held_objects.to_plain(held_objects.find_functions(name)[1](instance))
                if name in ("strategy", "strategy after a run"):
                    assert result == [pytest.approx(expected[0], rel=1e-3), *expected[1:]]
                else:
                    assert result == expected


@pytest.mark.medium
def test_a_pickled_strategy_that_needs_strategy_metrics_goes_on_in_a_new_robust(held_objects, tmp_path):
    data, expected = held_objects.read_objects(FOLDER / "0.17.0")["strategy after a run"]
    with pytest.raises(SpecError, match='strategy_metrics="median"'):
        held_objects.run_strategy(pickle.loads(data))
    old = pickle.loads(data)
    new = Robust(old.strategy, "momentum | median", f=1, trained=("w",), strategy_metrics="median")
    old.save_state(tmp_path / "state.safetensors")
    new.load_state(tmp_path / "state.safetensors")
    assert held_objects.run_strategy(new)[0] == pytest.approx(expected[0], rel=1e-3)


@pytest.mark.parametrize("file", ["085cdee/flower/audit.jsonl", "0.2.0/flower/audit.jsonl"])
def test_the_suspicion_marks_the_suspects_of_an_audit_without_any(file):
    audits = [audit for audit in read_audits(FOLDER / file) if audit.step == "train"]
    expected = {node for node, score in audits[-1].suspicion.items() if score >= 0.5}
    assert expected
    assert audits[-1].suspects.keys() == expected
    assert {f"node {node}" for node in expected} <= set(byzflow.make_verdict(FOLDER / file).suspects)


def test_an_audit_of_the_first_format_has_no_votes():
    assert {audit.votes for audit in read_audits(FOLDER / "843d8bb" / "stored" / "audit.jsonl")} == {0}


@pytest.mark.parametrize(("ids", "retired", "expected"), [("", [], 7), ("100 101 102 103", [103], 6)])
def test_the_absent_members_of_a_checkpoint_without_their_ids_stay(ids, retired, expected, tmp_path):
    run_strategy(Robust(FedAvg(), "median", f=1, checkpoint=tmp_path), make_grid(7), 1)
    saved = load_state(tmp_path / "flower.safetensors")
    saved["kept"]["nodes"] = {"connected": 7, "expected": 7} | ({"ids": ids} if ids else {})
    first_keys = ("kept", "metrics", "model", "rounds", "strategy")
    save_state(tmp_path / "flower.safetensors", {key: saved[key] for key in first_keys})
    resumed = Robust(FedAvg(), "median", f=1, checkpoint=tmp_path, exclude_nodes=retired)
    run_strategy(resumed, make_grid(3), 2)
    assert [audit.server_round for audit in resumed.audit] == [2]
    assert get_run(resumed).nodes.num_members == expected


def test_a_suspicion_without_a_count_of_judgements_is_settled(tmp_path):
    state = Reputation({3: 0.32}).as_state()
    del state["node judged"]
    save_state(tmp_path / "state.safetensors", state)
    strategy = Robust(FedAvg(), "median", f=1)
    strategy.load_state(tmp_path / "state.safetensors")
    reputation = get_run(strategy).trail.reputation.add_round({}, {}, [Rejection(3, "bytes")], f=1)
    assert reputation.suspicion[3] == pytest.approx(0.8 * 0.32 + 0.2)


def test_the_memory_of_an_earlier_rule_of_auto_gets_the_names_of_today(tmp_path):
    evidence = ByNode({100: torch.tensor(0.25)})
    stored = {"auto_rule": "validated_mean", "auto_release": "0.7", "recent_harm": evidence}
    save_state(tmp_path / "state.safetensors", stored | {"measured_rounds": evidence})
    strategy = Robust(FedAvg(), server_loss=measure_target_distance)
    strategy.load_state(tmp_path / "state.safetensors")
    assert dict(strategy.state) == {"recent_rise": {100: 0.25}}


def test_a_gossip_client_of_version_0_5_keeps_its_evidence():
    context = Context(1, 1, {}, RecordDict({STORED_STATE: ConfigRecord({"7": [0.5, 3.0]})}), {})
    assert _load_state(context)["sender_evidence"][7].tolist() == [0.5, 3.0]
