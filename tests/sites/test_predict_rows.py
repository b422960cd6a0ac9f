"""A row has one prediction, whatever the other rows are, and numbers far from the training give a warning."""

import csv
import random
import re
import statistics
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import save_file
from torch import nn

from byzflow.cli import group
from byzflow.errors import DataError, ModelError
from byzflow.learning import TrainedModel, load_model
from byzflow.learning.description.schema import Description, Input, Label
from byzflow.learning.readers import text_rows, text_tables
from byzflow.learning.samples import ReadOptions
from byzflow.learning.trained_model import detect_decimal, make_metadata, read_model_file
from tests.tiers import weekly_case

NUMBER_COLUMNS = tuple(Input(name=name, kind="number", centre=0, scale=1) for name in ("pay", "rate"))
WORD_COLUMN = Input(name="sex", kind="word", words=("f", "F", "True", "1"))
COMMA, POINT = ",", "."
CELLS = ["72.500", "72,500", "\t1.250", "0,2", "0.25", "1.234,5", "7", "0", "", "NA", "12%", "71 kg", "<5", "true"]


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def save_and_load_linear_model(form: str | None, columns: tuple[Input, ...] = NUMBER_COLUMNS) -> TrainedModel:
    description = Description(label=Label(name="ill", classes=("no", "yes")), columns=columns)
    module = nn.Sequential(nn.Linear(*description.shape, 2))
    save_file(module.state_dict(), "model.safetensors", make_metadata(module, description, form))
    return load_model("model.safetensors")


def write_csv(text: str) -> str:
    Path("new.csv").write_text(text)
    return "new.csv"


@pytest.mark.medium
@pytest.mark.parametrize("form", [None, COMMA, POINT])
@pytest.mark.parametrize("separator", [";", weekly_case(","), "Python"])
def test_a_row_alone_has_the_inputs_that_it_has_among_others(
    form: str | None, separator: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text_rows, "CHUNK_CHARS", 1)
    monkeypatch.setattr(text_rows, "MIN_CHUNK_ROWS", 2)
    model, rng, compared = save_and_load_linear_model(form, (*NUMBER_COLUMNS, WORD_COLUMN)), random.Random(0), 0

    def encode_or_none(rows: list[dict[str, Any]]) -> torch.Tensor | None:
        if separator != "Python":
            with Path("new.csv").open("w", newline="") as file:
                csv.writer(file, delimiter=separator).writerows([["pay", "rate", "sex"], *map(dict.values, rows)])
        try:
            return model.encode(rows if separator == "Python" else "new.csv")
        except DataError:
            return None

    for _ in range(40):
        cells = rng.sample([*CELLS, 1.125, None], 3)
        rows = [
            {rng.choice(["pay", "Pay"]): rng.choice(cells), "rate": rng.choice(cells), "sex": sex}
            for sex in rng.sample(["f", "F", "other", True, 1, 1.0], 3)
        ]
        if (together := encode_or_none(rows)) is not None:
            compared += 1
            for row, inputs in zip(rows, together, strict=True):
                assert encode_or_none([row]).tolist() == [inputs.tolist()], rows
    assert compared >= 10


def test_a_run_stores_the_form_of_its_numbers() -> None:
    rows = [f"{20 + k % 7}.{k * 37 % 1000:03};0,{k % 9 + 1};{'yes' if k % 7 > 3 else 'no'}\n" for k in range(40)]
    Path("loans.csv").write_text("pay;rate;label\n" + "".join(rows))
    data = "data = {name = 'loans.csv', person = 'row'}"
    Path("run.toml").write_text(f"{data}\nmodel.file = 'model.safetensors'\nfederation.rounds = 1")
    assert CliRunner().invoke(group, ["run", "run.toml"]).exit_code == 0
    assert read_model_file(Path("model.safetensors"))[1]["decimal"] == COMMA
    model = load_model("model.safetensors")
    for data in (write_csv("pay;rate\n22.500;0\n"), {"pay": "22.500", "rate": 0}):
        assert torch.equal(model.encode(data), model.encode({"pay": 22500, "rate": 0}))


def test_the_form_is_only_what_the_file_shows() -> None:
    description = save_and_load_linear_model(None).description
    assert not detect_decimal(description, Path("absent.csv"), ReadOptions())
    for row, mark in (("1;2", ""), ("1,5;2.5", ""), ("1.125;2", "."), ("1.125;2,5", ",")):
        assert detect_decimal(description, Path(write_csv(f"pay;rate;ill\n{row};no\n")), ReadOptions()) == mark
    with pytest.raises(ModelError, match="decimal must be"):
        save_and_load_linear_model("x")


@pytest.mark.parametrize(("form", "rows"), [(None, "72.500;0,2"), (COMMA, "0.5;0\n72.500;0")])
def test_a_cell_with_two_meanings_asks_for_the_option(form: str | None, rows: str) -> None:
    model = save_and_load_linear_model(form)
    with pytest.raises(DataError, match=r"column pay has '72\.500'.*--decimal"):
        model.encode(write_csv(f"pay;rate\n{rows}\n"))
    assert model.encode(model.read("new.csv", decimal=","))[-1, 0] == 72500
    assert model.encode(model.read("new.csv", decimal="."))[-1, 0] == 72.5


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("separator", ["\t", ";"])
@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["1,638", "0,91", "2,5"], [1.638, 0.91, 2.5]),
        (["1.638", "0.91", "2.5"], [1.638, 0.91, 2.5]),
        (["1,638", "2,250", "1,125"], [1.638, 2.25, 1.125]),
        (["1,638", "912", "22,500", "3,100"], [1638, 912, 22500, 3100]),
        (["1.638", "912", "22.500", "3.100"], [1638, 912, 22500, 3100]),
    ],
)
def test_a_model_without_a_mark_reads_its_own_table(separator: str, cells: list[str], values: list[float]) -> None:
    pay = Input(name="pay", kind="number", centre=statistics.mean(values), scale=statistics.pstdev(values))
    model = save_and_load_linear_model(None, (pay, NUMBER_COLUMNS[1]))

    def read_pay_column(rows: list[str]) -> list[float]:
        text = "".join(f"{cell}{separator}0\n" for cell in rows)
        return model.read(write_csv(f"pay{separator}rate\n{text}")).columns["pay"].values.tolist()

    assert read_pay_column(cells) == values
    assert [read_pay_column([cell])[0] for cell in cells] == values


def test_a_guessed_fraction_among_whole_numbers_asks_for_the_option() -> None:
    model = save_and_load_linear_model(None, (Input(name="pay", kind="number", centre=20, scale=50), NUMBER_COLUMNS[1]))
    with pytest.raises(DataError, match="--decimal"):
        model.read(write_csv("pay\trate\n" + "".join(f"{cell}\t0\n" for cell in ("7", "1,638", "1,200", "1,010"))))


def test_the_option_holds_after_a_chunk_with_the_other_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_rows, "CHUNK_CHARS", 1)
    model = save_and_load_linear_model(None)
    assert (
        model.encode(model.read(write_csv("pay;rate\n" + "0.5;0\n" * 40 + "72.500;0\n"), decimal=","))[-1, 0] == 72500
    )


def test_other_conventions_and_old_models_keep_working(caplog: pytest.LogCaptureFixture) -> None:
    assert save_and_load_linear_model(COMMA).encode(write_csv("pay,rate\n1.5,0.25\n")).tolist() == [[1.5, 0.25]]
    assert save_and_load_linear_model(POINT).encode(write_csv("pay,rate\n1.125,0\n")).tolist() == [[1.125, 0]]
    assert not caplog.text
    assert save_and_load_linear_model(None).encode(write_csv("pay,rate\n1.125,0\n")).tolist() == [[1.125, 0]]
    assert re.search(r"1.125 .*fraction.*--decimal", caplog.text)


def test_neither_other_columns_nor_the_size_of_a_file_count(monkeypatch: pytest.MonkeyPatch) -> None:
    notes = "".join(f"1,2,{cell}\n" for cell in [*range(20), "late"])
    assert len(save_and_load_linear_model(None).encode(write_csv(f"pay,rate,note\n{notes}"))) == 21
    monkeypatch.setattr(text_tables, "FLOAT64_CELLS", 0)
    assert save_and_load_linear_model(None).read(write_csv("pay,rate\n0.1,0\n9,0\n")).columns[
        "pay"
    ].values.tolist() == [0.1, 9]


def test_numbers_in_another_unit_give_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    glucose = Input(name="glucose", kind="number", centre=5.5, scale=1.3)
    model = save_and_load_linear_model(
        None, (WORD_COLUMN, glucose, Input(name="rare", kind="number", centre=0.001, scale=0.03))
    )
    model.predict(write_csv("sex,glucose,rare\nf,4.5,1\nf,14,0\nf,,0\n"))
    assert not caplog.text
    model.predict([{"sex": "f", "glucose": value, "rare": 0} for value in [5] * 500 + [81]])
    assert re.search(r"column glucose .*outside.* 1 of 501 .*row 501", caplog.text)
    result = CliRunner().invoke(
        group, ["predict", "model.safetensors", write_csv("sex,glucose,rare\nf,81,0\nf,90,0\n")]
    )
    assert re.search(r"glucose .*outside.* 2 of 2", result.stderr + caplog.text)


@pytest.mark.parametrize(("centre", "scale", "rows"), [(3300, 550, 1), (3300, 1500, 1), (50_000, 60_000, 12)])
def test_kilograms_among_grams_give_a_warning(
    centre: float, scale: float, rows: int, caplog: pytest.LogCaptureFixture
) -> None:
    model = save_and_load_linear_model(None, (Input(name="weight", kind="number", centre=centre, scale=scale),))
    model.predict({"weight": [0, None, centre / 2, centre]})
    assert not caplog.text
    model.predict({"weight": [centre / 1000] * rows})
    assert re.search(rf"column weight .*outside.* {rows} of {rows} rows", caplog.text)


def test_the_long_tail_of_the_own_table_gives_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    rng = random.Random(0)
    values = [rng.lognormvariate(0, 1.5) for _ in range(2000)]
    column = Input(name="cost", kind="number", centre=statistics.mean(values), scale=statistics.pstdev(values))
    model = save_and_load_linear_model(None, (column,))
    assert model.encode({"cost": values}).max() > 10
    assert not caplog.text
    model.encode({"cost": [1000 * value for value in values]})
    assert "column cost is far outside" in caplog.text


def test_ids_that_a_spreadsheet_would_compute_are_escaped() -> None:
    save_and_load_linear_model(None)
    write_csv("id,pay,rate\n" + "".join(f"{cell},1,1\n" for cell in ["+49-30-1234", "-2+3", "=1+1", "-1", "+"]))
    output = CliRunner().invoke(group, ["predict", "model.safetensors", "new.csv", "--keep", "id"]).stdout
    assert [row["id"] for row in csv.DictReader(output.splitlines())] == ["'+49-30-1234", "'-2+3", "'=1+1", "-1", "+"]


def test_a_fraction_is_no_guess_if_other_numbers_prove_the_mark(caplog: pytest.LogCaptureFixture) -> None:
    for form, text in ((None, "pay,rate\n9.423,0.25\n"), (POINT, "pay;rate\n9.423;0.25\n")):
        assert save_and_load_linear_model(form).read(write_csv(text)).columns["pay"].values.tolist() == [9.423]
    save_and_load_linear_model(None).encode({"pay": ["9.423", "0.25"], "rate": [0, 0]})
    assert not caplog.text
    save_and_load_linear_model(None).read(write_csv('pay,rate\n"9,423",0.25\n'))
    assert "9,423 is read as 9423" in caplog.text
    save_and_load_linear_model(None).encode({"pay": ["9.423", "0.25", "0,25"], "rate": [0, 0, 0]})
    assert "'9.423' is read as 9.423" in caplog.text


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("name", ["radius mean", "Radius_Mean", "mean radus", "weight"])
def test_a_missing_column_suggests_an_unused_one_that_is_close(name: str, caplog: pytest.LogCaptureFixture) -> None:
    columns = tuple(Input(name=name, kind="number", centre=0, scale=1) for name in ("mean radius", "mean radius 2"))
    model, ending = (
        save_and_load_linear_model(None, columns),
        "" if name == "weight" else f"; if {name!r} is 'mean radius', rename it",
    )
    rows = "".join(f"{k / 7:.2f},{k % 5},{'yes' if k % 2 else 'no'}\n" for k in range(60))
    with pytest.raises(DataError, match=f"even if they are empty{ending}$"):
        model.encode(write_csv(f"{name},mean radius 2,ill\n{rows}"))
    Path("data.json").write_bytes(model.description.to_json())
    Path("run.toml").write_text("data.name = 'new.csv'\ndata.person = 'row'\ndata.description = 'data.json'")
    output = CliRunner().invoke(group, ["run", "run.toml", "--check"]).output + caplog.text
    assert f"their values count as missing{ending}\n" in output
