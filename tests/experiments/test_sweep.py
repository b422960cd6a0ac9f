"""`byzflow sweep` and `byzflow report`: ids, resuming, failed runs, honest choices, tables."""

import json
import os
import re
import shlex
import sqlite3
import subprocess
import time
from contextlib import closing
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from queue import Queue
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from benchmarks.accuracy.presets import find_preset_tables, list_pages, written
from byzflow.cli import group
from byzflow.cli.runtime.sweep import show_progress
from byzflow.config.config import Config, Section, TrainingSection, parse_config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import SpecError
from byzflow.experiments import report
from byzflow.experiments.identity import RESULT_NEUTRAL_KEYS, compute_run_id, hash_module_source
from byzflow.experiments.plan import PRESETS, read_plan
from byzflow.experiments.series import average_seeds
from byzflow.experiments.store import Result, Store
from byzflow.experiments.trainer import train, train_for_peer
from byzflow.pages.tables import Cell
from byzflow.registry import plugins as registry
from byzflow.registry.auto import ADVISED
from tests.preloaded import preloaded_python
from tests.released.future_release import patch_auto_rule
from tests.tiers import weekly_except

SMALL_SWEEP = """
[federation]
rounds = 2
[nodes]
honest = 4
byzantine = 1
[data]
name = "synthetic"
train = 200
test = 50
validation = 0.2
[model]
name = "softmax"
[sweep.each]
"aggregation.aggregator" = ["mean", "median"]
[sweep.choose]
"training.lr" = [0.1, 0.2]
[sweep.mean]
"federation.seed" = [0, 1, 2]
"""


FAILING_MODEL_SOURCE = """
from torch import nn

class Net(nn.Linear):
    def __init__(self):
        super().__init__(32, 10)

    def forward(self, x):
        if self.training:
            raise OSError("no luck")
        return super().forward(x)
"""


@pytest.fixture
def sweep_file(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SMALL_SWEEP)
    return path


def invoke_cli(*arguments: object) -> Any:
    return CliRunner().invoke(group, list(map(str, arguments)))


def invoke_sweep(*arguments: object) -> Any:
    return invoke_cli("sweep", *arguments, "--on", "thread:", "--jobs", 1)


@pytest.mark.medium
def test_runs_are_kept_and_only_new_ones_are_trained(sweep_file: Path) -> None:
    first = invoke_sweep(sweep_file, "--json")
    assert first.exit_code == 0, first.output
    records = [json.loads(line) for line in first.stdout.splitlines()]
    assert len(records) == 12
    assert all(0 <= record["accuracy"] <= 1 for record in records)
    assert invoke_sweep(sweep_file, "--json").stdout == ""
    more = [
        json.loads(line)
        for line in invoke_sweep(sweep_file, "--json", "--set", "federation.seed=[2, 3]").stdout.splitlines()
    ]
    assert [record["federation.seed"] for record in more] == [3] * 4
    longer = [
        json.loads(line)
        for line in invoke_sweep(sweep_file, "--json", "--set", "federation.rounds=3").stdout.splitlines()
    ]
    assert len(longer) == 12
    again = [json.loads(line) for line in invoke_sweep(sweep_file, "--json", "--again").stdout.splitlines()]
    assert sorted(again, key=str) == sorted(records, key=str)


CORRECTED_RUNS = {  # by their ids in version 0.1
    "94c38939c6e2e783c2232f9a2bda5d91fbebce81dba70c9ec67188aae13510e4": [
        'aggregation.aggregator=["layerwise(rule=krum)"]'
    ],
    "c3fedaa99fa23f2bfee153d33e6c2d89657990b496d6001b7e0c2cdf8f486206": [
        'aggregation.aggregator=["fltrust"]',
        "data.server_share=0.1",
        "training.milestones=[1]",
    ],
}


@pytest.mark.medium
@pytest.mark.parametrize("old_id", CORRECTED_RUNS, ids=["layerwise", "milestones of the server"])
def test_old_figures_of_a_corrected_result_are_kept_but_not_used(sweep_file: Path, old_id: str) -> None:
    overrides = [*CORRECTED_RUNS[old_id], "federation.seed=[0]", "training.lr=[0.1]"]
    options = [word for override in overrides for word in ("--set", override)]
    (run,) = read_plan(str(sweep_file), overrides).runs
    with Store(report.get_database_path(str(sweep_file))) as store:
        store.add([(old_id, {}, Result([(2, "accuracy", 0.123)], 1.0))])
    assert "no run of" in invoke_cli("report", sweep_file, *options).stderr
    assert "1 run, 0 done" in invoke_sweep(sweep_file, *options).stderr
    with Store(report.get_database_path(str(sweep_file))) as store:
        assert set(store.ids()) == {old_id, run.id}


@pytest.mark.medium
def test_two_spellings_of_a_run_are_trained_once_and_both_are_in_the_report(sweep_file: Path) -> None:
    spelled = ("--set", 'aggregation.aggregator=["median", "median()"]')
    assert len(invoke_sweep(sweep_file, "--json", *spelled).stdout.splitlines()) == 6
    first, second = [
        line.partition("0.")[2] for line in invoke_cli("report", sweep_file, *spelled).stdout.splitlines()[2:4]
    ]
    assert first
    assert first == second


@pytest.mark.medium
def test_parts_are_disjoint_and_make_one_report(sweep_file: Path) -> None:
    for part in ("0/2", "1/2"):
        assert invoke_sweep(sweep_file, "--part", part).exit_code == 0
    parts = sorted(sweep_file.parent.glob("*-of-2.db"))
    assert sum(len(Store(part).read_results()) for part in parts) == 12
    whole = invoke_cli("report", sweep_file, *parts).stdout
    assert whole == invoke_sweep(sweep_file).stdout
    assert "of 6 runs" in invoke_cli("report", sweep_file, parts[0]).stdout


def test_a_report_of_half_a_sweep_has_no_empty_table(sweep_file: Path) -> None:
    more = '"nodes.byzantine" = [0, 1]\n"training.batch_size" = [10, 20]\n[sweep.choose]'
    sweep_file.write_text(SMALL_SWEEP.replace("[sweep.choose]", more))
    finished_ids = [run.id for run in read_plan(str(sweep_file)).runs if run.point["training.batch_size"] == 20]
    result = Result([(2, "accuracy", 0.5), (2, "validation", 0.5)], 1.0)
    Store(sweep_file.with_suffix(".db")).add((id, {}, result) for id in finished_ids)
    output = invoke_cli("report", sweep_file)
    assert "**batch_size 20**" in output.stdout
    assert "batch_size 10" not in output.stdout
    assert output.stderr == "byzflow: 24 of 48 runs are done\n"


@pytest.mark.medium
def test_a_run_that_fails_has_no_figure_and_is_tried_again(sweep_file: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(sweep_file.parent)
        (sweep_file.parent / "net_of_test.py").write_text(FAILING_MODEL_SOURCE)
        failed = invoke_sweep(sweep_file, "--set", "model.name=net_of_test:Net", "--set", "federation.seed=0")
        assert failed.exit_code == 1
        assert "0 of 2 runs" in failed.stdout
        assert re.search(r"4 honest.*first round.*OSError: no luck", failed.stderr)
        assert (
            "4 runs, 0 done"
            in invoke_cli(
                "sweep", sweep_file, "--check", "--set", "model.name=net_of_test:Net", "--set", "federation.seed=0"
            ).stdout
        )


def test_any_key_that_can_change_a_figure_changes_the_id() -> None:
    other: dict[type, Any] = {int: 7, float: 0.37, str: "x", type(None): 3}
    plain = Config()
    ids = {compute_run_id(plain)}
    for section, table in plain.as_dict().items():
        names = RESULT_NEUTRAL_KEYS.get(section, ())
        for key, value in table.items():
            new = {
                "aggregator": "median",
                "name": "ipm",
                "description": __file__,
                "topology": "ring",
                "roles": "train",
                "shards": {0: 1},
            }.get(key)
            new = new or other.get(type(value), (1, 2))
            new = not value if isinstance(value, bool) else new
            changed = msgspec.structs.replace(getattr(plain, section), **{key: new})
            id = compute_run_id(msgspec.structs.replace(plain, **{section: changed}))
            if key == "honest" or not (names is None or key in names):
                assert id not in ids, f"{section}.{key}"
                ids.add(id)
            else:
                assert id == compute_run_id(plain), f"{section}.{key}"


class FutureTrainingSection(TrainingSection, frozen=True):
    noise: float = 0.0


class FutureConfig(Config, frozen=True):
    """The configuration of a later version, with a new key and a new table."""

    class Privacy(Section, frozen=True):
        budget: float | None = None
        parts: tuple[int, ...] = ()

    training: FutureTrainingSection = FutureTrainingSection()
    privacy: Privacy = Privacy()


@pytest.mark.parametrize(
    ("data", "id"),
    [
        ({"aggregation": {"aggregator": "mean"}}, "e734bd703c7c"),
        ({"data": {"partition": "gamma", "gamma": 0.0}, "nodes": {"honest": 10, "byzantine": 3}}, "ee9f4e1b6ca6"),
        ({"training": {"momentum": 0.0}, "attack": {"name": "alie(z=1.5)"}, "nodes": {"byzantine": 2}}, "2ad447bfc144"),
    ],
)
def test_a_stored_sweep_resumes_after_an_upgrade(data: dict[str, Any], id: str) -> None:
    """If an id here changes, users train everything again: give a new key an empty default."""
    data = {"aggregation": {"aggregator": "arc | caf"}} | data
    run_id = compute_run_id(convert_to_struct(data, Config, ""))
    assert (run_id[:12], run_id) == (id, compute_run_id(convert_to_struct(data, FutureConfig, "")))
    assert run_id != compute_run_id(
        convert_to_struct({**data, "privacy": {"budget": 0.0}}, FutureConfig, "")
    )  # where none is the default, 0 counts


@pytest.mark.parametrize(
    ("graph", "default", "usual"), [("star", "server", ADVISED["server"]), ("complete", "gossip", ADVISED["gossip"])]
)
def test_another_default_aggregator_is_another_run(
    monkeypatch: pytest.MonkeyPatch, graph: str, default: str, usual: str
) -> None:
    """A file that names the one before has its id, by one key."""
    plain: dict[str, Any] = {"nodes": {"byzantine": 2}, "federation": {"topology": graph}}
    named = plain | {"aggregation": {"aggregator": usual}}
    before = compute_run_id(convert_to_struct(plain, Config, ""))
    patch_auto_rule(monkeypatch, default, "median")
    assert compute_run_id(convert_to_struct(plain, Config, "")) != before
    assert compute_run_id(convert_to_struct(named, Config, "")) == before


def test_attacks_by_node_are_checked_and_count() -> None:
    def compute_id_with_attacks(**names: str) -> str:
        return compute_run_id(convert_to_struct({"attack": {"name": names}, "nodes": {"byzantine": 2}}, Config, ""))

    assert (
        len(
            {
                compute_id_with_attacks(),
                compute_id_with_attacks(**{"8": "ipm"}),
                compute_id_with_attacks(**{"8": "ipm", "9": "label_flip"}),
            }
        )
        == 3
    )
    with pytest.raises(SpecError, match="did you mean ipm"):
        compute_id_with_attacks(**{"8": "imp"})


def test_the_id_follows_the_code_of_a_model(tmp_path: Path) -> None:
    config = convert_to_struct({"model": {"name": "json:dumps"}}, Config, "")
    assert compute_run_id(config) != compute_run_id(convert_to_struct({"model": {"name": "csv:dumps"}}, Config, ""))


def test_the_id_follows_the_files_beside_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A model's module imports its layers."""
    folder = tmp_path / "own_models"
    folder.mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    (folder / "__init__.py").touch()
    (folder / "net.py").write_text("from own_models.layers import make\n")
    config, ids = convert_to_struct({"model": {"name": "own_models.net:make"}}, Config, ""), set()
    for layers in ("make = 1\n", "make = 2\n"):
        (folder / "layers.py").write_text(layers)
        hash_module_source.cache_clear()
        ids.add(compute_run_id(config))
    assert len(ids) == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[sweep]\n'training.lr' = [1]", "each key must be in"),
        ("[sweep.each]\n'training.rl' = [1]", "sweep training.rl: unknown key"),
        ("[sweep.each]\n'training.lr' = 1", "sweep.each.training.lr: must be a list"),
        ("[sweep.each]\n'training.lr' = [1, -1]", r"training.lr=-1: training.lr:.*> 0"),
        ("[sweep.each]\n'training.lr' = [1]\n[sweep.mean]\n'training.lr' = [1]", "has a role already"),
        ("[sweep.choose]\n'training.lr' = [1]", r"test data.*data.validation"),
        ("[model]\nfile = 'm.safetensors'\n[sweep.mean]\n'training.lr' = [1]", r"model.file:.*sweep keeps"),
        ("[metrics]\nfile = 'm.csv'\n[sweep.mean]\n'training.lr' = [1]", r"metrics.file:.*sweep keeps"),
        ("[sweep.each]\n'aggregation.aggregator' = ['median', 'medain']", "aggregator=medain: .*did you mean median"),
    ],
)
def test_an_invalid_sweep_fails_before_any_run(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "wrong.toml"
    path.write_text(text)
    with pytest.raises(SpecError, match=message):
        read_plan(str(path)).check()


def build_median_report_cell(file: Path, figures: dict[tuple[str, float], tuple[float, float]]) -> Cell:
    """The cell of the median where runs of (attack, lr) have these accuracies on validation and test data."""
    file.write_text(SMALL_SWEEP + "[sweep.worst]\n'attack.name' = ['sign_flip', 'ipm']\n")
    plan, results_by_id = read_plan(str(file)), {}
    for run in plan.runs:
        validation, test = figures[run.point["attack.name"], run.point["training.lr"]]
        early = [(1, "validation", 1.0), (1, "accuracy", 1.0)]
        results_by_id[run.id] = Result([*early, (2, "validation", validation), (2, "accuracy", test)], 1.0)
    (table,) = report.build_tables(plan, results_by_id)
    return table.cells["median", ""]


def test_settings_are_chosen_on_validation_data_at_the_last_round(sweep_file: Path) -> None:
    cell = build_median_report_cell(
        sweep_file,
        {
            ("sign_flip", 0.1): (0.8, 0.7),
            ("ipm", 0.1): (0.6, 0.5),
            ("sign_flip", 0.2): (0.9, 0.99),  # better under one attack and on test data
            ("ipm", 0.2): (0.5, 0.98),
        },
    )
    assert (cell.chosen, cell.worst) == ({"training.lr": 0.1}, {"attack.name": "ipm"})
    assert str(cell) == "0.50 ± 0.00"


def test_changed_code_of_a_plugin_is_another_run(monkeypatch: pytest.MonkeyPatch) -> None:
    code = {"byzflow_aggregators.median": "old"}
    monkeypatch.setattr("byzflow.experiments.identity.hash_module_source", code.get)
    config = convert_to_struct({"aggregation": {"aggregator": "mean"}}, Config, "")
    usual = compute_run_id(config)
    names = registry.installed().names
    theirs = names | {"mean": replace(names["mean"], package="somebody's")}
    plugins = replace(registry.load_registry(()), names=theirs)
    monkeypatch.setattr("byzflow.experiments.identity.installed", lambda: plugins)
    before = compute_run_id(config)
    code["byzflow_aggregators.mean"] = "new"
    assert len({usual, before, compute_run_id(config)}) == 3


def test_f_is_for_the_aggregators_that_take_it(tmp_path: Path) -> None:
    """A baseline such as the mean stands beside them."""
    (tmp_path / "baseline.toml").write_text(SMALL_SWEEP + "[aggregation]\nf = 1\n")
    plan = read_plan(str(tmp_path / "baseline.toml"))
    plan.check()
    f_by_aggregator = {run.config.aggregation.aggregator: run.config.aggregation.f for run in plan.runs}
    assert f_by_aggregator == {"mean": None, "median": 1}


def test_a_graph_s_file_lies_beside_the_sweep(tmp_path: Path) -> None:
    """A file without an ending hides no graph."""
    (tmp_path / "graph.txt").write_text("0 1\n1 2\n2 3\n3 0\n")
    (tmp_path / "ring").touch()
    file = tmp_path / "graphs.toml"
    file.write_text('[nodes]\ncount = 4\n[sweep.each]\n"federation.topology" = ["graph.txt", "ring"]\n')
    plan = read_plan(str(file))
    plan.check()
    assert [run.config.federation.topology for run in plan.runs] == [str(tmp_path / "graph.txt"), "ring"]


def test_the_id_follows_the_edges_of_a_file(tmp_path: Path) -> None:
    file = tmp_path / "ring.toml"
    file.write_text('[federation]\ntopology = "graph.txt"\n[nodes]\ncount = 4\n[sweep.each]\n"training.lr" = [0.1]\n')
    ids = []
    for edges in ("0 1\n1 2\n2 3\n3 0\n", "0 1\n1 2\n2 3\n"):
        (tmp_path / "graph.txt").write_text(edges)
        ids.append(read_plan(str(file)).runs[0].id)
    assert ids[0] != ids[1]


def test_an_interval_needs_three_seeds() -> None:
    assert str(average_seeds([0.5, 0.7])) == "0.60"
    assert str(average_seeds([0.5, 0.6, 0.7])) == "0.60 ± 0.25"
    assert average_seeds([0.0, 1.0] * 6).margin == pytest.approx(0.332, abs=0.001)


@pytest.mark.medium
def test_every_format_has_every_cell(sweep_file: Path) -> None:
    invoke_sweep(sweep_file)
    records = json.loads(invoke_cli("report", sweep_file, "--format", "json").stdout)
    assert [(record["row"], record["done"], record["wanted"]) for record in records] == [
        ("mean", 6, 6),
        ("median", 6, 6),
    ]
    texts = {
        kind: invoke_cli("report", sweep_file, "--format", kind).stdout for kind in ("md", "tex", "csv", "html", "svg")
    }
    for kind, text in texts.items():
        assert text.count("±" if kind != "tex" else r"$\pm$") + 2 * (kind == "csv") >= 2, kind
        assert "median" in text
    assert "<script" not in texts["html"]
    assert "http" not in texts["html"]
    assert f"<code>byzflow sweep {sweep_file.name}</code>" in texts["html"]
    swapped = invoke_cli("report", sweep_file, "--columns", "aggregation.aggregator").stdout
    assert "| mean" in swapped.splitlines()[0]
    assert "did you mean aggregation.aggregator" in invoke_cli("report", sweep_file, "--rows", "aggregator").stderr


def test_a_report_without_runs_names_the_command_that_makes_them(sweep_file: Path) -> None:
    first = f"byzflow: no run of {sweep_file} is done: run `byzflow sweep {sweep_file}` first"
    assert invoke_cli("report", sweep_file).stderr == first + "\n"
    Store(sweep_file.with_suffix(".db")).add(
        [("of another sweep", {}, Result([], 1.0))]
    )  # as a preset of the same name has
    assert invoke_cli("report", sweep_file).stderr == first + "\n"
    sweep_file.write_text("nodes.count = 4")
    for command in ("sweep", "report"):
        assert "no table [sweep]" in invoke_cli(command, sweep_file).stderr


@pytest.mark.medium
def test_the_figure_of_a_paper_embeds_its_fonts_as_truetype(sweep_file: Path) -> None:
    Store(sweep_file.with_suffix(".db")).add([(read_plan(str(sweep_file)).runs[0].id, {}, Result([], 1.0))])
    pdf = invoke_cli("report", sweep_file, "--format", "pdf").stdout_bytes
    assert pdf.startswith(b"%PDF")
    assert b"/FontFile2" in pdf
    assert b"/Type3" not in pdf
    assert b"/Subtype /Image" not in pdf


@pytest.mark.slow
def test_a_killed_sweep_goes_on_and_ends_with_the_same_figures(sweep_file: Path) -> None:
    command = [preloaded_python(), "-m", "byzflow", "sweep", str(sweep_file), "--jobs", "1"]
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    path = sweep_file.with_suffix(".db")
    command += ["--set", "federation.rounds=20"]
    process = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    deadline = time.monotonic() + 200
    while process.poll() is None and not (path.exists() and read_stored_metrics(path)) and time.monotonic() < deadline:
        time.sleep(0.02)
    process.kill()
    process.communicate(timeout=60)  # its workers hold the pipe, too: it closes when the last of them has ended
    stored_metrics = read_stored_metrics(path)
    assert stored_metrics
    remaining_runs = invoke_sweep(sweep_file, "--set", "federation.rounds=20", "--json").stdout.splitlines()
    assert len(remaining_runs) == 12 - len({run for run, *_ in stored_metrics})
    resumed = read_stored_metrics(path)
    invoke_sweep(sweep_file, "--set", "federation.rounds=20", "--again")
    assert read_stored_metrics(path) == resumed


def read_stored_metrics(path: Path) -> list[Any]:
    """All figures in a database; none while it has no tables."""
    try:
        with closing(sqlite3.connect(path)) as database:
            return database.execute("SELECT * FROM metric ORDER BY run, name, round").fetchall()
    except sqlite3.OperationalError:
        return []


@pytest.mark.parametrize(
    "changes",
    [{"model": {"name": "os:getcwd"}}, {"federation": {"program": "os:getcwd"}}, {"data": {"name": "os:getcwd"}}],
)
def test_a_peer_cannot_name_code_of_this_machine(changes: dict[str, Any]) -> None:
    with pytest.raises(SpecError, match=r"another machine.*no model"):
        train_for_peer(changes)


def test_a_peer_cannot_write_files_of_this_machine(tmp_path: Path) -> None:
    file, small = str(tmp_path / "here"), {"rounds": 1, "ledger": str(tmp_path / "here")}
    metrics, _, error = train_for_peer({"federation": small, "metrics": {"file": f"{file}.csv"}})
    assert metrics
    assert not error
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", weekly_except(sorted(PRESETS.glob("*.toml")), [PRESETS / "krum-nips-2017.toml"]), ids=lambda path: path.stem
)
def test_presets_can_run_with_digits(path: Path) -> None:
    plan = read_plan(f"{path.stem}-digits")
    plan.check()
    assert {run.config.data.name for run in plan.runs} <= {"digits", "synthetic"}
    assert len(read_plan(path.stem).runs) == len(plan.runs)


@pytest.mark.parametrize("page", list_pages(), ids=lambda page: f"{page.parent.name}-{page.stem}")
def test_a_page_of_results_has_the_tables_of_its_presets(page: Path) -> None:
    """Each table has a row for each value of the preset's first key."""
    text = page.read_text(encoding="utf-8")
    tables, text = find_preset_tables(text), re.sub(r"\\\n +", "", text)  # a long command has several lines
    assert tables
    for name, table in tables.items():
        preset, *settings = name.split()
        command = f"byzflow sweep {shlex.join([preset, *settings])}"
        assert f"{command}\n" in text or f"`{command}`" in text  # for readers, who do not see the comment
        rows = next(iter(read_plan(preset, settings[1::2]).axes["each"].values()))
        lines = [line.replace("\\|", "|") for line in table.splitlines()]
        assert all(any(line.startswith(f"| {row} ") for line in lines) for row in rows), name
    assert find_preset_tables(written(text, name, "| new |")) == tables | {name: "| new |"}


SHORT_PRESETS = {
    "nnm-aistats-2023": {
        "aggregation.aggregator": '["trimmed_mean", "nnm | trimmed_mean"]',
        "data.gamma": "[0.33]", "attack.name": '["ipm"]', "training.lr": "[0.3]", "federation.rounds": "100",
    },
    "history-icml-2021": {
        "aggregation.aggregator": '["trimmed_mean"]',
        "training.worker_momentum": "[0.0, 0.9]", "federation.rounds": "150",
    },
    "arc-iclr-2025": {
        "aggregation.aggregator": '["nnm | trimmed_mean", "arc | nnm | trimmed_mean"]',
        "nodes.byzantine": "[2]", "attack.name": '["ipm"]', "training.lr": "[0.3]", "federation.rounds": "150",
    },
}  # fmt: skip
"""Presets with a published result, and the settings that show it in seconds: first without the remedy, then with it."""


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize("name", SHORT_PRESETS)
def test_a_published_result_shows_in_its_short_form(name: str) -> None:
    settings = {**SHORT_PRESETS[name], "federation.seed": "[0, 1]", "metrics.every": "1000"}
    runs = read_plan(f"{name}-digits", [f"{key}={value}" for key, value in settings.items()]).runs
    assert len(runs) == 4
    accuracies = [dict(map(itemgetter(1, 2), train(run.config.as_dict())[0]))["accuracy"] for run in runs]
    assert sum(accuracies[2:]) / 2 > sum(accuracies[:2]) / 2 + 0.15, accuracies


def test_a_preset_can_be_written_to_a_file_and_changed(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    assert invoke_cli("new", "sweep", path, "--preset", "krum-nips-2017-digits").exit_code == 0
    assert {run.id for run in read_plan(str(path)).runs} == {run.id for run in read_plan("krum-nips-2017-digits").runs}
    again = invoke_cli("new", "sweep", path)
    assert (again.exit_code, "exists already" in again.stderr) == (2, True)
    assert "did you mean krum" in invoke_cli("new", "sweep", tmp_path / "b.toml", "--preset", "krum-nips").stderr


@pytest.mark.parametrize(("attack", "topology"), [("label_flip", "star"), ("dissensus", "complete")])
def test_attacks_that_no_star_knows_by_a_spec_can_be_swept(attack: str, topology: str) -> None:
    named = parse_config(
        {"attack": {"name": attack}, "nodes": {"byzantine": 2}, "federation": {"topology": topology}}, "x"
    )
    assert compute_run_id(named) != compute_run_id(
        parse_config({"nodes": {"byzantine": 2}, "federation": {"topology": topology}}, "x")
    )


@pytest.mark.medium
def test_figures_name_their_numbers_and_show_curves(sweep_file: Path) -> None:
    invoke_sweep(sweep_file)
    assert ">test accuracy<" in invoke_cli("report", sweep_file, "--format", "svg").stdout
    curves = invoke_cli("report", sweep_file, "--format", "svg", "--curves").stdout
    assert all(f">{word}<" in curves for word in ("test accuracy", "round", "mean", "median"))
    assert "--format pdf or svg" in invoke_cli("report", sweep_file, "--curves").stderr
    invoke_sweep(sweep_file, *(once := ("--set", "federation.rounds=1")))
    assert "two measured rounds" in invoke_cli("report", sweep_file, *once, "--format", "svg", "--curves").stderr


@pytest.mark.medium
def test_a_log_shows_progress_before_any_run_ends(sweep_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "12 of 12 runs ended" in invoke_sweep(sweep_file).stderr
    monkeypatch.setattr("byzflow.cli.runtime.sweep.FIRST_PAUSE_S", 0.01)
    lines: Queue[str] = Queue()
    with show_progress(3, lines.put):
        assert lines.get(timeout=60).startswith("0 of 3 runs ended after")


@pytest.mark.medium
@pytest.mark.parametrize(("topology", "exchange"), [("star", "gradients"), ("star", "updates"), ("complete", "")])
def test_the_attack_none_trains_as_honest_nodes_do(sweep_file: Path, topology: str, exchange: str) -> None:
    sweep_file.write_text(SMALL_SWEEP.replace("honest = 4", "count = 5"))

    def measure_loss(setting: str) -> Any:
        overrides = [
            "aggregation.aggregator=mean",
            "training.lr=0.1",
            "federation.seed=0",
            f"federation.topology={topology}",
        ]
        overrides += [f"federation.exchange={exchange}"] * (topology == "star")
        result = invoke_sweep(sweep_file, "--json", *(f"--set={override}" for override in (*overrides, setting)))
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)["loss"]

    assert measure_loss("attack.name=none") == pytest.approx(measure_loss("nodes.byzantine=0"), rel=1e-4)
