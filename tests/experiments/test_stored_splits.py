"""A sweep holds out people and test files. Runs with another split keep their ids, and stay visible."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.experiments.plan import read_plan

pytestmark = pytest.mark.medium

SWEEP = """
federation.rounds = 2
nodes.count = 3
data.name = "data"
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["mean"]
"""
ID_IN_0_15 = "d05009bd37b8f57fbd98863c3868adaec4c2721a0566d867fc13830fd95829ed"
EARLIER_SPLIT = "data.split=rows", "data.test_files=false"


@pytest.fixture(autouse=True)
def sweep_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sweep.toml").write_text(SWEEP)
    Path("data").mkdir()
    for site, name in enumerate(["east", "east_test", "west", "west_test", "north"]):
        rows = [f"P{site}{row // 4:02},{(row * 7 + site) % 11}.5,{'ab'[row // 4 % 2]}\n" for row in range(40)]
        Path("data", f"{name}.csv").write_text("".join(["patient_id,x,y\n", *rows]))


def compute_id(*settings):
    return read_plan("sweep.toml", settings).runs[0].id


def invoke(*words):
    result = CliRunner().invoke(group, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


def test_an_id_changes_exactly_with_the_split():
    assert compute_id(*EARLIER_SPLIT) == ID_IN_0_15
    assert len({ID_IN_0_15, compute_id(), compute_id("data.test_files=false")}) == 3
    assert compute_id() == compute_id("data.test_files=true") == compute_id("data.split=rows")  # the files are the test
    assert compute_id("data.own_test=0.2") != compute_id("data.own_test=0.2", "data.split=rows")
    assert compute_id("data.test_files=false") == compute_id("data.test_files=false", "data.split=person")


def test_stored_runs_are_reported_and_not_taken_for_new_ones():
    stored = invoke("sweep", "sweep.toml", "--on", "thread:", *(f"--set={setting}" for setting in EARLIER_SPLIT))
    report = invoke("report", "sweep.toml")
    assert report.stdout == stored.stdout
    assert 'data.split = "rows", data.test_files = false' in report.stderr
    assert "0 done" in invoke("sweep", "sweep.toml", "--on", "thread:").stderr
    with closing(sqlite3.connect("sweep.db")) as database:
        assert {id for (id,) in database.execute("SELECT id FROM run")} == {ID_IN_0_15, compute_id()}
