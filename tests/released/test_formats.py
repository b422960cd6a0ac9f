"""Stored files of each earlier format load, and a newer format gives a one-line error."""

import json
import re
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import save_file

from byzflow.aggregation import state as memory
from byzflow.aggregation.state import ByNode
from byzflow.checkpoints.upgrade import upgrade_checkpoint
from byzflow.cli import group
from byzflow.common.files import formats
from byzflow.config.description_file import format_description, load_description
from byzflow.errors import DataError, ModelError, NewerFormat
from byzflow.federation.round_report import RoundFile, RoundReport
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.learning.description.schema import Description
from byzflow.learning.trained_model import load_model, read_model_file
from byzflow.ledger import Ledger, read_entries
from byzflow.pages.run_page import render_run_page
from byzflow_flower.audit.round_audit import RoundAudit
from tests.flower.audit_files import append_audit, read_audits
from tests.released.releases import FOLDER, import_program

STORED = FOLDER / "843d8bb" / "stored"
ROOT = Path(__file__).parents[2]


@pytest.fixture
def first_release_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Copy the files that users of the first release stored into the working folder."""
    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def invoke_cli(*arguments: object) -> Any:
    return CliRunner().invoke(group, list(map(str, arguments)), catch_exceptions=False)


def test_an_audit_without_votes_is_shown(first_release_folder: Path) -> None:
    report = json.loads(invoke_cli("audit", "audit.jsonl", "--json").stdout)
    assert report["nodes"]


def test_the_state_of_an_aggregator_continues(first_release_folder: Path) -> None:
    """The first release itself comes to the same model and suspicions."""
    app = import_program(first_release_folder / "flower_app.py")
    strategy = app.robust()
    strategy.load_state(first_release_folder / "rule.safetensors")
    assert app.run(strategy, 1, [0.5] * 4) == pytest.approx([0.645053] * 4, rel=1e-5)
    assert strategy.audit[-1].suspicion[104] == pytest.approx(0.5904)


def test_the_state_of_a_server_among_processes_is_read(tmp_path: Path) -> None:
    """As the first release wrote it for `byzflow node`, whose configuration named the file itself."""
    file = tmp_path / "server.safetensors"
    assert Checkpoint(file).file == file / "federation.safetensors"
    memory.get_previous_path(file).touch()  # a crash can leave this one alone
    assert Checkpoint(file).file == file
    vector, state = torch.ones(3), {"momentum": {"nodes": {"0": torch.zeros(3)}}, "center": {"all": torch.ones(3)}}
    upgraded = upgrade_checkpoint({"vector": vector, "run": "byzflow", "schema": "9c", "round": 7, "memory": state})
    assert upgraded["rounds"] == 7
    assert upgraded["server"] == {"vector": vector}
    assert upgraded["memory"]["center"] is state["center"]["all"]
    assert isinstance(upgraded["memory"]["momentum"], ByNode)
    assert upgraded["memory"]["momentum"].keys() == {0}


def test_a_table_of_rounds_keeps_its_columns(tmp_path: Path) -> None:
    file = tmp_path / "rounds.csv"
    file.write_text("round,seconds,loss\n1,0.5,2.0\n")
    table = RoundFile(file, done=1)
    table(RoundReport(1, 0.25, (0, 1), {"accuracy": 0.5, "loss": 1.5}))
    table.close()
    assert file.read_text() == "round,seconds,loss\n1,0.5,2.0\n2,0.25,1.5\n"


def write_checkpoint(file: Path) -> None:
    memory.save_state(file, {"x": 1})


def write_audit(file: Path) -> None:
    append_audit(file, RoundAudit(1, "median", {1: 0.5}))


def write_ledger(file: Path) -> None:
    with Ledger(file, "a") as ledger:
        ledger.record(0, "median", {"a": np.ones(2)}, np.ones(2))


def write_rounds(file: Path) -> None:
    with closing(RoundFile(file)) as rounds:
        rounds(RoundReport(0, 0.5, (0, 1), weights={0: 0.5, 1: 0.5}))


@pytest.mark.parametrize(
    ("write", "readers", "newest"),
    [
        (write_checkpoint, [memory.load_state], formats.CHECKPOINT),
        (write_audit, [read_audits], formats.AUDIT),
        (write_ledger, [lambda file: list(read_entries(file)), lambda file: Ledger(file, "a").close()], formats.LEDGER),
        (write_rounds, [render_run_page, lambda file: RoundFile(file, done=1).close()], formats.ROUNDS),
    ],
)
def test_a_newer_format_is_told_in_one_line(
    tmp_path: Path, write: Callable[[Path], None], readers: list[Callable[[Path], Any]], newest: int
) -> None:
    file = tmp_path / "file.jsonl"
    write(file)
    for read in readers:
        read(file)
    number = rb'(checkpoint |"format": ?)\d'
    text, count = re.subn(number, rb"\g<1>%d" % (newest + 1), file.read_bytes())
    assert count == 1
    file.write_bytes(text)
    for read in readers:
        with pytest.raises(NewerFormat) as error:
            read(file)
        assert error.match(f"format {newest + 1},.*up to {newest}:")


DESCRIPTION = '{"label":{"classes":["a","b"]},"columns":[{"name":"x","kind":"number","centre":0.0,"scale":1.0}]}'
NEWER_FORMAT_ERROR = re.compile(r"format 2,.*up to 1:")


def add_format_version(description: str, version: int) -> str:
    return json.dumps(json.loads(description) | {"format": version} | ({"news": 1} if version > 1 else {}))


def test_a_description_has_a_number_and_keeps_the_digest_of_version_0_2(tmp_path: Path) -> None:
    description = Description.from_json(add_format_version(DESCRIPTION, 1))
    assert description.to_json().decode() == DESCRIPTION
    assert description.digest() == "42f2cb45f4008240"  # by 0.2.0
    file, text = tmp_path / "description.toml", format_description(description)
    assert "\nformat = 1\n" in text
    file.write_text(text)
    assert load_description(file) == description
    file.write_text(text.replace("format = 1", ""))  # as version 0.2 wrote it
    assert load_description(file) == description
    file.write_text(text.replace("format = 1", "format = 2\nnews = 1"))
    with pytest.raises(NewerFormat, match=NEWER_FORMAT_ERROR):
        load_description(file)
    with pytest.raises(DataError, match="format"):  # as for each malformed claim of a node
        Description.from_json(json.dumps(json.loads(DESCRIPTION) | {"format": 2}))


def test_newer_models_and_their_descriptions_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(FOLDER / "085cdee" / "misread" / "ids_with_gaps.csv", tmp_path / "rows.csv")
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(
        "federation = {rounds = 1, checkpoint = 'saved'}\nnodes.count = 2\nmodel.file = 'model.safetensors'\n"
        "data = {name = 'rows.csv', label = 'outcome', person = 'row'}"
    )
    assert invoke_cli("run", "run.toml").exit_code == 0
    file = Path("model.safetensors")
    arrays, metadata = read_model_file(file)
    assert (metadata.pop("byzflow_format"), metadata["format"]) == ("1", "pt")
    save_file(arrays, file, metadata)
    assert load_model(file).classes
    newer_description = {"description": add_format_version(metadata["description"], 2)}
    for change in ({"byzflow_format": "2"}, newer_description):
        save_file(arrays, file, metadata | change)
        assert NEWER_FORMAT_ERROR.search(invoke_cli("predict", file, "rows.csv").stderr)
    save_file(arrays, file, metadata | {"byzflow_format": "new"})
    with pytest.raises(ModelError, match=r"byzflow_format.*whole number"):
        load_model(file)
    checkpoint = Checkpoint("saved").file
    memory.save_state(checkpoint, memory.load_state(checkpoint) | {"metadata": newer_description})
    assert NEWER_FORMAT_ERROR.search(invoke_cli("run", "run.toml", "--resume").stderr)


def test_the_documentation_has_every_format() -> None:
    """The last line of each kind has the number that byzflow writes."""
    page = (ROOT / "byzflow" / "common" / "README.md").read_text(encoding="utf-8")
    table = {name: int(number) for name, number in re.findall(r"^\| `([A-Z]+)` +\| (\d+) +\|", page, re.MULTILINE)}
    assert table == {name: number for name, number in vars(formats).items() if name.isupper()}


def test_the_manual_has_the_formats_of_this_version() -> None:
    constants = {
        "federation checkpoints": "CHECKPOINT",
        "ledgers": "LEDGER",
        "audits": "AUDIT",
        "round reports": "ROUNDS",
        "sweeps": "SWEEP",
        "Lightning state": "LIGHTNING",
        "rank fault logs": "FAULTS",
        "models": "MODEL",
        "data schemas": "DESCRIPTION",
    }
    page = (ROOT / "docs" / "compatibility.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| ([\w ,]+) \| (\d+) \|", page, re.MULTILINE)
    table = {constants[kind]: int(number) for kinds, number in rows for kind in kinds.split(", ")}
    assert table == {name: number for name, number in vars(formats).items() if name.isupper()}
