"""`byzflow run` on the tables and images of tests/data/inputs/tables/files."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config
from byzflow.config.data import load_split

FOLDER = Path(__file__).parents[1] / "data" / "inputs" / "tables" / "files"


@pytest.fixture(autouse=True)
def inputs_as_working_directory(monkeypatch):
    monkeypatch.chdir(FOLDER)


def choose_config_and_overrides(name, overrides):
    return ("run.toml" if "." in name or name == "train_and_test" else "images.toml"), [f"data.name={name}", *overrides]


def invoke_run(name, *overrides):
    file, overrides = choose_config_and_overrides(name, [*overrides, "federation.rounds=3"])
    return CliRunner().invoke(group, ["run", file, "--json", *(f"--set={override}" for override in overrides)])


def train_on_file(name, *overrides):
    """Return the data of a run, and its metrics."""
    result = invoke_run(name, *overrides)
    assert result.exit_code == 0, result.output
    summary = json.loads(result.stdout.splitlines()[-1])
    return load_split(config.load(*choose_config_and_overrides(name, overrides))), summary["metrics"]


def list_unscaled_values(split, name):
    """Return the numbers of a column before they were scaled, in a table whose inputs are all numbers."""
    columns = [column for column in split.description.columns if column.kind != "unused"]
    [place] = [place for place, column in enumerate(columns) if column.name == name]
    scaled = [*split.train_x[:, place].tolist(), *split.test_x[:, place].tolist()]
    return sorted(round(value * columns[place].scale + columns[place].centre) for value in scaled)


def read_second_column(name, separator):
    return [line.split(separator)[1] for line in Path(name).read_text().splitlines()[1:]]


@pytest.mark.medium
@pytest.mark.parametrize(
    "arguments", [("footer.csv",), ("right.xlsx",), ("no_names.csv", "data.label=3"), ("plus_and_minus.csv",)], ids=str
)
def test_the_same_run_as_with_the_plain_file(arguments):
    (expected, expected_metrics), (split, metrics) = train_on_file("right.csv"), train_on_file(*arguments)
    assert (len(split.train_y), len(split.test_y), split.classes) == (60, 20, 2)
    assert split.train_x.equal(expected.train_x)
    assert split.train_y.equal(expected.train_y)
    assert metrics["loss"] == expected_metrics["loss"]


def test_thousands_separators_are_read():
    split, _ = train_on_file("thousands.tsv")
    assert list_unscaled_values(split, "balance") == sorted(
        int(cell.replace(",", "")) for cell in read_second_column("thousands.tsv", "\t")
    )


def test_cells_below_a_detection_limit_are_read():
    split, _ = train_on_file("below_the_limit.csv")
    assert split.shape == (2,)
    assert list_unscaled_values(split, "crp") == sorted(
        int(cell.lstrip("<")) for cell in read_second_column("below_the_limit.csv", ",")
    )


def test_ids_are_left_out_and_a_key_leaves_columns_out():
    split, metrics = train_on_file("ids_with_gaps.csv")
    assert re.search(r"patient_id: not used.* ids", split.told)
    assert metrics["accuracy"] < 0.8
    assert train_on_file("right.csv", 'data.exclude=["crp"]')[0].shape == (1,)


def test_a_regression_is_one_line_whose_step_works():
    result = invoke_run("regression.csv")
    assert result.exit_code == 2
    [line] = result.stderr.splitlines()
    assert all(part in line for part in ("regression.csv", "outcome", 'data.task = "regression"'))
    split, metrics = train_on_file("regression.csv", "data.task=regression")
    assert split.target_scale is not None
    assert "rmse" in metrics


def test_one_class_is_one_line(tmp_path):
    (tmp_path / "ill.csv").write_text(Path("right.csv").read_text().replace("well", "ill"))
    result = invoke_run((tmp_path / "ill.csv").as_posix())
    assert result.exit_code == 2
    [line] = result.stderr.splitlines()
    assert all(part in line for part in ("ill.csv", "outcome", "class"))


def test_a_rare_class_is_counted_and_has_its_recall():
    split, metrics = train_on_file("rare_class.csv")
    assert "ill: 24, well: 376" in split.told
    assert metrics["balanced_accuracy"] == pytest.approx((metrics["recall/ill"] + metrics["recall/well"]) / 2)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("a_space_for_missing.csv",), "4 missing values"),
        (("no_names_words.csv", 'data.label="3"', "data.min_rows=1"), "80 samples of 10 numbers"),
        (("windows_1252.csv", "data.encoding=cp1252"), "Zürich, Genève"),
    ],
    ids=str,
)
def test_all_rows_are_read(arguments, text):
    split, _ = train_on_file(*arguments)
    assert len(split.train_y) + len(split.test_y) == 80
    assert text in split.told


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("name", "sizes"), [("train_and_test", (50, 30)), ("training_and_testing", (4, 4))])
def test_a_folder_keeps_its_test_set(name, sizes):
    split, _ = train_on_file(name)
    assert (len(split.train_y), len(split.test_y)) == sizes


def test_scans_of_16_bits_differ():
    split, _ = train_on_file("scans_16_bits")
    assert split.shape == (1, 8, 8)
    assert len(split.train_x.unique()) > 256
    assert split.train_x.max() - split.train_x.min() > 0.9
