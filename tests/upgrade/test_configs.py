"""Removed keys and commands give an error, and the upgrade step of a config resumes its stored run."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from tests.released.releases import FOLDER


def invoke_cli(*arguments: str) -> Result:
    return CliRunner().invoke(group, arguments, catch_exceptions=False)


@pytest.fixture
def first_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The config of a run that stopped after 4 of its 6 rounds. It has the table [defence]."""
    shutil.copytree(FOLDER / "843d8bb" / "stored", tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    return Path("star.toml")


def test_the_table_defence_is_refused_and_the_checkpoint_stays(first_run: Path) -> None:
    checkpoint = Path("checkpoint", "federation.safetensors")
    before = checkpoint.read_bytes()
    result = invoke_cli("run", str(first_run), "--resume")
    assert result.exit_code == 2
    assert "defence" in result.stderr
    assert checkpoint.read_bytes() == before


@pytest.mark.medium
def test_a_config_with_the_implied_values_of_defence_resumes(first_run: Path) -> None:
    stored_rounds = Path("rounds.jsonl").read_text()
    tables = "[training]\nmomentum = 0.9\nlocal_steps = 1\n[aggregation]\naggregator"
    text = first_run.read_text().replace("[defence]\nrule", tables)
    first_run.write_text(text.replace("[federation]", '[federation]\nexchange = "gradients"'))
    result = invoke_cli("run", str(first_run), "--resume", "--json")
    assert result.exit_code == 0, result.output
    end = json.loads(result.stdout.splitlines()[-1])
    assert Path("rounds.jsonl").read_text().startswith(stored_rounds)
    assert end["rounds"] == 6
    assert end["metrics"]["loss"] == pytest.approx(1.54203200340271, rel=1e-4)  # as that release computes it
    assert "6 rounds: every output is" in invoke_cli("ledger", "check", "ledger").stdout


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (["study"], "study"),
        (["run", "run.toml", "--sweep", "nodes.count=3"], "--sweep"),
        (["run", "run.toml", "--set", "defence.f=1"], "defence.f"),
        (["node", "--config", "run.toml", "--role", "server"], "--config"),
    ],
)
def test_removed_commands_and_keys_are_refused(
    arguments: list[str], name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text("federation.rounds = 1")
    result = invoke_cli(*arguments)
    assert result.exit_code == 2
    assert name in result.stderr
