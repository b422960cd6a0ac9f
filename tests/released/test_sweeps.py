"""Figures of released sweeps are found again, whatever settings and defaults byzflow gets later."""

from __future__ import annotations

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.experiments import plan, trainer
from byzflow.experiments.identity import RESULT_NEUTRAL_KEYS
from byzflow.parameters import ALWAYS, format_spec_value, load_first_defaults
from byzflow.registry.plugins import installed
from tests.released import later
from tests.released.releases import FOLDER, RELEASES

SWEEPS = [release for release in RELEASES if (FOLDER / release / "sweep").is_dir()]


@pytest.fixture(params=SWEEPS)
def sweeps(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The files that a release stored, as copies in the working folder."""
    shutil.copytree(FOLDER / request.param / "sweep", tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def byzflow(*arguments: object) -> str:
    found = CliRunner().invoke(group, list(map(str, arguments)), catch_exceptions=False)
    assert found.exit_code == 0, found.output
    return found.stdout


def figures(*arguments: object) -> Any:
    return json.loads(byzflow("report", "small.toml", "--format", "json", *arguments))


@pytest.fixture
def patch() -> Iterator[pytest.MonkeyPatch]:
    with later.release() as patch:
        yield patch


def test_new_settings_train_nothing_again(sweeps: Path, patch: pytest.MonkeyPatch) -> None:
    before = figures()
    later.parameters(patch, "median", ties="lower")
    later.parameters(patch, "trimmed_mean", share=0.5)
    later.parameters(patch, "sign_flip", jitter=3)
    later.keys(patch, epsilon=1.0, noise=0.0, layers="all")
    assert byzflow("sweep", "small.toml", "--check") == "4 runs, 4 done in small.db\n"
    assert byzflow("sweep", "own.toml", "--check") == "1 run, 1 done in own.db\n"
    assert figures() == before
    assert "4 runs, 0 done" in byzflow("sweep", "small.toml", "--check", "--set", "training.epsilon=0.5")
    changed = '["median(ties=upper)"]'
    assert "2 runs, 0 done" in byzflow("sweep", "small.toml", "--check", "--set", f"aggregation.aggregator={changed}")


def test_a_changed_default_is_another_run_and_the_old_value_finds_the_old_one(
    sweeps: Path, patch: pytest.MonkeyPatch
) -> None:
    before = figures()
    later.keys(patch, server_momentum=0.5, lr=0.2)
    assert "4 runs, 0 done" in byzflow("sweep", "small.toml", "--check")
    old = "--set", "training.server_momentum=0", "--set", "training.lr=0.1"
    assert "4 runs, 4 done" in byzflow("sweep", "small.toml", "--check", *old)
    assert figures(*old) == before


def test_the_same_holds_for_a_parameter_of_an_operator(sweeps: Path, patch: pytest.MonkeyPatch) -> None:
    """The runs are of `nnm | trimmed_mean` under the default attack."""
    later.parameters(patch, "sign_flip", scale=2.0)
    assert "1 run, 0 done" in byzflow("sweep", "own.toml", "--check")
    assert "1 run, 1 done" in byzflow("sweep", "own.toml", "--check", "--set", "attack.name=sign_flip(scale=1)")


def test_a_stored_sweep_is_read_without_writing(sweeps: Path) -> None:
    before = {file: file.read_bytes() for file in sweeps.glob("*.db")}
    figures()
    for name in ("small.toml", "own.toml"):
        byzflow("sweep", name)
    assert {file: file.read_bytes() for file in sweeps.glob("*.db")} == before


def test_parts_of_several_releases_join(sweeps: Path) -> None:
    """Releases divide the runs differently. The second part must train the runs that the stored first one lacks."""
    with closing(sqlite3.connect("small.0-of-2.db")) as first_part:
        (stored,) = first_part.execute("SELECT COUNT(DISTINCT run) FROM metric").fetchone()
    (sweeps / "small.1-of-2.db").unlink()
    output = byzflow("sweep", "small.toml", "--part", "1/2", "--on", "thread:", "--json")
    assert output.count('"accuracy"') == 4 - stored
    (found, expected) = figures("small.0-of-2.db", "small.1-of-2.db"), figures()
    assert [(each["row"], each["done"]) for each in found] == [(each["row"], each["done"]) for each in expected]


def test_stored_runs_have_the_same_figures_when_they_are_trained_again(sweeps: Path) -> None:
    """If not, the value of an unset key has changed, or what byzflow does with it: such runs need other ids."""
    stored = dict(sqlite3.connect("small.db").execute("SELECT run, value FROM metric WHERE name='loss' AND round=4"))
    for batch in trainer.batch_runs(plan.read_plan("small.toml").match_stored_runs(stored).runs, 1):
        for run, result in zip(batch, trainer.train([run.config for run in batch]), strict=True):
            assert result is not None
            (loss,) = (value for round, name, value in result[0] if (round, name) == (4, "loss"))
            (id,) = stored.keys() & {*run.ids}
            assert loss == pytest.approx(stored.pop(id), rel=1e-3)
    assert not stored


@pytest.mark.parametrize("release", SWEEPS)
def test_the_first_default_of_each_released_setting_is_kept(release: str) -> None:
    """A setting that is told here belongs into first_defaults.json, with the default of this release."""
    first, interface = (
        load_first_defaults(),
        json.loads((FOLDER / release / "interface.json").read_text(encoding="utf-8")),
    )
    missing = []
    for name, (_, default) in interface["interface"].items():
        kind, _, what = name.partition(" ")
        if kind == "key" and "=" not in what:
            section, _, key = what.partition(".")
            same = RESULT_NEUTRAL_KEYS.get(section, ())
            if same is not None and key not in same and key not in first["keys"].get(section, {}):
                missing.append(f"{what}: {default}")
        elif kind in ("aggregator", "pre-aggregator", "attack") and "(" in what:
            operator, _, parameter = what.rstrip(")").partition("(")
            kept = first["operators"].get(operator, {}).get(parameter, "")
            if kept != ALWAYS and format_spec_value(kept) != default:
                missing.append(f"{what}: {default}")
    assert not missing


def test_ids_have_the_first_names_of_operators() -> None:
    """Make a new name an alias: the class keeps its `name`."""
    names = load_first_defaults()["operators"]
    assert [name for name in names if installed().find(name).operator.name != name] == []
