"""No site spoils a scale or chooses the best round, and no class or category of the sites is erased in silence."""

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import pytest

import byzflow
from byzflow.aggregation.state import load_state
from byzflow.config.build import build_federation, make_plan
from byzflow.config.config import replace_keys
from byzflow.config.data import describe_data, load_split
from byzflow.config.deployment import deploy
from byzflow.config.description_file import format_description
from byzflow.errors import SpecError
from byzflow.federation.federation import get_kept_round
from byzflow.federation.round_report import History
from byzflow.federation.runtime.model_writer import _Best, _wins_tie
from byzflow.learning.description.odd_sites import Moments, list_odd_classes, list_odd_units
from byzflow.learning.trained_model import read_model_file
from byzflow.verdicts.evaluations import ScoreGaps
from tests.federation.loopback_nodes import make_deployment, make_processes, run_processes
from tests.ports import free_port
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
    with pytest.raises(SpecError, match=rf"site d .* column {column}.* 126: correct the unit.*data\.description"):
        make_plan(settings, "star")
    caplog.clear()
    description = describe_data(settings, [str(folder)] if is_folder else [*map(str, files)])
    assert f"in column {column}" in caplog.text
    (spec,) = [part for part in (description.label, *description.columns) if part.name == column]
    assert (spec.centre, spec.scale) == pytest.approx((28.7, 41.3), rel=0.02)
    schema.write_text(format_description(description))
    make_plan(load_site_config(folder, *BY_FILE, f"data.task={task}", f"data.description={schema}"), "star")


def write_odd_cells(folder: Path, cell: str, odd_sites: str, rows: int = 80) -> None:
    """Write four sites. Each fourth glucose of the odd ones is `cell`, and they have so many rows."""
    for site in "abcd":
        cells = [cell if site in odd_sites and row % 4 == 0 else 4 + row % 7 / 2 for row in range(80)]
        write_site_csv(folder / f"{site}.csv", rows if site in odd_sites else 80, glucose=cells.__getitem__)


@pytest.mark.parametrize(
    ("cell", "sites", "rows", "names"),
    [("-999", "d", 80, "site d"), ("20240115", "b", 5, "site b"), ("9999", "ac", 80, "site a, site c")],
    ids=["marker", "date at a tiny site", "marker of two sites"],
)
def test_odd_cells_that_flatten_a_column_are_refused(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, cell: str, sites: str, rows: int, names: str
) -> None:
    write_odd_cells(tmp_path, cell, sites, rows)
    with pytest.raises(SpecError, match=rf"{names} widens? the scale of column glucose .* {cell}: .*data\.missing"):
        make_plan(load_site_config(tmp_path, *BY_FILE), "star")
    assert cell not in caplog.text.replace(str(tmp_path), "")
    make_plan(load_site_config(tmp_path, *BY_FILE, f"data.missing=['{cell}']"), "star")


@pytest.mark.parametrize(
    ("others", "widening", "is_odd"),
    [
        (Moments(0, 1, 5), 20.01, True),
        (Moments(0, 1, 5), 19.99, False),
        (Moments(0, 1, 4), 100, False),  # too few values for a scale
        (Moments(0, 0, 5), 100, False),  # only one site gives the drug
        (Moments(0.1, 1e-17, 5), 100, False),  # a constant, as it is rounded
    ],
)
def test_one_site_may_widen_a_scale_up_to_twentyfold(others: Moments, widening: float, is_odd: bool) -> None:
    own = Moments(0, (2 * widening**2 - 1) ** 0.5, others.rows)
    assert [odd.spoils_scale for odd in list_odd_units({"x": {"a": others, "b": own}}, 5)] == [True] * is_odd


def test_of_deployed_nodes_only_the_one_with_the_checkpoint_refuses_a_table(tmp_path: Path) -> None:
    write_odd_cells(tmp_path, "-999", "d")
    deployment = deploy(load_site_config(tmp_path, *BY_FILE), "star")
    assert ["site d widens" in finding for finding in deployment.units] == [True]
    deployment.node(0)  # it cannot know whether it rejoins a stored run
    with pytest.raises(SpecError, match="site d widens"):
        deployment.node("server")


def test_the_verdict_of_a_simulation_names_a_site_with_a_smaller_unit(tmp_path: Path) -> None:
    write_glucose(tmp_path / "data", 1 / 18)
    settings = load_site_config(tmp_path / "data", *BY_FILE, f"model.file={tmp_path / 'm.safetensors'}")
    history = build_federation(settings, "star").train(1)
    assert "site d has a mean of 0.3" in byzflow.make_verdict(history).training["units"]


def write_diagnoses(folder: Path, column: str, scattered: int) -> None:
    """Write four sites of 40 rows. So many of each have a code that two people have there, and the others "none"."""
    codes = [f"dx{row // 2}" if row < scattered else "none" for row in range(40)]
    for site in "abcd":
        write_site_csv(folder / f"{site}.csv", 40, **{column: codes.__getitem__})


@pytest.mark.parametrize("column", ["diagnosis", "outcome"])
def test_values_that_most_rows_would_lose_are_refused(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, column: str
) -> None:
    folder, schema = tmp_path / "data", tmp_path / "data.toml"
    write_diagnoses(folder, column, 22)
    settings = load_site_config(folder, *BY_FILE, "data.exclude=['ward']")
    with pytest.raises(SpecError, match=rf"column {column}.*data\.description") as refusal:
        make_plan(settings, "star")
    assert "min_rows" not in f"{refusal.value} {caplog.text}"
    assert ('data.exclude = ["ward", "diagnosis"]' in str(refusal.value)) == (column == "diagnosis")
    schema.write_text(format_description(describe_data(settings, [str(folder)])))
    plan = make_plan(load_site_config(folder, *BY_FILE, f"data.description={schema}"), "star")
    assert "dx10" in plan.learners.split.description.to_json().decode()


@pytest.mark.parametrize(("scattered", "setting"), [(20, "data.min_rows=5"), (22, "data.min_rows=9")])
def test_half_of_the_rows_or_values_of_few_people_may_be_withheld(tmp_path: Path, scattered: int, setting: str) -> None:
    write_diagnoses(tmp_path, "diagnosis", scattered)
    plan = make_plan(load_site_config(tmp_path, *BY_FILE, setting), "star")
    assert "dx" not in plan.learners.split.description.to_json().decode()


def load_best_round_config(folder: Path, *settings: str) -> Any:
    """Write four sites of a regression. The target of site d has the wrong sign and scale."""
    for site in "abcd":
        factor = -4 if site == "d" else 1
        write_site_csv(
            folder / "data" / f"{site}.csv",
            80,
            x=lambda row: row % 9 - 4,
            outcome=lambda row, k=factor: k * (row % 9 - 4),
        )
    fixed = ["data.task=regression", "model.name=softmax", "model.keep=best", f"model.file={folder / 'm.safetensors'}"]
    return load_site_config(folder / "data", *BY_FILE, *fixed, *settings)


@pytest.mark.medium
@pytest.mark.parametrize(("setting", "score"), [("aggregation.f=1", "r2"), ("data.validation=0.3", "validation")])
def test_a_faulty_site_does_not_choose_the_best_round(tmp_path: Path, setting: str, score: str) -> None:
    federation = build_federation(load_best_round_config(tmp_path, setting), "star")
    pooled = federation.train(6).metric(score)
    assert pooled[0] > pooled[-1]
    assert get_kept_round(federation) == 6


@pytest.mark.slow
def test_deployed_nodes_that_share_a_table_choose_the_round_by_their_own_validation_rows(tmp_path: Path) -> None:
    keys = "data.validation=0.3", "federation.rounds=6", "federation.quorum=4", f"server.port={free_port()}"
    settings = load_best_round_config(tmp_path, *keys)
    processes = make_processes(make_deployment(settings))
    asyncio.run(run_processes(processes.values()))
    pooled = processes["server"].history.metric("validation")
    assert pooled[0] > pooled[-1]
    assert read_model_file(tmp_path / "m.safetensors")[1]["rounds"] == "6"


def test_a_worker_without_the_keys_of_the_models_file_reports_what_its_server_expects(tmp_path: Path) -> None:
    settings = load_best_round_config(tmp_path, "data.validation=0.3")
    server, worker = deploy(settings, "star"), deploy(replace_keys(settings, "model", file=None, keep=None), "star")
    assert worker.site_metrics == server.site_metrics
    assert "validation" in worker.node(0).evaluate_site()


def test_the_best_round_of_sites_needs_their_scores(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"model\.keep.*metrics\.sites = true"):
        make_plan(load_best_round_config(tmp_path, "metrics.sites=false"), "star")
    make_plan(load_best_round_config(tmp_path, "metrics.sites=false", "aggregation.f=0"), "star")
    deploy(load_best_round_config(tmp_path, "metrics.sites=false"), "star").node(0)  # it may rejoin a stored run


@pytest.mark.parametrize("key", ["data.validation", "data.test_share"])
def test_the_best_round_is_refused_if_too_few_sites_can_score(tmp_path: Path, key: str) -> None:
    with pytest.raises(SpecError, match=rf"model\.keep: .* 3 sites .* raise {key},"):
        make_plan(load_best_round_config(tmp_path, f"{key}=0.03"), "star")
    make_plan(load_best_round_config(tmp_path, f"{key}=0.2"), "star")
    make_plan(load_best_round_config(tmp_path, f"{key}=0.03", "model.keep=last"), "star")


def load_rare_class_config(folder: Path, sites_with_cases: str, *settings: str) -> Any:
    for site in "abcde":
        outcomes = ("no", "yes" if site in sites_with_cases else "no")
        write_site_csv(folder / "data" / f"{site}.csv", 80, outcome=lambda row, own=outcomes: own[row % 2])
    fixed = ["data.partition=column:file", "nodes.count=5", "aggregation.f=1", "model.name=softmax", "model.keep=best"]
    return load_site_config(folder / "data", *fixed, f"model.file={folder / 'm.safetensors'}", *settings)


@pytest.mark.parametrize("score", ["auc", "balanced_accuracy"])
def test_the_best_round_is_refused_if_too_few_sites_have_two_classes(tmp_path: Path, score: str) -> None:
    with pytest.raises(SpecError, match=r"model\.keep: .* 3 sites .* only 2 "):
        make_plan(load_rare_class_config(tmp_path, "ab", f"metrics.score={score}"), "star")
    make_plan(load_rare_class_config(tmp_path, "ab"), "star")


@pytest.mark.medium
@pytest.mark.parametrize("rows", ["data.test_share=0.3", "data.validation=0.3"])
def test_sites_with_one_class_do_not_choose_by_balanced_accuracy(tmp_path: Path, rows: str) -> None:
    keys = rows, "metrics.score=balanced_accuracy", f"federation.checkpoint={tmp_path / 'run'}"
    build_federation(load_rare_class_config(tmp_path, "abc", *keys), "star").train(2)
    choice = json.loads(load_state(tmp_path / "run" / "federation.safetensors")["model_writer"]["choice"])
    assert len(choice["best"]["sites"]) == 3


@pytest.mark.medium
def test_a_tie_of_the_sites_goes_to_the_later_round(tmp_path: Path) -> None:
    settings = load_rare_class_config(tmp_path, "abcde", "model.name=mlp", "training.lr=1e-7")
    federation = build_federation(settings, "star")
    assert len({*federation.train(3).metric("accuracy")}) == 1
    assert get_kept_round(federation) == 3


@pytest.mark.parametrize(
    ("scores", "wins"), [([0.25, 0.5, 0.5, 0.75], True), ([0.5, 0.5, 0.5, 0.75], True), ([0.25, 0.5, 0.5, 0.5], False)]
)
def test_a_mean_loss_of_all_sites_keeps_the_earlier_round_of_a_tie(scores: list[float], wins: bool) -> None:
    best, later = (_Best("accuracy", 0.5, 1, [*enumerate(own)], is_trimmed=True) for own in ([0.5] * 4, scores))
    assert _wins_tie(later, best) == wins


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
        ("model.name=mlp", 'federation.trusted_nodes = ["d"]'),
        ("model.name=linear", "aggregation.f = 0"),
        ("federation.topology=complete", "aggregation.f = 0"),
    ],
)
def test_a_default_f_that_would_erase_a_class_is_refused(tmp_path: Path, setting: str, trust: str) -> None:
    write_injuries(tmp_path, 0.7)
    graph = "complete" if "topology" in setting else "star"
    with pytest.raises(SpecError, match=r'"burn" is \d+% of the rows of d, and 0.0%.*Swapped') as refusal:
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
