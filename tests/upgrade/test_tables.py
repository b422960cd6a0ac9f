"""Runs that were trained with the readers of 0.1 resume on the same numbers, although `data.reader` is gone."""

import json
import pickle
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config
from byzflow.config.data import load_split
from byzflow.config.deployment import deploy
from byzflow.errors import SpecError
from byzflow.federation.runtime.saved_run import describe_checkpoint
from byzflow.upgrade import tables
from tests.released.releases import FOLDER, ROOT

LOADER = """
from byzflow.upgrade.tables import load_split

def load():
    return load_split({name!r}, label="outcome", column={column!r})
"""


@pytest.fixture(autouse=True)
def stored_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for source in (FOLDER / "085cdee" / "misread", ROOT / "tests" / "data" / "inputs" / "removed_settings"):
        shutil.copytree(source, tmp_path, dirs_exist_ok=True, copy_function=shutil.copyfile)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def train_and_read_loss(file: str, *settings: str) -> float:
    words = [word for setting in settings for word in ("--set", setting)]
    result = CliRunner().invoke(group, ["run", file, "--json", *words], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return float(json.loads(result.stdout.splitlines()[-1])["metrics"]["loss"])


def remove_lines(file: str, *keys: str) -> None:
    lines = Path(file).read_text().splitlines(keepends=True)
    Path(file).write_text("".join(line for line in lines if not line.startswith(keys)))


@pytest.mark.medium
@pytest.mark.parametrize("name", ["below_the_limit.csv", "ids_with_gaps.csv", "thousands.tsv"])
def test_a_checkpoint_of_0_1_resumes_with_its_reading(name: str) -> None:
    expected = pytest.approx(json.loads(Path("expected.json").read_text())[name], rel=1e-4)
    data, resume = f"data.name={name}", (f"federation.checkpoint={Path(name).stem}", "federation.resume=true")
    train_and_read_loss("run.toml", data, *resume, "federation.rounds=4")  # the next run reads today's checkpoint
    assert train_and_read_loss("run.toml", data, *resume, "federation.rounds=6") == expected
    assert train_and_read_loss("run.toml", data, "data.person=row", "federation.rounds=6") != expected


@pytest.mark.medium
@pytest.mark.parametrize("name", ["below_the_limit.csv", "ids_with_gaps.csv", "thousands.tsv"])
def test_a_function_gives_nodes_the_reading_of_0_1(name: str) -> None:
    expected = pytest.approx(json.loads(Path("expected.json").read_text())[name], rel=1e-4)
    stem = Path(name).stem
    Path(f"old_{stem}.py").write_text(LOADER.format(name=name, column=""))
    remove_lines("run.toml", "label")
    settings = f"data.name=old_{stem}:load", f"federation.checkpoint={stem}", "federation.resume=true"
    saved = describe_checkpoint(Path(stem, "federation.safetensors"))
    assert saved is not None
    assert deploy(config.load("run.toml", settings), "star").contract.numbers == saved.length
    assert train_and_read_loss("run.toml", *settings, "federation.rounds=6") == expected


def test_such_a_function_keeps_the_sites_of_a_column() -> None:
    rows = "".join(f"{row % 7},{'ab'[row % 2]},{row % 3 % 2}\n" for row in range(40))
    Path("sites.csv").write_text(f"dose,site,outcome\n{rows}")
    Path("old_sites.py").write_text(LOADER.format(name="sites.csv", column="site"))
    Path("no_sites.py").write_text(LOADER.format(name="sites.csv", column=""))
    remove_lines("run.toml", "label")
    partition = "data.partition=column:site"
    assert load_split(config.load("run.toml", ["data.name=old_sites:load", partition])).groups is not None
    with pytest.raises(SpecError, match=r"data\.partition: site"):
        load_split(config.load("run.toml", ["data.name=no_sites:load", partition]))


@pytest.mark.medium
def test_a_run_of_0_15_with_the_key_resumes_without_it() -> None:
    with pytest.raises(SpecError, match=r"data\.reader: unknown key"):
        config.load("legacy_run.toml")
    remove_lines("legacy_run.toml", "reader")
    loss = train_and_read_loss("legacy_run.toml", "federation.checkpoint=legacy_run", "federation.resume=true")
    assert loss == pytest.approx(0.36945849657058716, rel=1e-4)  # as 0.15 computes it


def test_no_file_sets_the_private_field() -> None:
    file = Path("legacy_run.toml")
    file.write_text(file.read_text().replace("reader", '"stored reader"'))
    with pytest.raises(SpecError, match="stored reader: unknown key"):
        config.load(file)


def test_a_pickled_config_of_0_15_keeps_its_reader_and_the_keys_after_it() -> None:
    stored = pickle.loads(Path("legacy_config.pickle").read_bytes())
    assert (stored.data.root, stored.data.partition, stored.data.validation) == ("./data", "iid", 0.2)
    assert load_split(stored).train_x.equal(tables.load_split("ids.csv", label="outcome").train_x)
