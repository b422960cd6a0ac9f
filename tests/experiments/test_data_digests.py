"""A sweep tells when its stored runs had other encoded data than later ones."""

import dataclasses
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import data

FILE = """
federation.rounds = 2
nodes.count = 4
data = {name = "table.csv", label = "y"}
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["mean"]
"""
MORE = "--set", 'aggregation.aggregator=["mean", "median"]'


def read_notes(command, *words):
    options = ["--on", "thread:"] if command == "sweep" else []
    done = CliRunner().invoke(group, [command, "sweep.toml", *options, *words], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stderr


def change_database(statement):
    with closing(sqlite3.connect("sweep.db")) as database, database:
        database.execute(statement)


@pytest.fixture(autouse=True)
def stored_sweep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("table.csv").write_text("x,y\n" + "".join(f"{row % 7},{'ab'[row % 7 > 3]}\n" for row in range(80)))
    Path("sweep.toml").write_text(FILE)
    read_notes("sweep")


def change_reader(monkeypatch):
    def load_split(*arguments, load=data.load_split):
        split = load(*arguments)
        return dataclasses.replace(split, train_x=split.train_x + 1)

    monkeypatch.setattr(data, "load_split", load_split)


def test_another_version_with_the_same_data_is_silent():
    change_database("UPDATE run SET version = '9.0.0'")
    assert "--again" not in read_notes("sweep", *MORE) + read_notes("report", *MORE)


def test_another_version_with_other_data_is_told_until_its_runs_are_trained_again(monkeypatch):
    change_database("UPDATE run SET version = '9.0.0'")
    change_reader(monkeypatch)
    assert "other data from table.csv" in read_notes("sweep", "--check")
    read_notes("sweep", "--again")
    assert "--again" not in read_notes("report")


def test_two_readings_of_one_version_are_told(monkeypatch):
    change_reader(monkeypatch)
    read_notes("sweep", *MORE)
    assert "1 stored runs got other data from table.csv" in read_notes("report", *MORE)


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])
def test_runs_without_a_digest_are_told_only_beside_later_ones(version):
    change_database(f"UPDATE run SET version = '{version}', config = json_remove(config, '$.data_digest')")
    assert "--again" not in read_notes("report")
    for command in ("sweep", "report"):
        assert f"{version[:3]} may have read table.csv differently" in read_notes(command, *MORE)
