"""The rounds and verdicts that earlier releases have stored keep their meaning."""

import copy
import pickle
import subprocess
import sys
from dataclasses import asdict

import pytest

import byzflow
from byzflow.records.record import RoundRecord
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.participants import FILTER, SIZE, Entry
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds
from tests.released.releases import FOLDER

FILTERED = "a filter dropped its update, which may be poisoned or come from unusual data"
WRONG_LOSS = "server_loss does not behave like a loss: it is lower for a random model"


def reload_without(instance, *names):
    """Return an object from the pickle of a release in which it lacked these fields."""
    old = copy.copy(instance)
    for name in names:
        del vars(old)[name]
    return pickle.loads(pickle.dumps(old))


@pytest.mark.parametrize("name", ["flower.jsonl", "server.jsonl"])
def test_a_loss_that_version_0_7_warned_of_is_wrong(name):
    file = RunFile(FOLDER / "0.7.0" / "meanings" / "stored_validation" / name)
    file.read_all()
    doubts = [round.basis.get("doubt", "") for round in file.rounds]
    assert doubts == ["wrong" if round.validation else "" for round in file.rounds]
    assert any(doubts)


def test_a_wrong_loss_in_a_round_without_a_basis_accuses_nobody():
    suspects = {"a": "it raised the validation loss in 3 of 3 rounds", "b": "its updates are zero"}
    warned = reload_without(Round(2, "abc", validation=WRONG_LOSS), "basis", "sources")
    assert judge_rounds([Round(1, "abc", suspects=suspects), warned]).suspects == ["b"]


@pytest.mark.parametrize(("weight", "f", "is_idle"), [(0.0, 2, True), (0.1, 2, False), (0.0, 1, False)])
def test_the_weights_show_an_idle_round_of_version_0_8(weight, f, is_idle):
    report = RoundRecord(0, 0.0, (1, 2), weights={"1": 0.0, "2": weight}, basis={"f": f})
    assert convert_record(report).is_idle == is_idle
    assert report.basis == {"f": f}


def test_the_reasons_show_whom_a_filter_of_version_0_12_has_dropped():
    round = Round(1, "abc", exclusions={"a": FILTERED, "b": "it raised the validation loss"})
    assert reload_without(round, "filtered").filtered == ["a"]
    assert reload_without(round) == round


@pytest.mark.parametrize(
    ("reason", "assessment", "causes"),
    [(FILTERED, "", (FILTER,)), ("", "Its size may explain that", (SIZE,)), ("its updates are zero", "", ())],
)
def test_the_texts_of_an_entry_of_version_0_12_show_its_causes(reason, assessment, causes):
    entry = Entry("node 3", "unusual", "", reason, assessment)
    assert reload_without(entry, "causes").causes == causes
    stored = {name: value for name, value in asdict(entry).items() if name != "causes"}
    assert byzflow.Verdict(1, 3, 5, entries=[stored]).entries[0].causes == causes
    assert reload_without(entry).causes == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    "load", ["from byzflow.upgrade import load", "import byzflow_lightning.robust_gossip; from pickle import load"]
)
def test_a_shared_table_of_version_0_13_is_loaded(load, tmp_path):
    """Runs with many nodes pickled it by its class. Lightning loads the checkpoint of a RobustGossip by itself."""
    path = tmp_path / "table.pickle"
    path.write_bytes(b"cbyzflow.verdicts.tables\nSharedTable\n)\x81}(V_parts\n]}Va\nVfar\nsaV_size\nK\x01ub.")
    program = f"{load}; import sys; assert load(open(sys.argv[1], 'rb')) == {{'a': 'far'}}"
    subprocess.run([sys.executable, "-c", program, path], check=True)
