"""`byzflow predict --keep`, and the notes that help to match predictions with rows."""

import csv
import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from safetensors.torch import save_file
from torch import nn

from byzflow.cli import group
from byzflow.learning.description.schema import Description, Input, Label
from byzflow.learning.trained_model import make_metadata

ROWS = [["Patient ID", "age"], ["007", "-5"], ["", ""], ["=1+1", "5"], ["", "-5"], ["NA", "5"], ["", ""]]


@pytest.fixture(autouse=True)
def model_and_table_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    module = nn.Sequential(nn.Linear(1, 2, bias=False))
    module[0].weight.data[:, 0] = module[0].weight.new_tensor([-1.0, 1.0])
    ids = Input(name="Patient ID", kind="unused", reason="it holds ids")
    columns = (Input(name="age", kind="number", centre=0, scale=1), ids)
    description = Description(label=Label(name="ill", classes=("no", "yes")), columns=columns)
    save_file(module.state_dict(), "model.safetensors", make_metadata(module, description))
    Path("new.csv").write_text("".join(",".join(row) + "\n" for row in ROWS))


def invoke_predict(*arguments: str) -> Result:
    return CliRunner().invoke(group, ["predict", "model.safetensors", *arguments])


@pytest.mark.parametrize("name", ["new.csv", "new.xlsx", "new.parquet"])
def test_each_id_stays_with_its_prediction(name: str) -> None:
    if name == "new.xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for row in ROWS:
            book.active.append(row)
        book.active["A4"].data_type = "s"  # text, and no formula
        book.save(name)
    elif name == "new.parquet":
        rows = [{"Patient ID": id or None, "age": int(age)} for id, age in ROWS[1:] if age]
        pytest.importorskip("pyarrow.parquet").write_table(pytest.importorskip("pyarrow").Table.from_pylist(rows), name)
    result = invoke_predict(name, "--keep", "patient id", "--keep", "age", "--json")
    predictions = [
        (row["Patient ID"], row["age"], row["prediction"]) for row in json.loads(result.stdout)["predictions"]
    ]
    assert predictions == [("007", "-5", "no"), ("=1+1", "5", "yes"), ("", "-5", "no"), ("NA", "5", "yes")]
    assert ("1 empty row is skipped" in result.stderr) == (name != "new.parquet")
    assert "--keep" not in result.stderr


def test_kept_cells_and_names_are_no_formulas() -> None:
    Path("new.csv").write_text("age,=note\n5,=1+1\n6,007\n")
    rows = csv.reader(invoke_predict("new.csv", "--keep", "=note").stdout.splitlines())
    assert [row[:2] for row in rows] == [["row", "'=note"], ["1", "'=1+1"], ["2", "007"]]


def test_the_option_is_suggested_only_for_ids_that_the_table_has() -> None:
    assert 'add --keep "Patient ID"' in invoke_predict("new.csv").stderr
    Path("new.csv").write_text("age,note\n5,a\n6,b\n")
    assert "--keep" not in invoke_predict("new.csv").stderr


@pytest.mark.parametrize(("name", "message"), [("ward", "no column 'ward' to keep"), ("prediction", "its own column")])
def test_a_column_that_cannot_be_kept_is_an_error(name: str, message: str) -> None:
    Path("new.csv").write_text("age,prediction\n5,a\n6,b\n")
    result = invoke_predict("new.csv", "--keep", name)
    assert result.exit_code
    assert message in result.output + str(result.exception)
