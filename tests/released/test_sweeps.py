"""Figures of released sweeps are found again, whatever settings and defaults byzflow gets later."""

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import MISSING
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config
from byzflow.experiments import plan, trainer
from byzflow.experiments.identity import ALWAYS_COUNTED_KEYS, RESULT_NEUTRAL_KEYS
from byzflow.experiments.upgrade import match_for_report
from byzflow.parameters import format_spec_value, list_parameters
from byzflow.registry.plugins import installed
from tests.released.future_release import patch_operator_defaults, patch_training_defaults, simulate_release
from tests.released.releases import FOLDER, RELEASES, ROOT

ALWAYS = "always"
"""In the place of a first default: stored specs and ids have the setting with any value."""
REMOVED_OPERATORS = {"validated_mean"}
SWEEPS = [release for release in RELEASES if (FOLDER / release / "sweep").is_dir()]


@pytest.fixture(params=SWEEPS)
def sweep_folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The files that a release stored, as copies in the working folder."""
    shutil.copytree(FOLDER / request.param / "sweep", tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def invoke_cli(*arguments: object) -> str:
    result = CliRunner().invoke(group, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def read_small_sweep_report(*arguments: object) -> Any:
    return json.loads(invoke_cli("report", "small.toml", "--format", "json", *arguments))


@pytest.fixture
def release_patch() -> Iterator[pytest.MonkeyPatch]:
    with simulate_release() as patch:
        yield patch


@pytest.mark.medium
def test_new_settings_train_nothing_again(sweep_folder: Path, release_patch: pytest.MonkeyPatch) -> None:
    before = read_small_sweep_report()
    patch_operator_defaults(release_patch, "median", ties="lower")
    patch_operator_defaults(release_patch, "trimmed_mean", share=0.5)
    patch_operator_defaults(release_patch, "sign_flip", jitter=3)
    patch_training_defaults(release_patch, epsilon=1.0, noise=0.0, layers="all")
    assert invoke_cli("sweep", "small.toml", "--check") == "4 runs, 4 done in small.db\n"
    assert invoke_cli("sweep", "own.toml", "--check") == "1 run, 1 done in own.db\n"
    assert read_small_sweep_report() == before
    assert "4 runs, 0 done" in invoke_cli("sweep", "small.toml", "--check", "--set", "training.epsilon=0.5")
    changed = '["median(ties=upper)"]'
    assert "2 runs, 0 done" in invoke_cli(
        "sweep", "small.toml", "--check", "--set", f"aggregation.aggregator={changed}"
    )


@pytest.mark.sweep(quick=1)
def test_a_changed_default_of_a_counted_key_is_another_run_and_the_old_value_finds_the_old_one(
    sweep_folder: Path, release_patch: pytest.MonkeyPatch
) -> None:
    before = read_small_sweep_report()
    patch_training_defaults(release_patch, server_lr=0.5)
    assert "4 runs, 0 done" in invoke_cli("sweep", "small.toml", "--check")
    old = "--set", "training.server_lr=1"
    assert "4 runs, 4 done" in invoke_cli("sweep", "small.toml", "--check", *old)
    assert read_small_sweep_report(*old) == before


@pytest.mark.sweep(quick=1)
def test_a_stored_sweep_is_read_without_writing(sweep_folder: Path) -> None:
    before = {file: file.read_bytes() for file in sweep_folder.glob("*.db")}
    read_small_sweep_report()
    for name in ("small.toml", "own.toml"):
        invoke_cli("sweep", name)
    assert {file: file.read_bytes() for file in sweep_folder.glob("*.db")} == before


@pytest.mark.medium
def test_parts_of_several_releases_join(sweep_folder: Path) -> None:
    """Releases divide the runs differently. The second part must train the runs that the stored first one lacks."""
    with closing(sqlite3.connect("small.0-of-2.db")) as first_part:
        (stored,) = first_part.execute("SELECT COUNT(DISTINCT run) FROM metric").fetchone()
    (sweep_folder / "small.1-of-2.db").unlink()
    output = invoke_cli("sweep", "small.toml", "--part", "1/2", "--on", "thread:", "--json")
    assert output.count('"accuracy"') == 4 - stored
    (joined, expected) = read_small_sweep_report("small.0-of-2.db", "small.1-of-2.db"), read_small_sweep_report()
    assert [(cell["row"], cell["done"]) for cell in joined] == [(cell["row"], cell["done"]) for cell in expected]


@pytest.mark.sweep(quick=1)
def test_stored_runs_have_the_same_figures_when_they_are_trained_again(sweep_folder: Path) -> None:
    """If not, the value of an unset key has changed, or what byzflow does with it: such runs need other ids."""
    with closing(sqlite3.connect("small.db")) as database:
        stored = dict(database.execute("SELECT run, value FROM metric WHERE name='loss' AND round=4"))
    matched = match_for_report(plan.read_plan("small.toml"), "small.toml", (), stored)
    losses = matched.rename(stored)
    assert len(matched.plan.runs) == len(stored)
    for run in matched.plan.runs:
        metrics, _, _ = trainer.train(run.config.as_dict())
        (loss,) = (value for round, name, value in metrics if (round, name) == (4, "loss"))
        assert loss == pytest.approx(losses[run.id], rel=1e-3)


def load_first_defaults() -> dict[str, dict[str, dict[str, Any]]]:
    return json.loads((ROOT / "tests" / "data" / "first_defaults.json").read_text(encoding="utf-8"))


def test_no_default_of_a_key_has_changed() -> None:
    """An id omits a key at its default. If one is told here, stored sweeps need a migration of their ids."""
    defaults = json.loads(json.dumps(config.Config().as_dict()))
    for section, keys in ALWAYS_COUNTED_KEYS.items():
        defaults[section] |= dict.fromkeys(keys, ALWAYS)
    first = dict(config.flatten_keys(load_first_defaults()["keys"]))
    current = dict(config.flatten_keys(defaults))
    assert {key: current[key] for key in first.keys() & current.keys() if current[key] != first[key]} == {}


def test_no_default_of_an_operator_has_changed() -> None:
    """A spec omits a parameter at its default. If one is told here, ledgers, checkpoints and ids need a migration."""
    first, changed = load_first_defaults()["operators"], []
    for name in first.keys() - REMOVED_OPERATORS:
        for parameter in list_parameters(installed().find(name).operator):
            default = ALWAYS if parameter.default is MISSING else parameter.default
            if first[name].get(parameter.name, default) != default:
                changed.append(f"{name}({parameter.name})")
    assert not changed


@pytest.mark.parametrize("release", SWEEPS)
def test_the_first_default_of_each_released_setting_is_kept(release: str) -> None:
    """A setting that is told here belongs into first_defaults.json, with the default of this release."""
    first, interface = (
        load_first_defaults(),
        json.loads((FOLDER / release / "interface.json").read_text(encoding="utf-8")),
    )
    missing = []
    for name, (_, default) in interface["interface"].items():
        kind, _, setting = name.partition(" ")
        if kind == "key" and "=" not in setting:
            section, _, key = setting.partition(".")
            neutral_keys = RESULT_NEUTRAL_KEYS.get(section, ())
            if neutral_keys is not None and key not in neutral_keys and key not in first["keys"].get(section, {}):
                missing.append(f"{setting}: {default}")
        elif kind in ("aggregator", "pre-aggregator", "attack") and "(" in setting:
            operator, _, parameter = setting.rstrip(")").partition("(")
            first_default = first["operators"].get(operator, {}).get(parameter, "")
            if first_default != ALWAYS and format_spec_value(first_default) != default:
                missing.append(f"{setting}: {default}")
    assert not missing


def test_ids_have_the_first_names_of_operators() -> None:
    """Make a new name an alias: the class keeps its `name`."""
    names = load_first_defaults()["operators"].keys() - REMOVED_OPERATORS
    assert [name for name in names if installed().find(name).operator.name != name] == []


# Runs of version 0.1 whose figures 0.2 corrected


def read_cli_stderr(*arguments: str) -> str:
    result = CliRunner().invoke(group, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stderr


def read_report_accuracies(*arguments: str) -> list[float]:
    return [row["accuracy"] for row in json.loads(invoke_cli("report", *arguments, "--format", "json"))]


@pytest.fixture
def misread_sweep_scores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Copy a sweep of 085cdee on a table with ids into the working folder. Return the scores of that release."""
    shutil.copytree(FOLDER / "085cdee" / "misread_sweep", tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    return [row["accuracy"] for row in json.loads(Path("ids_report.json").read_text())]


@pytest.mark.medium
def test_runs_on_a_misread_table_keep_their_figures_and_are_told_beside_later_ones(
    misread_sweep_scores: list[float],
) -> None:
    overrides = "--set", 'aggregation.aggregator=["mean", "trimmed_mean(f=0)"]'
    assert read_report_accuracies("ids.toml") == misread_sweep_scores
    warning = "0.1 may have read ids.csv differently"
    for command in (["sweep", "--check"], ["sweep", "--on", "thread:"], ["report"], ["report", "ids.db"]):
        assert warning in read_cli_stderr(command[0], "ids.toml", *command[1:], *overrides)
    assert warning in invoke_cli("report", "ids.toml", "--format", "html", *overrides)
    stored, added = read_report_accuracies("ids.toml", *overrides)
    assert stored == misread_sweep_scores[0] != added

    assert "0.1" not in read_cli_stderr("sweep", "ids.toml", "--on", "thread:", "--again", *overrides)
    assert read_report_accuracies("ids.toml", *overrides) == pytest.approx([added, added])
    assert read_cli_stderr("report", "ids.toml", *overrides) == ""


@pytest.mark.usefixtures("misread_sweep_scores")
def test_a_run_that_ended_with_nan_is_reported() -> None:
    (cell,) = json.loads(invoke_cli("report", "nan.toml", "--format", "json"))
    assert cell["done"] == cell["wanted"]


@pytest.mark.medium
@pytest.mark.parametrize("sweep_folder", ["085cdee", "0.2.0"], indirect=True)
def test_runs_of_one_release_on_a_table_need_no_word(sweep_folder: Path) -> None:
    assert read_cli_stderr("report", "table.toml") == read_cli_stderr("sweep", "table.toml", "--check") == ""
