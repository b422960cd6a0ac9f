"""A site with another unit spoils no scale, and a class of few sites is not erased in silence."""

from __future__ import annotations

import json
import random
import re
from pathlib import Path
from typing import Any

import pytest

import byzflow
from byzflow.config.build import make_plan
from byzflow.config.data import describe_data, load_split
from byzflow.config.description_file import format_description
from byzflow.errors import SpecError
from byzflow.federation.round_report import History
from byzflow.learning.description.odd_sites import Moments, list_odd_classes, list_odd_units
from byzflow.verdicts.evaluations import ScoreGaps
from tests.sites.site_files import invoke_with_site_config, load_site_config, write_site_csv
from tests.sites.site_runs import SiteRun

BY_FILE = "data.partition=column:file", "nodes.count=4"


def write_glucose(folder: Path, factor: float, column: str = "glucose", **odd_columns: Any) -> list[Path]:
    """Write four sites. The values of site d are multiplied by `factor`."""
    files = [write_site_csv(folder / f"{site}.csv", 80, **{column: lambda row: 4 + row % 7 / 2}) for site in "abc"]
    odd_columns[column] = lambda row: factor * (4 + row % 7 / 2)
    return [*files, write_site_csv(folder / "d.csv", 80, **odd_columns)]


@pytest.mark.parametrize("is_folder", [True, False], ids=["folder", "files"])
@pytest.mark.parametrize(("column", "task"), [("glucose", "classification"), ("outcome", "regression")])
def test_another_unit_is_refused_until_the_scales_are_declared(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, column: str, task: str, is_folder: bool
) -> None:
    folder, schema = tmp_path / "data", tmp_path / "data.toml"
    files = write_glucose(folder, 18, column)
    settings = load_site_config(folder, *BY_FILE, f"data.task={task}")
    with pytest.raises(SpecError, match=rf"site d .* column {column}.*correct the unit.*data\.description"):
        load_split(settings)
    description = describe_data(settings, [str(folder)] if is_folder else [*map(str, files)])
    assert f"in column {column}" in caplog.text
    (spec,) = [part for part in (description.label, *description.columns) if part.name == column]
    assert (spec.centre, spec.scale) == pytest.approx((5.5, 1), abs=0.05)
    offered = re.findall(r"if its values are right, write centre = (\S+) and scale = (\S+),", caplog.text)[0]
    assert [*map(float, offered)] == pytest.approx([28.7, 41.3], rel=0.02)
    schema.write_text(format_description(description))
    load_split(load_site_config(folder, *BY_FILE, f"data.task={task}", f"data.description={schema}"))


def test_a_site_that_hardly_widens_a_scale_keeps_its_part_in_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_glucose(tmp_path, 2.2)
    settings = load_site_config(tmp_path, *BY_FILE)
    for description in (load_split(settings).description, describe_data(settings, [str(tmp_path)])):
        assert {column.name: column.scale for column in description.columns}["glucose"] > 3
    assert sum("site d" in line for line in caplog.messages) == 2


@pytest.mark.medium
def test_the_verdict_of_a_deployment_names_the_site_and_the_column(tmp_path: Path) -> None:
    files = write_glucose(tmp_path / "data", 18, outcome=lambda row: row % 2)
    sites = SiteRun(tmp_path, "federation.rounds=2", "model.name=softmax", "nodes.count=4")
    history = History()
    workers = {node: sites.process(node, file) for node, file in enumerate(files)}
    processes = {"server": sites.process("server", "nowhere.csv", sinks=[history.append]), **workers}
    sites.finish(processes)
    assert "node 3 has a mean of 98.3 in column glucose" in byzflow.make_verdict(history).training["units"]
    assert ["node 3" in line for line in sites.lines["server"] if "shares no class" in line] == [True]


def write_injuries(folder: Path, burns: float, rows: int = 200) -> None:
    """Write four sites. Only site d has burns, with this share of its rows."""
    rng = random.Random(0)
    for site in "abcd":
        share = burns if site == "d" else 0
        labels = ["burn" if row < share * rows else ("cut", "sprain")[row % 2] for row in range(rows)]
        columns = {name: [rng.gauss(3 * (label == name), 1) for label in labels] for name in ("burn", "cut")}
        cells = {name: values.__getitem__ for name, values in {**columns, "outcome": labels}.items()}
        write_site_csv(folder / f"{site}.csv", rows, **cells)


@pytest.mark.parametrize(
    ("setting", "trust"),
    [
        ("model.name=mlp", "federation.trusted_nodes = [2]"),
        ("model.name=linear", "aggregation.f = 0"),
        ("federation.topology=complete", "aggregation.f = 0"),
    ],
)
def test_a_default_f_that_would_erase_a_class_is_refused(tmp_path: Path, setting: str, trust: str) -> None:
    write_injuries(tmp_path, 0.7)
    graph = "complete" if "topology" in setting else "star"
    with pytest.raises(SpecError, match=r'"burn" is \d+% of the rows of d \(node 2\), and 0.0%.*Swapped') as refusal:
        make_plan(load_site_config(tmp_path, *BY_FILE, setting), graph)
    assert str(refusal.value).index("aggregation.f = 1") < str(refusal.value).index(trust)
    for answer in ("aggregation.f = 1", trust):
        make_plan(load_site_config(tmp_path, *BY_FILE, setting, answer), graph)


@pytest.mark.parametrize(
    ("burns", "setting"),
    [(0.05, "model.name=mlp"), (0.7, "data.server_share=0.1"), (0.7, "aggregation.aggregator=trimmed_mean(f=1)")],
)
def test_a_rare_class_validation_or_a_given_f_is_accepted(tmp_path: Path, burns: float, setting: str) -> None:
    write_injuries(tmp_path, burns)
    make_plan(load_site_config(tmp_path, *BY_FILE, setting), "star")


def test_a_site_with_most_rows_of_each_class_is_accepted(tmp_path: Path) -> None:
    for site, rows in zip("abcd", (20, 20, 20, 1000), strict=True):
        write_site_csv(tmp_path / f"{site}.csv", rows)
    make_plan(load_site_config(tmp_path, *BY_FILE), "star")


@pytest.mark.medium
def test_the_verdict_shows_a_class_that_the_model_misses_with_its_site(tmp_path: Path) -> None:
    write_injuries(tmp_path / "data", 0.7)
    settings = [f"data.name={tmp_path / 'data'}", *BY_FILE, f"model.file={tmp_path / 'm.safetensors'}"]
    result = invoke_with_site_config("run", "--json", settings=[*settings, "aggregation.f=1", "federation.rounds=15"])
    assert '"burn" (at d)' in json.loads(result.stdout)["verdict"]["training"]["missed class"]


@pytest.mark.parametrize(
    ("usual", "own", "is_odd"),
    [
        ((75, 14), (165, 30), True),  # pounds
        ((170, 9), (1.7, 0.1), True),  # metres
        ((37, 0.6), (98.6, 1.1), True),  # Fahrenheit
        ((38, 12), (81, 7), False),  # older patients
        ((55, 15), (8, 4), False),  # children
        ((0.05, 0.22), (0.4, 0.49), False),  # a flag
        ((0.01, 1), (0.9, 1), False),  # a centred score
    ],
)
def test_a_unit_differs_from_a_population(usual: Any, own: Any, is_odd: bool) -> None:
    assert len([*list_odd_units({"x": {"a": Moments(*usual), "b": Moments(*usual), "c": Moments(*own)}})]) == is_odd


@pytest.mark.parametrize("own", [["yes"], ["severe"], ["(rare)", "(rare)"], ["No", "Yes"]])
def test_a_site_with_few_classes_is_not_odd(own: list[str]) -> None:
    assert not [*list_odd_classes({"a": ["no", "yes"], "b": ["no", "yes"], "c": own})]


@pytest.mark.parametrize(("loss", "samples", "is_named"), [(0.49, 25, False), (0.49, 2500, True), (9.0, 1, True)])
def test_a_gap_that_few_test_samples_explain_is_not_remarked(loss: float, samples: int, is_named: bool) -> None:
    reports = {site: {"samples": 50, "loss": value} for site, value in zip("abc", (0.33, 0.34, 0.35), strict=True)}
    gaps = ScoreGaps()
    gaps.add(reports | {"d": {"samples": samples, "loss": loss}})
    assert ("d reports" in gaps.describe()) == is_named
