"""The test files of a folder are never trained on, and belong to their sites. No file is a site by mistake."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from PIL import Image

from byzflow.cli import group
from byzflow.config import build
from byzflow.config.build import resolve_config
from byzflow.config.learners import Learners
from byzflow.errors import SpecError
from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import ReadOptions
from byzflow.learning.splits.data_files import load_file
from tests.sites.site_files import invoke_with_site_config, load_site_config, write_site_csv

BY_FILE = "data.partition=column:file"


def write_tables(folder, names, rows=20):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_site_csv(folder / name, rows)


def read_sites(folder, **options):
    """Return the sites of the training rows and of the test rows, each with its number of files."""
    sets = read_samples(folder, ReadOptions(label="outcome", group="file", **options))
    return [[] if samples is None else samples.groups.tolist()[::20] for samples in sets]


@pytest.mark.parametrize(
    ("train", "test", "site"),
    [
        ("{}.csv", "{}_test.csv", "{}"),
        ("{}.csv", "Test - {}.CSV", "{}"),
        ("{}.csv", "{}.test.csv", "{}"),
        ("{}.csv", "{}TestSet.csv", "{}"),
        ("{}.csv", "{}_validation_data.csv", "{}"),
        ("{}.csv", "test/{}.csv", "{}"),
        ("{}.csv", "Testing/{}_test.csv", "{}"),
        ("{}_train.csv", "{}_test.csv", "{}"),
        ("training_{}.csv", "test_{}.csv", "{}"),
        ("{}_train.csv", "test/{}.csv", "{}"),
        ("train/{}.csv", "test/{}.csv", "{}"),
        ("train/{}_train.csv", "test/{}_test.csv", "{}"),
        ("train/{}.csv", "{}_test.csv", "{}"),
        ("{}/train.csv", "{}/test.csv", "{}"),
        ("{}/patients.csv", "{}/test.csv", "{}/patients"),
        ("{}/patients.csv", "{}/test/patients.csv", "{}/patients"),
        ("{}/train/patients.csv", "{}/test/patients.csv", "{}/patients"),
    ],
)
def test_a_test_file_belongs_to_its_site(tmp_path, train, test, site):
    write_tables(tmp_path, [train.format("east"), train.format("strain"), test.format("strain")])
    assert read_sites(tmp_path) == [[site.format("east"), site.format("strain")], [site.format("strain")]]


@pytest.mark.parametrize("test", ["test.csv", "TestData.csv", "test_2.csv", "test/all.csv", "holdout.csv"])
@pytest.mark.parametrize("folder", ["", "sites/"])
def test_a_lone_test_file_is_the_test_set(tmp_path, test, folder):
    write_tables(tmp_path, [f"{folder}east.csv", f"{folder}west.csv", test])
    assert read_sites(tmp_path) == [["east", "west"], [""]]


def test_one_site_may_end_its_rows_with_separators(tmp_path):
    write_tables(tmp_path, ["east.csv", "west.csv"])
    clean = load_file(str(tmp_path), label="outcome")
    (tmp_path / "east.csv").write_text((tmp_path / "east.csv").read_text().replace("\n", ",,\n"))
    assert load_file(str(tmp_path), label="outcome", seed=0, column="file").train_x.equal(clean.train_x)


def test_no_further_file_is_trained_on(tmp_path):
    used = ["east.csv", "east_test.csv", "west_train.csv", "west_test.csv"]
    write_tables(tmp_path, [*used, "west.csv", "west_val.csv", "old/east.csv", "south.xlsx"])
    assert read_sites(tmp_path) == [["east", "west"], ["east", "west"]]
    notes = read_samples(tmp_path, ReadOptions(label="outcome"))[0].notes
    assert "not used: old, south.xlsx, west.csv, west_val.csv" in notes


@pytest.mark.parametrize("name", ["blood_test", "Val Gardena"])
def test_a_name_in_doubt_is_refused_until_the_key_decides(tmp_path, name):
    write_tables(tmp_path, ["east.csv", f"{name}.csv"])
    with pytest.raises(SpecError, match=rf"{name}\.csv.*data\.test_files"):
        Learners.load(resolve_config(load_site_config(tmp_path, BY_FILE), "star"))
    assert read_sites(tmp_path, test_files=True) == [["east"], [""]]
    assert read_sites(tmp_path, test_files=False) == [sorted([name, "east"]), []]


def test_a_folder_of_test_files_alone_is_read_whole(tmp_path):
    write_tables(tmp_path, ["blood_test.csv", "urine_test.csv"])
    assert read_sites(tmp_path) == [["blood_test", "urine_test"], []]


@pytest.mark.parametrize("site", ["", "north"])
def test_a_test_folder_of_images_is_held_out_but_a_class_is_not(tmp_path, site):
    for folder, count in ((site, 3), ("test", 1)):
        for name in ("valid", "forged"):
            (tmp_path / folder / name).mkdir(parents=True)
            for number in range(count):
                Image.new("L", (4, 4), 10 * number + len(name)).save(tmp_path / folder / name / f"{number}.png")
    split = load_file(str(tmp_path), column="folder" if site else "")
    assert (len(split.train_y), len(split.test_y), split.names) == (6, 2, ("forged", "valid"))


@pytest.mark.medium
def test_a_linear_fit_that_fails_on_its_test_files_reports_that_score(tmp_path):
    for name, sign in (("east", 1), ("east_test", -1), ("west", 1), ("west_test", -1)):
        columns = {"age": lambda row: row / 2, "outcome": lambda row, sign=sign: sign * (row - 199.5) > 0}
        write_site_csv(tmp_path / "data" / f"{name}.csv", 400, **columns)
    file = tmp_path / "run.toml"
    file.write_text(
        'nodes.count = 2\nmodel.name = "linear"\n[data]\nlabel = "outcome"\npartition = "column:file"\nperson = "row"'
    )
    result = CliRunner().invoke(group, ["run", str(file), "--json", f"--set=data.name={tmp_path / 'data'}"])
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["metrics"]["accuracy"] < 0.2


def test_more_files_than_nodes_with_data_are_refused(tmp_path):
    write_tables(tmp_path, ["east.csv", "summary.csv", "west.csv"])
    for settings in (["nodes.count=2"], ["nodes.count=3", "nodes.byzantine=1", "aggregation.aggregator=median"]):
        with pytest.raises(SpecError, match=r"2 nodes with data, got 3 \(east, summary, west\)"):
            Learners.load(resolve_config(load_site_config(tmp_path, BY_FILE, *settings), "star"))


@pytest.mark.parametrize("partition", ["iid", "column:ward", "column:file"])
def test_a_pooled_table_is_refused_whatever_the_nodes(tmp_path, partition):
    write_tables(tmp_path, ["east.csv", "west.csv"])
    names, *east = (tmp_path / "east.csv").read_text().splitlines()
    west = (tmp_path / "west.csv").read_text().splitlines()[1:]
    (tmp_path / "all.csv").write_text("\n".join([names, *sorted(east + west)]))
    with pytest.raises(SpecError, match=r"all\.csv repeats"):
        Learners.load(resolve_config(load_site_config(tmp_path, f"data.partition={partition}"), "star"))
    write_tables(tmp_path, ["all.csv"], rows=40)  # a site that is as large as the others together
    assert len(read_samples(tmp_path, ReadOptions(label="outcome"))[0]) == 80
    assert not read_samples(tmp_path, ReadOptions(label="outcome"))[0].pooled_file


@pytest.mark.medium
@pytest.mark.parametrize(
    ("began_with", "nodes", "other", "is_recorded"),
    [("true", 2, "false", True), ("false", 4, "true", True), ("false", 4, "true", False)],
)
def test_a_resumed_run_keeps_its_test_files(tmp_path, monkeypatch, began_with, nodes, other, is_recorded):
    monkeypatch.chdir(tmp_path)
    write_tables(Path("data"), ["east.csv", "east_test.csv", "west.csv", "west_test.csv"], rows=40)
    common = [f"data.name={tmp_path / 'data'}", BY_FILE, f"nodes.count={nodes}", "model.name=softmax"]
    saved = f"federation.checkpoint={tmp_path / 'saved'}", "federation.resume=true"

    def train(rounds, *settings, model="resumed"):
        settings = [*common, f"model.file={tmp_path / model}.safetensors", f"federation.rounds={rounds}", *settings]
        return json.loads(invoke_with_site_config("run", "--json", settings=settings).stdout)

    with monkeypatch.context() as patch:
        if not is_recorded:  # as up to 0.15
            patch.setattr(build, "make_split_metadata", lambda *arguments: {})
        train(1, *saved, f"data.test_files={began_with}")
    train(2, *saved)
    resumed, whole = train(3, *saved), train(3, f"data.test_files={began_with}", model="whole")
    assert resumed["metrics"] == pytest.approx(whole["metrics"])
    assert len(resumed["sites"]) == nodes
    with pytest.raises(SpecError, match=f"test_files: the checkpoint has {began_with}"):
        resolve_config(load_site_config(tmp_path, *common, *saved, f"data.test_files={other}"), "star")
