"""A sweep tells when its stored runs had other encoded data than later ones."""

import dataclasses
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import data

pytestmark = pytest.mark.medium

SWEEP = """
federation.rounds = 2
nodes.count = 4
aggregation.f = 0  # with the default f, adding the median would give the mean another exchange, and so a new run
data = {name = "table.csv", label = "y", person = "row"}
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["mean"]
"""
TWO_AGGREGATORS = "--set", 'aggregation.aggregator=["mean", "median"]'


def invoke_and_read_stderr(command, *words):
    options = ["--on", "thread:"] if command == "sweep" else []
    result = CliRunner().invoke(group, [command, "sweep.toml", *options, *words], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stderr


def execute_sql(statement):
    with closing(sqlite3.connect("sweep.db")) as database, database:
        database.execute(statement)


@pytest.fixture(autouse=True)
def stored_sweep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("table.csv").write_text("x,y\n" + "".join(f"{row % 7},{'ab'[row % 7 > 3]}\n" for row in range(80)))
    Path("sweep.toml").write_text(SWEEP)
    invoke_and_read_stderr("sweep")


def shift_loaded_features(monkeypatch):
    def load_shifted_split(*arguments, load=data.load_split):
        split = load(*arguments)
        return dataclasses.replace(split, train_x=split.train_x + 1)

    monkeypatch.setattr(data, "load_split", load_shifted_split)


def test_another_version_with_the_same_data_is_silent():
    execute_sql("UPDATE run SET version = '9.0.0'")
    assert "--again" not in invoke_and_read_stderr("sweep", *TWO_AGGREGATORS) + invoke_and_read_stderr(
        "report", *TWO_AGGREGATORS
    )


def test_another_version_with_other_data_is_told_until_its_runs_are_trained_again(monkeypatch):
    execute_sql("UPDATE run SET version = '9.0.0'")
    shift_loaded_features(monkeypatch)
    assert "other data from table.csv" in invoke_and_read_stderr("sweep", "--check")
    invoke_and_read_stderr("sweep", "--again")
    assert "--again" not in invoke_and_read_stderr("report")


def test_two_readings_of_one_version_are_told(monkeypatch):
    shift_loaded_features(monkeypatch)
    invoke_and_read_stderr("sweep", *TWO_AGGREGATORS)
    assert re.search(r"1 stored.*other data.*table\.csv", invoke_and_read_stderr("report", *TWO_AGGREGATORS))


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_runs_without_a_digest_are_told_only_beside_later_ones(version):
    execute_sql(f"UPDATE run SET version = '{version}', config = json_remove(config, '$.data_digest')")
    assert "--again" not in invoke_and_read_stderr("report")
    for command in ("sweep", "report"):
        assert f"{version[:3]} may have read table.csv differently" in invoke_and_read_stderr(command, *TWO_AGGREGATORS)
