"""Stored sweeps stay visible although their ids, their rule or their reader are not today's. No database changes."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Store
from byzflow.experiments.upgrade import list_stored_ids
from tests.released.releases import FOLDER, ROOT

MEAN_ALONE = """
federation.rounds = 1
nodes.count = 5
data.name = "synthetic"
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["mean"]
"""


def invoke_cli(*arguments: str, exit_code: int = 0) -> Result:
    result = CliRunner().invoke(group, arguments, catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result


def read_report(*arguments: str) -> Any:
    return json.loads(invoke_cli("report", *arguments, "--format", "json").stdout)


def list_scores(cells: Any) -> list[tuple[str, float, int]]:
    return [(cell["row"], cell["accuracy"], cell["done"]) for cell in cells]


@pytest.fixture(autouse=True)
def removed_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sweep has its database, and the report that its release printed."""
    shutil.copytree(ROOT / "tests" / "data" / "inputs" / "removed_settings", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def test_runs_under_the_ids_of_early_0_1_are_found() -> None:
    shutil.copytree(FOLDER / "7c9663f" / "sweep", ".", dirs_exist_ok=True, copy_function=shutil.copyfile)
    with Store(Path("small.db")) as store:
        assert len({run.id for run in read_plan("small.toml").runs} & {*store.ids()}) == 2
    assert "4 runs, 4 done" in invoke_cli("sweep", "small.toml", "--check").stdout
    assert all(cell["done"] == cell["wanted"] for cell in read_report("small.toml"))


def test_a_graph_of_the_schema_is_found_under_the_id_of_a_star() -> None:
    graph = '[federation]\nschema = "ring"\n[nodes]\ncount = 6\nbyzantine = 1\n'
    Path("ring.toml").write_text(graph + '[sweep.each]\n"aggregation.aggregator" = ["ios", "median"]\n')
    gossip, median = read_plan("ring.toml").runs
    assert list_stored_ids(gossip) == (gossip.id,)
    assert list_stored_ids(median) == (median.id, "9f0b855c8b134cba7c60438dd98c35adc7a2857b83243dfa26c3f4939f4df6fd")


@pytest.mark.parametrize("name", ["auto_0.5", "auto_0.6", "auto_0.7", "named"])
def test_runs_of_validated_mean_are_reported(name: str) -> None:
    database = Path(f"{name}.db").read_bytes()
    assert list_scores(read_report(f"{name}.toml")) == list_scores(json.loads(Path(f"{name}.json").read_text()))
    assert "validated_mean" in invoke_cli("report", f"{name}.toml").stderr
    assert "validated_mean" in invoke_cli("report", f"{name}.toml", "--format", "html").stdout
    assert Path(f"{name}.db").read_bytes() == database


@pytest.mark.medium
def test_auto_trains_vetted_mean_and_validated_mean_stays_visible() -> None:
    stored_score = json.loads(Path("auto_0.6.json").read_text())[0]["accuracy"]
    messages = invoke_cli("sweep", "auto_0.6.toml", "--on", "thread:").stderr
    assert "2 runs, 1 done" in messages
    assert '"auto" selects vetted_mean' in messages
    spec = "validated_mean(readmission=0.5, memory=true)"
    assert spec in messages
    assert "2 runs, 2 done" in invoke_cli("sweep", "auto_0.6.toml", "--check").stdout
    assert list_scores(read_report("auto_0.6.toml", "--set", f"aggregation.aggregator={spec}")) == [
        (spec, stored_score, 1)
    ]


@pytest.mark.medium
def test_runs_of_the_legacy_reader_are_reported_once_its_key_is_removed() -> None:
    assert "data.reader: unknown key" in invoke_cli("report", "legacy.toml", exit_code=2).stderr
    file = Path("legacy.toml")
    file.write_text(file.read_text().replace('reader = "legacy"', ""))
    stored = list_scores(json.loads(Path("legacy.json").read_text()))
    assert list_scores(read_report("legacy.toml")) == stored
    assert "data.reader" in invoke_cli("report", "legacy.toml").stderr
    file.write_text(file.read_text().replace("[data]", '[data]\nperson = "row"'))
    assert "2 runs, 0 done" in invoke_cli("sweep", "legacy.toml", "--on", "thread:").stderr
    assert list_scores(read_report("legacy.toml")) != stored


@pytest.mark.medium
def test_a_baseline_that_gets_another_exchange_is_not_blamed_on_earlier_defaults() -> None:
    Path("mean.toml").write_text(MEAN_ALONE)
    invoke_cli("sweep", "mean.toml", "--on", "thread:")
    both = "--set", 'aggregation.aggregator=["mean", "median"]'
    note = invoke_cli("sweep", "mean.toml", "--check", *both).stderr
    assert "1 stored runs exchanged gradients" in note
    assert "earlier" not in note
    invoke_cli("sweep", "mean.toml", "--on", "thread:", "--set", "aggregation.aggregator=median")
    assert [cell["done"] for cell in read_report("mean.toml", *both)] == [0, 1]  # no table has both exchanges
