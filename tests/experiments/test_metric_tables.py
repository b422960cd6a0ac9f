"""The metrics that sweeps store, and the tables of each."""

import json
import math

import numpy as np
import pytest
from click.testing import CliRunner
from sklearn.linear_model import LinearRegression

from byzflow.cli import group
from byzflow.config.data import load_with_holdouts
from byzflow.errors import SpecError
from byzflow.experiments import report
from byzflow.experiments.identity import build_stored_config
from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Result, Store
from byzflow.experiments.trainer import train

pytestmark = pytest.mark.medium

X = np.random.default_rng(0).normal(size=(900, 3)).astype(np.float32)
Y = (X[:, 0] + np.random.default_rng(1).normal(size=900) > 2.2).astype(int)
SWEEP = f"""
federation.rounds = 20
metrics.every = 10
nodes.count = 3
model.name = "softmax"
data.name = "{__name__}:load_rare_class_data"
[sweep.each]
"training.class_weights" = ["none", "balanced"]
"""
WORST_CASE_SWEEP = """
federation.rounds = 2
[sweep.each]
"aggregation.aggregator" = ["mean"]
[sweep.worst]
"training.lr" = [0.1, 0.2]
[sweep.mean]
"federation.seed" = [0, 1, 2]
"""


def load_rare_class_data():
    return X[:600], Y[:600], X[600:], Y[600:]


def write_sweep_with_results(tmp_path, text, make_metrics):
    """Return a sweep's file, with a database of these metrics."""
    (path := tmp_path / "sweep.toml").write_text(text)
    with Store(report.get_database_path(str(path))) as store:
        store.add(
            [
                (run.id, build_stored_config(run.config), Result(make_metrics(run), 1.0))
                for run in read_plan(str(path)).runs
            ]
        )
    return path


def invoke_report(path, *words):
    return CliRunner().invoke(group, ["report", str(path), *words])


def test_a_run_stores_details_of_the_last_round_alone(tmp_path):
    (tmp_path / "sweep.toml").write_text(SWEEP)
    configs = [run.config for run in read_plan(str(tmp_path / "sweep.toml")).runs]
    for config in configs:
        stored = {(round, name): value for round, name, value in train(config.as_dict())[0]}
        assert [name for round, name in stored if round == 10] == ["accuracy", "loss", "balanced_accuracy"]
        assert (stored[20, "recall/1"] > 0.6) == (config.training.class_weights == "balanced")


def test_settings_are_chosen_by_the_score(tmp_path):
    (tmp_path / "sweep.toml").write_text("data.validation = 0.3\n" + SWEEP.replace("sweep.each", "sweep.choose"))

    def find_metrics_and_chosen_weights(*overrides):
        plan = read_plan(str(tmp_path / "sweep.toml"), overrides)
        metrics = [train(run.config.as_dict())[0] for run in plan.runs]
        tables = report.build_tables(
            plan, {run.id: Result(values, 1.0) for run, values in zip(plan.runs, metrics, strict=True)}
        )
        return [table.metric for table in tables], tables[0].cells["", ""].chosen["training.class_weights"]

    assert find_metrics_and_chosen_weights() == (["accuracy", "balanced_accuracy"], "none")
    assert find_metrics_and_chosen_weights("metrics.score=balanced_accuracy") == (["balanced_accuracy"], "balanced")


def test_reports_show_any_stored_metric(tmp_path):
    def make_metrics(run):
        lr = run.config.training.lr
        last = {"accuracy": 0.9, "balanced_accuracy": 0.5, "recall/<a>": lr, "recall/b": 1.0, "loss": 1000 * lr}
        last["auc"] = math.nan if lr == 0.2 and run.config.federation.seed == 1 else 0.8
        return [(1, "accuracy", 0.95), (1, "loss", 7.0), *((2, name, value) for name, value in last.items())]

    path = write_sweep_with_results(tmp_path, WORST_CASE_SWEEP, make_metrics)
    assert "**balanced accuracy**" in invoke_report(path).stdout
    assert [cell["accuracy"] for cell in json.loads(invoke_report(path, "--format", "json").stdout)] == [
        pytest.approx(0.9)
    ]
    assert "| 200 ± 0 |" in invoke_report(path, "--metric", "loss").stdout
    assert "| 7 ± 0 |" in invoke_report(path, "--metric", "loss", "--best").stdout
    assert "| nan |" in invoke_report(path, "--metric", "auc").stdout
    cells = json.loads(invoke_report(path, "--metric", "recall/*", "--format", "json").stdout)
    assert [(cell["recall/<a>"], cell["recall/b"]) for cell in cells] == [(pytest.approx(0.1), None), (None, 1)]
    page = invoke_report(path, "--format", "html").stdout
    assert "<summary>recall of class &lt;a&gt;</summary>" in page
    assert "<a>" not in page
    for kind in ("html", "tex", "csv"):
        assert invoke_report(path, "--metric", "auc", "--metric", "loss", "--format", kind).exit_code == 0
    with Store(report.get_database_path(str(path))) as store:
        for metrics, best, message in ((["auk"], False, "'auk'.*auc"), (["auc"], True, "last round alone")):
            with pytest.raises(SpecError, match=message):
                report.build_tables(read_plan(str(path)), store.read_results(), best=best, metrics=metrics)


def test_runs_stored_without_a_metric_leave_its_worst_case_open(tmp_path):
    def make_metrics(run):
        names = ["accuracy", "loss", *["balanced_accuracy", "auc"] * (run.config.training.lr == 0.1)]
        return [(2, name, 0.5) for name in names]

    path = write_sweep_with_results(tmp_path, WORST_CASE_SWEEP, make_metrics)
    assert "| 0.50 ± 0.00 |" in invoke_report(path).stdout
    result = invoke_report(path, "--metric", "auc")
    assert "| 3 of 6 runs |" in result.stdout
    assert "3 runs lack auc" in result.stderr


def test_lists_and_tables_can_be_values_of_an_axis(tmp_path):
    text = SWEEP.replace('"none"', '{"0" = 1.0}') + '"training.milestones" = [[1], [1, 2], [1]]'
    path = write_sweep_with_results(
        tmp_path, text, lambda run: [(20, "accuracy", len(run.config.training.milestones) / 4)]
    )
    cells = json.loads(invoke_report(path, "--format", "json").stdout)
    assert [(cell["row"], cell["column"], cell["accuracy"]) for cell in cells[:2]] == [
        ({"0": 1.0}, [1], 0.25),
        ({"0": 1.0}, [1, 2], 0.5),
    ]


def test_a_regression_on_a_table_reaches_pooled_scikit_learn(tmp_path):
    price = 5000 + 300 * X @ [1, -2, 0.5] + 200 * np.random.default_rng(2).normal(size=len(X))
    rare = np.arange(len(X)) % 200 == 0
    rows = (
        f"{a},{b},{c},{int(flag)},{'north' if c > 0 else 'south'},{y}"
        for (a, b, c), flag, y in zip(X, rare, price, strict=True)
    )
    (tmp_path / "prices.csv").write_text("\n".join(["a,b,c,rare,shop,price", *rows]))
    (tmp_path / "sweep.toml").write_text(
        'data = {name = "prices.csv", label = "price", task = "regression", partition = "column:shop", '
        'person = "row"}\n'
        'nodes.count = 2\nmodel.name = "softmax"\nfederation.rounds = 80\nmetrics.every = 80\n'
        '[sweep.mean]\n"federation.seed" = [0, 1]'
    )
    configs = [run.config for run in read_plan(str(tmp_path / "sweep.toml")).runs]
    assert [config.training.lr for config in configs] == [0.01, 0.01]
    stored = {name: value for _, name, value in train(configs[1].as_dict())[0]}
    split = load_with_holdouts(configs[1])[0]
    pooled = LinearRegression().fit(split.train_x, split.train_y)
    assert stored["r2"] == pytest.approx(pooled.score(split.test_x, split.test_y), abs=0.01)
    assert stored["rmse"] == pytest.approx(200, rel=0.15)
    assert stored["site/north/samples"] + stored["site/south/samples"] == len(split.test_y)


def test_a_regression_is_reported_by_r2(tmp_path):
    path = write_sweep_with_results(
        tmp_path, WORST_CASE_SWEEP, lambda run: [(2, "r2", 1 - run.config.training.lr), (2, "rmse", 52_000.0)]
    )
    assert "| 0.80 ± 0.00 |" in invoke_report(path).stdout
    assert "Test R² after round 2" in invoke_report(path).stdout
    assert "<summary>RMSE</summary>" in invoke_report(path, "--format", "html").stdout
