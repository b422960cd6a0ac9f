"""`byzflow describe`, `byzflow predict` and `load_model`, with the runs that write their files."""

import csv
import json
import shutil
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from click.testing import CliRunner, Result
from safetensors.torch import save_file
from torch import nn

from byzflow.aggregation import state as memory
from byzflow.cli import group
from byzflow.config import config, learners
from byzflow.config.build import make_plan
from byzflow.errors import ByzflowError, DataError, ModelError
from byzflow.learning import load_model
from byzflow.learning.model_files.layers import ARGUMENTS, build_layers, describe_layers
from byzflow.learning.own_layers import ChannelsLast, PaddedShortcut, Residual
from byzflow.learning.trained_model import read_model_file
from tests.sites.site_runs import SITES_FOLDER, SiteRun

pytestmark = pytest.mark.medium

RUN_TOML = (
    "[federation]\nrounds = 20\n[nodes]\ncount = 2\n[data]\nname = 'right.csv'\nlabel = 'outcome'\nperson = 'row'\n"
)
RUN_TOML += "[model]\nfile = 'model.safetensors'\n"
ROW = {"age": 70, "pulse": 80, "smoker": "no"}


class CustomModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.LazyLinear(3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.linear(x)


def invoke_cli(*arguments: Any, code: int = 0, **settings: Any) -> Result:
    overrides = [word for key, value in settings.items() for word in ("--set", f"{key.replace('_', '.', 1)}={value}")]
    result = CliRunner().invoke(group, [*map(str, arguments), *overrides], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


@pytest.fixture(autouse=True)
def run_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    shutil.copyfile(SITES_FOLDER / "right.csv", tmp_path / "right.csv")
    (tmp_path / "run.toml").write_text(RUN_TOML)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_file_alone_predicts_raw_rows_in_any_form(run_folder: Path) -> None:
    invoke_cli("run", "run.toml", federation_rounds=40)
    (run_folder / "right.csv").unlink()
    (run_folder / "new.csv").write_text("note;SMOKER;pulse;age\nx;No;80;70\ny;pipe;;30\n")
    rows = list(csv.DictReader(invoke_cli("predict", "model.safetensors", "new.csv").stdout.splitlines()))
    assert [row["row"] for row in rows] == ["1", "2"]
    assert rows[0]["prediction"] == "mild"
    model = load_model("model.safetensors")
    expected = [float(rows[0][f"probability_{name}"]) for name in model.classes]
    columns = {name: [value] for name, value in ROW.items()}
    for data in (ROW, [ROW], columns, pa.table(columns), "new.csv", {"age": "70", "pulse": "80.0", "smoker": " NO"}):
        assert model.predict_proba(data)[0] == pytest.approx(expected, abs=1e-5)
    for data, message in (
        ({"age": 70, "pulse": 80}, "columns smoker are missing"),
        (ROW | {"age": "old"}, r"column age .*got 'old'"),
        ([[70, 80, "no"]], "rows by column name"),
    ):
        with pytest.raises(DataError, match=message):
            model.predict(data)
    (run_folder / "usual").touch()
    assert (run_folder / "model.safetensors").stat().st_mode == (run_folder / "usual").stat().st_mode


def test_predict_gives_the_figures_of_the_server(run_folder: Path) -> None:
    sites = SiteRun(run_folder, "federation.rounds=2")
    processes = {node: sites.process(node, "lacks_a_word.csv") for node in (0, 1)}
    processes["server"] = sites.process("server", "right.csv", "data.test_share=1")
    metrics = sites.finish(processes)["server"].metrics
    result = invoke_cli("predict", sites.model, SITES_FOLDER / "columns_in_another_order.csv", "--json")
    assert metrics["accuracy"] < 1
    assert json.loads(result.stdout)["metrics"] == pytest.approx(metrics)


def test_a_regression_predicts_in_the_units_of_its_target(run_folder: Path) -> None:
    rows = "".join(f"{x},{x % 7},{1000.5 + 20 * x}\n" for x in np.random.default_rng(0).integers(0, 50, 80))
    (run_folder / "right.csv").write_text("size,noise,outcome\n" + rows)
    assert 'data.task = "regression"' in invoke_cli("run", "run.toml", code=2).output
    invoke_cli("run", "run.toml", data_task="regression", model_name="softmax", training_lr=0.1, training_momentum=0.5)
    assert load_model("model.safetensors").predict({"size": 10, "noise": 3})[0] == pytest.approx(1200.5, abs=10)
    assert (
        "needs classes" in invoke_cli("run", "run.toml", code=2, data_task="regression", data_partition="gamma").output
    )


def test_the_best_round_is_kept_also_over_a_resume() -> None:
    settings = {"model_keep": "best", "federation_checkpoint": "saved", "metrics_file": "m.jsonl"}
    invoke_cli("run", "run.toml", federation_rounds=6, **settings)
    invoke_cli("run", "run.toml", "--resume", federation_rounds=9, training_lr=100, **settings)
    reports = [json.loads(line) for line in Path("m.jsonl").read_text().splitlines()]
    accuracies = [report["metrics"]["accuracy"] for report in reports]
    best = int(np.argmax(accuracies)) + 1
    assert best <= 6
    assert accuracies[-1] < max(accuracies)
    assert read_model_file(Path("model.safetensors"))[1]["rounds"] == str(best)


def test_a_server_without_data_keeps_the_best_round_of_the_sites(run_folder: Path) -> None:
    sites = SiteRun(
        run_folder, "model.keep=best", "federation.rounds=30", f"federation.checkpoint={run_folder / 'saved'}"
    )
    files = {"server": "nowhere.csv", 0: "right.csv", 1: "right.csv"}
    reports: list[Any] = []
    sites.finish({id: sites.process(id, files[id], sinks=[reports.append] * (id == "server")) for id in files})
    saved_round, lines = int(read_model_file(sites.model)[1]["rounds"]), sites.lines["server"]
    assert 1 < saved_round < 30
    assert any("is the best, with accuracy" in line for line in lines)
    assert (
        f"loss {reports[saved_round - 1].sites[0]['loss']:.4g},"
        in lines[lines.index(f"the sites in round {saved_round}:") + 1]
    )

    sites.run(files, "federation.resume=true", "federation.rounds=31")
    assert lines.count(f"the sites in round {saved_round}:") == 2


def test_a_resumed_run_uses_the_stored_description(run_folder: Path) -> None:
    invoke_cli("run", "run.toml", federation_rounds=2, federation_checkpoint="saved")
    stored = load_model("model.safetensors").description
    shutil.copyfile(SITES_FOLDER / "rows_in_another_order.csv", run_folder / "right.csv")
    invoke_cli("run", "run.toml", "--resume", federation_rounds=3, federation_checkpoint="saved")
    assert load_model("model.safetensors").description == stored
    invoke_cli("describe", "run.toml", "-o", "data.toml")
    result = invoke_cli(
        "run", "run.toml", "--resume", code=2, federation_checkpoint="saved", data_description="data.toml"
    )
    assert "made with another description" in result.output


def test_a_checkpoint_of_version_0_1_keeps_its_encoding(run_folder: Path) -> None:
    """That release stored no description, and took a column of ids as an input. The expected row is from its code."""
    lines = (SITES_FOLDER / "right.csv").read_text().splitlines()
    rows = [f"{3 * number + number % 2},{line}" for number, line in enumerate(lines[1:])]
    (run_folder / "right.csv").write_text("\n".join([f"patient_id,{lines[0]}", *rows]))
    (run_folder / "saved").mkdir()
    memory.save_state(run_folder / "saved" / "federation.safetensors", {"rounds": 1})
    settings = config.load("run.toml", ["federation.checkpoint=saved", "federation.resume=true"])
    assert make_plan(settings, "star").learners.split.train_x[0].tolist() == pytest.approx(
        [0.2799, 0.7718, -0.9483, -0.7884, -0.7338, 1.6583], abs=1e-4
    )


def test_a_checkpoint_of_version_0_1_on_a_misread_file_names_the_step_for_nodes(run_folder: Path) -> None:
    (run_folder / "saved").mkdir()
    memory.save_state(
        run_folder / "saved" / "federation.safetensors", {"rounds": 1, "server": {"vector": torch.zeros(7)}}
    )
    with pytest.raises(ByzflowError, match=r"upgrade\.tables\.load_split"):
        make_plan(config.load("run.toml", ["federation.checkpoint=saved", "federation.resume=true"]), "star")


def test_an_edited_description_is_used(run_folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = "".join(
        f"{row % 3 + 1},{(-9, 200, 220, 240)[row % 4]},{row * 7 % 11},{'ab'[row % 2]}\n" for row in range(40)
    )
    (run_folder / "right.csv").write_text("pain,chol,bed,outcome\n" + rows)
    invoke_cli("describe", "run.toml", "-o", "data.toml")
    assert "exists: add --update" in invoke_cli("describe", "run.toml", "-o", "data.toml", code=2).output
    text = (run_folder / "data.toml").read_text()
    for old, new in (
        ('"pain"\nkind = "number"', '"pain"\nkind = "word"'),
        ('"bed"\nkind = "number"', '"bed"\nkind = "unused"'),
        ('"chol"\n', '"chol"\nmissing = [-9]\n'),
    ):
        text = text.replace(old, new)
    (run_folder / "data.toml").write_text(text)
    invoke_cli("describe", "run.toml", "-o", "data.toml", "--update")
    columns = {column["name"]: column for column in tomllib.loads((run_folder / "data.toml").read_text())["columns"]}
    assert (columns["chol"]["centre"], columns["chol"]["missing"], columns["bed"]["kind"]) == (220, ["-9"], "unused")
    learners._log_once.cache_clear()  # an earlier test may have logged the same lines
    with caplog.at_level("INFO", "byzflow.data"):
        invoke_cli("run", "run.toml", federation_rounds=1, data_description="data.toml")
    for line in ("pain: one-hot, 3 categories", "bed: not used", "scale 16.33; 10 missing", "a: 20, b: 20"):
        assert line in caplog.text
    assert load_model("model.safetensors").encode({"pain": 2, "chol": -9}).tolist() == [[0, 0, 1, 0]]


@pytest.mark.parametrize(
    ("table", "settings", "message"),
    [
        ("x,outcome\n" + "1,a\n5,a\n2,a\n" * 4, {}, "only the class 'a'"),
        ("x,y,outcome\n" + "1,u,a\n1,u,b\n" * 6, {}, "have the same inputs"),
        ("x,outcome\n" + "1,3.5\n5,3.5\n" * 6, {"data_task": "regression"}, "check that its values differ"),
        ("x,outcome\n" + "1,a\n5,b\n" * 6, {"data_exclude": '["z"]'}, "no input column 'z'"),
        ("x,outcome\n" + "1,a\n5,b\n" * 6, {"data_test_share": 1}, "data.test_share"),
        ("x,outcome\n" + "1,a\n5,b\n" * 6, {"data_description": "none.toml"}, "data.description: none.toml"),
    ],
    ids=["one class", "no spread", "one target", "exclude", "share", "description"],
)
def test_data_without_usable_inputs_or_classes_are_an_error(
    run_folder: Path, table: str, settings: dict[str, Any], message: str
) -> None:
    (run_folder / "right.csv").write_text(table)
    assert message in invoke_cli("run", "run.toml", code=2, **settings).output


def test_a_model_with_its_own_code_needs_its_module() -> None:
    invoke_cli("run", "run.toml", model_name=f"{__name__}:CustomModel")
    assert "--model" in invoke_cli("predict", "model.safetensors", "right.csv", code=2).output
    assert (
        "accuracy"
        in invoke_cli("predict", "model.safetensors", "right.csv", "--model", f"{__name__}:CustomModel").output
    )
    with pytest.raises(ModelError, match="does not fit"):
        load_model("model.safetensors", nn.Linear(2, 2))


def test_each_known_layer_is_built_again() -> None:
    shared = nn.Tanh()
    module = nn.Sequential(
        PaddedShortcut(0),
        nn.Conv2d(2, 4, 3, 2, 1, groups=2, bias=False, padding_mode="reflect"), nn.BatchNorm2d(4, eps=0.5),
        nn.GroupNorm(2, 4), nn.MaxPool2d(2, ceil_mode=True), nn.AvgPool2d(2, 1), nn.AdaptiveAvgPool2d((3, 2)),
        ChannelsLast(), Residual(nn.Identity(), nn.ReLU()),
        nn.Dropout2d(), nn.Flatten(2), nn.Conv1d(4, 4, 3, padding="same"), nn.MaxPool1d(2), nn.BatchNorm1d(4), shared,
        nn.Sequential(nn.Flatten(), nn.LayerNorm(12), nn.LeakyReLU(0.3), nn.ELU(2), nn.GELU("tanh"), nn.SiLU()), shared,
        nn.Linear(12, 3), nn.Sigmoid(), nn.ReLU(), nn.Dropout(), nn.Identity(), nn.LogSoftmax(1),
    ).eval()  # fmt: skip
    assert {type(layer).__name__ for layer in module.modules()} == {*ARGUMENTS, "Sequential", "Residual"}
    built, x = build_layers(describe_layers(module)).eval(), torch.randn(3, 2, 13, 13)
    built.load_state_dict(module.state_dict(), assign=True)
    assert built(x).equal(module(x))


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({}, "no description"),
        ({"layers": '["Module", {}]'}, "malformed layers"),
        ({"layers": '["Linear", {"in_features": 1000000, "out_features": 1000000, "bias": true}]'}, "does not fit"),
    ],
)
def test_other_files_are_refused(metadata: dict[str, str], message: str) -> None:
    description = '{"label": {"classes": ["a", "b"]}, "array": {"shape": [2], "low": 0, "high": 1}}'
    save_file(
        {"weight": torch.zeros(2, 2)},
        "other.safetensors",
        {**metadata, "description": description} if metadata else None,
    )
    with pytest.raises(ByzflowError, match=message):
        load_model("other.safetensors").predict([[0.0, 0.0]])


def test_predict_advises_no_config_key() -> None:
    invoke_cli("run", "run.toml", federation_rounds=1)
    Path("stray.csv").write_text("age,pulse,smoker\n70,80,no\nold,80,no")
    Path("latin.csv").write_text("age,pulse,smoker\n70,80,né", encoding="cp1252")
    for folder in ("empty", "mixed"):
        Path(folder).mkdir()
    Path("mixed/a.csv").write_text("age,pulse,smoker\n70,80,no")
    Path("mixed/b.csv").write_text("age,pulse\n70,80")
    cases = {
        "stray.csv": "leave it empty",
        "latin.csv": "--encoding",
        "latin.csv --encoding klingon": "--encoding",
        "empty": "another folder",
        "mixed": "one file",
    }
    for arguments, advice in cases.items():
        message = invoke_cli("predict", "model.safetensors", *arguments.split(), code=2).output
        assert advice in message
        assert "data." not in message
