"""A sweep holds out people and test files. Runs with another split keep their ids, and stay visible."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.experiments.identity import hash_settings, resolve_id_settings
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


def store_runs(*settings):
    """Store the runs of a sweep under the ids that they have without `data.person`, and return its table."""
    person = "data.person=row" if "data.split=rows" in settings else "data.person=patient_id"
    result = invoke("sweep", "sweep.toml", "--on", "thread:", *(f"--set={setting}" for setting in (*settings, person)))
    with closing(sqlite3.connect("sweep.db")) as database, database:
        database.execute("UPDATE run SET id = ?", [compute_id(*settings)])
        database.execute("UPDATE metric SET run = ?", [compute_id(*settings)])
    return result.stdout


def test_stored_runs_are_reported_and_not_taken_for_new_ones():
    table = store_runs(*EARLIER_SPLIT)
    report = invoke("report", "sweep.toml")
    assert report.stdout == table
    assert 'data.split = "rows", data.test_files = false' in report.stderr
    assert "data.person is missing" in CliRunner().invoke(group, ["sweep", "sweep.toml"]).stderr
    assert "0 done" in invoke("sweep", "sweep.toml", "--on", "thread:", "--set=data.person=patient_id").stderr
    with closing(sqlite3.connect("sweep.db")) as database:
        ids = {id for (id,) in database.execute("SELECT id FROM run")}
    assert ids == {ID_IN_0_15, compute_id("data.person=patient_id")}


def test_a_begun_sweep_keeps_the_column_that_it_took_for_the_person():
    Path("sweep.toml").write_text(SWEEP + "data.test_files = false\ntraining.lr = 0.05")
    store_runs()
    Path("sweep.toml").write_text(SWEEP + 'data.test_files = false\nsweep.each."training.lr" = [0.05, 0.2]')
    continued = invoke("sweep", "sweep.toml", "--on", "thread:")
    assert "2 runs, 1 done" in continued.stderr
    assert invoke("report", "sweep.toml").stdout == continued.stdout
    assert invoke("sweep", "sweep.toml", "--on", "thread:", "--set=data.person=patient_id").stdout == continued.stdout


def test_runs_with_the_removed_screening_are_reported():
    table = store_runs("data.test_files=false")
    settings = resolve_id_settings(read_plan("sweep.toml", ["data.test_files=false"]).runs[0].config)
    settings["data"]["screening"] = "sites"
    with closing(sqlite3.connect("sweep.db")) as database, database:
        database.execute("UPDATE run SET id = ?", [hash_settings(settings)])
        database.execute("UPDATE metric SET run = ?", [hash_settings(settings)])
    assert invoke("report", "sweep.toml", "--set=data.test_files=false").stdout == table
