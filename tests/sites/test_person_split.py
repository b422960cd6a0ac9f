"""If a column identifies the person, nobody is in both the training data and held-out data."""

import json
import os
import re
import subprocess
import sys

import pytest
import torch

from byzflow.config import config
from byzflow.config.build import resolve_config
from byzflow.config.data import load_split, load_with_holdouts, make_claim
from byzflow.config.learners import Learners
from byzflow.errors import SpecError
from byzflow.learning.description.claims import merge_claims
from tests.sites.site_files import PERSON, SITES_FILE, invoke_with_site_config, load_site_config, write_site_csv
from tests.sites.site_runs import DEFAULT_KEYS

BY_FILE = "data.partition=column:file"
OVERLAP_WARNING = "same people"


def write_patient_tables(folder, ids_by_site, visits=6):
    """Each patient has another age, which therefore shows the person in the encoded data."""
    for site, ids in enumerate(ids_by_site):
        people = [person for person in ids for _ in range(visits)]
        columns = {"age": [20.5 + person for person in people], "patient_id": [f"P{person}" for person in people]}
        write_site_csv(
            folder / f"{site}.csv", len(people), **{name: cells.__getitem__ for name, cells in columns.items()}
        )


def collect_distinct_ages(x):
    return set(x[:, 0].tolist())


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("partition", ["iid", "column:file"])
@pytest.mark.parametrize(("seed", "key"), [(1, "data.min_rows=5"), (2, "data.min_rows=1")])
def test_each_person_is_in_one_set(tmp_path, caplog, partition, seed, key):
    write_patient_tables(tmp_path, [range(40), range(30, 79), [79]])  # ten people visit two sites
    settings = f"data.partition={partition}", f"federation.seed={seed}", "data.validation=0.2"
    split, held, _ = load_with_holdouts(load_site_config(tmp_path, PERSON, key, *settings))
    train_to_metrics, validation, test = map(
        collect_distinct_ages, (split.train_x, held["validation"][0], split.test_x)
    )
    assert (len(train_to_metrics), len(validation), len(test), len(train_to_metrics | validation | test)) == (
        48,
        12,
        20,
        80,
    )
    assert split.groups is None or set(split.groups.tolist()) == {0, 1, 2}
    assert OVERLAP_WARNING not in caplog.text


def test_no_node_trains_on_the_local_test_people_of_another(tmp_path):
    write_patient_tables(tmp_path, [range(60)])
    settings = load_site_config(tmp_path, PERSON, "data.partition=iid", "data.own_test=0.2")
    nodes = [make.keywords for make in Learners.load(resolve_config(settings, "star")).makers.values()]
    trained = collect_distinct_ages(torch.cat([node["data"][0] for node in nodes]))
    for node in nodes:
        assert len(node["test"][0])
        assert not trained & collect_distinct_ages(node["test"][0])


@pytest.mark.parametrize("began_with", [[], ["data.split=rows"]], ids=["people", "rows"])
def test_a_deployed_site_splits_as_its_run_began(tmp_path, began_with):
    write_patient_tables(tmp_path, [range(20)])
    file = tmp_path / "0.csv"
    agreed = merge_claims([make_claim(load_site_config(file, PERSON, *began_with), str(file))], 0)
    split = Learners.load(resolve_config(load_site_config(file, PERSON), "star", agreed)).split
    train, test = map(collect_distinct_ages, (split.train_x, split.test_x))
    assert train & test if began_with else (len(train), len(test)) == (15, 5)


@pytest.mark.parametrize("spell", [str, "P{}".format], ids=["numbers", "words"])
@pytest.mark.parametrize("people", [40, 1100])  # the reader keeps only hashes of so many ids
def test_the_stored_description_gives_the_same_split(tmp_path, spell, people):
    ids = ["NA" if person % 9 == 0 else spell(person * 7919 % 10007) for person in range(people)]
    file = write_site_csv(tmp_path / "a.csv", 2 * people, patient_id=lambda row: ids[row // 2])
    settings = load_site_config(file, PERSON, "data.partition=iid")
    first = load_split(settings)
    assert load_split(settings, first.description).test_x.equal(first.test_x)


@pytest.mark.slow
def test_each_process_holds_out_the_same_of_many_people(tmp_path):
    file = write_site_csv(tmp_path / "a.csv", 2200, patient_id=lambda row: f"P{row // 2}")
    program = f"""
from byzflow.learning.splits.data_files import load_file
from byzflow.learning.samples import ReadOptions
print(load_file({str(file)!r}, label="outcome", options=ReadOptions(person="patient_id")).test_x.tolist())
"""
    command = [sys.executable, "-c", program]
    first, second = (subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}) for seed in "12")
    assert first == second


@pytest.mark.parametrize(
    ("test_file", "first_id", "settings", "count"),
    [
        ("north_test", 10, [], 10),
        ("north_test", 10, ["data.split=rows"], 0),
        ("north_test", 20, [], 0),  # these numbers are other people at another site
        ("test", 35, [], 5),
    ],
)
def test_people_in_training_and_test_files_are_reported(tmp_path, caplog, test_file, first_id, settings, count):
    outcome = {"outcome": lambda row: "" if row == 3 else row % 2}
    write_site_csv(tmp_path / "north.csv", 40, patient_id=lambda row: f"P{row // 2}", **outcome)
    write_site_csv(tmp_path / "south.csv", 80, patient_id=lambda row: f"P{row // 2}", **outcome)
    write_site_csv(tmp_path / f"{test_file}.csv", 30, patient_id=lambda row: f"P{first_id + row // 2}", **outcome)
    load_split(load_site_config(tmp_path, BY_FILE, PERSON, *settings))
    assert re.findall(r"(\d+) people of the test files", caplog.text) == ([str(count)] if count else [])


def test_people_with_one_row_keep_the_split_of_rows(tmp_path, caplog):
    write_patient_tables(tmp_path, [range(40), range(40, 80)], visits=1)
    by_person, by_rows = (
        load_split(load_site_config(tmp_path, BY_FILE, PERSON, *keys)) for keys in ([], ["data.split=rows"])
    )
    assert by_person.train_x.equal(by_rows.train_x)
    assert not caplog.text


@pytest.mark.parametrize(
    ("settings", "step"),
    [
        ([BY_FILE, PERSON, "data.split=rows"], 'data.split = "person"'),
        (["data.partition=column:patient_id", PERSON], "needs two people"),
    ],
)
def test_a_split_of_rows_warns_of_people_in_both_sets(tmp_path, caplog, settings, step):
    write_patient_tables(tmp_path, [range(20), range(20, 40)])
    split = load_split(load_site_config(tmp_path, *settings))
    assert collect_distinct_ages(split.train_x) & collect_distinct_ages(split.test_x)
    assert any(OVERLAP_WARNING in line and step in line for line in caplog.messages)


@pytest.mark.medium
@pytest.mark.parametrize(("split", "other"), [("person", "rows"), ("rows", "person")])
def test_a_run_keeps_its_split_over_two_restarts(tmp_path, split, other):
    write_patient_tables(tmp_path / "data", [range(20), range(20, 40)])
    common = [f"data.name={tmp_path / 'data'}", BY_FILE, PERSON, "nodes.count=2", "model.name=softmax"]
    common.append(f"model.file={tmp_path / 'model.safetensors'}")
    saved = f"federation.checkpoint={tmp_path / 'saved'}", "federation.resume=true"

    def train_to_metrics(rounds, *settings):
        result = invoke_with_site_config("run", "--json", settings=[*common, f"federation.rounds={rounds}", *settings])
        return json.loads(result.stdout)["metrics"]

    train_to_metrics(1, *saved, f"data.split={split}")
    train_to_metrics(2, *saved)
    assert train_to_metrics(3, *saved) == pytest.approx(train_to_metrics(3, f"data.split={split}"))
    with pytest.raises(SpecError, match=f"the checkpoint has {split}"):
        resolve_config(load_site_config(tmp_path, *common, *saved, f"data.split={other}"), "star")


def test_equal_ids_at_several_sites_are_one_person(tmp_path):
    write_patient_tables(tmp_path, [range(60)] * 3, visits=1)
    split = load_split(load_site_config(tmp_path, BY_FILE, PERSON))
    assert collect_distinct_ages(split.train_x).isdisjoint(collect_distinct_ages(split.test_x))


@pytest.mark.medium
def test_a_run_keeps_its_person(tmp_path):
    write_patient_tables(tmp_path / "data", [range(20), range(20, 40)])
    settings = [f"data.name={tmp_path / 'data'}", BY_FILE, "model.name=softmax", "federation.rounds=1"]
    settings += [f"model.file={tmp_path / 'm.safetensors'}", f"federation.checkpoint={tmp_path / 'saved'}"]
    assert invoke_with_site_config("run", settings=[*settings, PERSON]).exit_code == 0
    settings.append("federation.resume=true")
    assert resolve_config(config.load(DEFAULT_KEYS, settings), "star").config.data.person == "patient_id"
    with pytest.raises(SpecError, match='the checkpoint has "patient_id", got "row"'):
        resolve_config(config.load(SITES_FILE, settings), "star")


def test_the_removed_key_is_refused():
    with pytest.raises(SpecError, match=r"data\.screening: .*remove this key"):
        config.parse_config({"data": {"screening": "sites"}}, "run.toml")
