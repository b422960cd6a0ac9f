"""The model "linear" is the pooled fit of scikit-learn, and with f = 1 it withstands a wrong site."""

import asyncio
import csv
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss

from benchmarks.sites import site_tables
from byzflow.cli import group
from byzflow.config.build import build_federation, resolve_config
from byzflow.config.config import parse_config
from byzflow.config.data import load_split
from byzflow.errors import SpecError
from byzflow.federation.federation import has_converged
from byzflow.federation.processes.process_roles import make_process
from byzflow.learning import load_model
from byzflow.learning.linear_solver import CONVERGED, LinearSolver
from byzflow.learning.splits.data_files import _split_train_test
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.sites.linear_runs import LABEL_GENERATORS, draw_rows_per_site, invoke_run, write_table_and_config
from tests.tiers import weekly_case

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("options", "max_rounds"), [(("--set", "aggregation.f=0"), 80), ((), 120)])
@pytest.mark.parametrize("kind", LABEL_GENERATORS)
def test_it_is_the_pooled_fit_and_its_coefficients_give_its_predictions(tmp_path, kind, options, max_rounds):
    split = load_split(parse_config(write_table_and_config(tmp_path, kind), "file"))
    result = json.loads(invoke_run(tmp_path, "--json", *options).stdout)
    model = load_model(tmp_path / "model.safetensors")
    x, y, scores = split.train_x.double().numpy(), split.train_y.numpy(), model.module(split.test_x).detach()
    assert set(np.unique(x[:, 3:])) == {0, 1}
    assert result["rounds"] < max_rounds
    assert not result["unfinished"]
    if kind == "regression":
        np.testing.assert_allclose(scores[:, 0], Ridge().fit(x, y).predict(split.test_x.double()), atol=2e-3)
    else:
        pooled = LogisticRegression(tol=1e-10, max_iter=5000).fit(x, y).predict_proba(split.test_x.double())
        np.testing.assert_allclose(scores.softmax(1), pooled, atol=2e-3)
    row = {"age": 61.0, "dose": 0.5, "again": 0.4, "ward": "west"}
    by_hand = []
    for output in result["coefficients"].values():
        ward = output["columns"].pop("ward")["west"]
        by_hand.append(output["intercept"] + ward + sum(row[name] * value for name, value in output["columns"].items()))
    if kind == "regression":
        assert by_hand == pytest.approx(model.predict(row), rel=1e-4)
    else:
        logits = torch.tensor([0.0, *by_hand] if len(by_hand) == 1 else by_hand)
        np.testing.assert_allclose(logits.softmax(0), model.predict_proba(row)[0], atol=1e-4)


def test_the_run_prints_the_coefficients_by_name(tmp_path):
    write_table_and_config(tmp_path, "two classes")
    lines = invoke_run(tmp_path).stdout.partition("Verdict")[0].splitlines()
    names = ["(intercept)", "again", "age", "dose", "ward = east", "ward = north", "ward = west"]
    assert sorted(line[:12].strip() for line in lines[-7:]) == names
    assert lines[-8].split() == ["column", "yes", "odds", "ratio"]


def test_softmax_says_that_a_tiny_site_counts_in_full_and_that_it_has_not_ended(tmp_path, caplog):
    write_table_and_config(
        tmp_path, "two classes", model={"name": "softmax"}, training={"lr": 0.002}, federation={"rounds": 20}
    )
    printed = invoke_run(tmp_path).stdout
    assert "The model is still improving" in printed
    assert "class_weights" not in printed
    assert 'model.name = "linear"' in caplog.text


@pytest.mark.parametrize("f", [0, 1])
def test_a_resumed_run_ends_with_the_same_model(tmp_path, f):
    def train_to_digest(rounds, **federation):
        settings = write_table_and_config(tmp_path, "two classes", federation=federation, aggregation={"f": f})
        run = build_federation(parse_config(settings, "file"), "star")
        run.train(rounds)
        return run[0].digest()

    train_to_digest(4, checkpoint=str(tmp_path / "saved"))
    assert train_to_digest(4, checkpoint=str(tmp_path / "saved"), resume=True) == train_to_digest(8)


@pytest.mark.parametrize("attack", ["sign_flip(scale=10)", "label_flip", "huge", "nan"])
def test_a_wrong_site_leaves_a_model_better_than_a_constant(tmp_path, attack):
    nodes, attack = {"count": 4, "byzantine": [0]}, {"name": attack, "knowledge": "own"}
    write_table_and_config(tmp_path, "two classes", nodes=nodes, attack=attack, federation={"rounds": 25})
    invoke_run(tmp_path)
    rows = [row for site in draw_rows_per_site("two classes", seed=1)[:3] for row in site]
    y = [row["y"] == "yes" for row in rows]
    probabilities = load_model(tmp_path / "model.safetensors").predict_proba(rows)[:, 1]
    assert log_loss(y, probabilities) < log_loss(y, [np.mean(y)] * len(y)) - 0.05


def test_wrong_test_cells_of_one_site_do_not_choose_the_round(tmp_path):
    settings = write_table_and_config(tmp_path, "regression", aggregation={"f": 1}, federation={"rounds": 25})
    rows = [*csv.DictReader((tmp_path / "all.csv").read_text().splitlines())]
    for index in _split_train_test(len(rows), 0, 0.25)[1]:
        rows[index]["dose"] = "9999" if rows[index]["site"] == "site 2" else rows[index]["dose"]
    site_tables.write_rows(Path(settings["data"]["name"]), rows)
    result = json.loads(invoke_run(tmp_path, "--json").stdout)
    assert result["metrics"]["r2"] < 0
    assert result["coefficients"]["y"]["columns"]["age"] == pytest.approx(2, abs=0.3)
    assert not result["ignored"]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("training.lr", 0.5), ("training.local_steps", 3), ("federation.bits", 16), ("federation.exchange", "updates"),
        ("federation.fraction", 0.5), ("nodes.sizes", "samples"), ("aggregation.aggregator", "fltrust"),
    ],
)  # fmt: skip
def test_a_key_that_it_would_ignore_is_refused(key, value):
    section, name = key.split(".")
    with pytest.raises(SpecError, match=f"{key}: the model linear"):
        resolve_config(parse_config({"model": {"name": "linear"}, section: {name: value}}, "file"), "star")
    with pytest.raises(SpecError, match="needs a server"):
        resolve_config(parse_config({"model": {"name": "linear"}}, "file"), "ring")


@pytest.mark.parametrize("f", [0, weekly_case(1)])
def test_the_rounds_that_measure_the_curvature_report_the_fit(tmp_path, f):
    metrics = {"file": str(tmp_path / "rounds.jsonl"), "mean_of_last": 5}
    write_table_and_config(tmp_path, "two classes", metrics=metrics, aggregation={"f": f})
    result = json.loads(invoke_run(tmp_path, "--json").stdout)
    lines = [json.loads(line) for line in (tmp_path / "rounds.jsonl").read_text().splitlines()]
    fit = pytest.approx(result["metrics"]["loss"], abs=1e-6)
    assert [line["metrics"]["loss"] for line in lines if "metrics" in line][-6:] == [fit] * 6
    assert result["mean_of_last"]["metrics"]["loss"] == fit


def test_the_solver_starts_anew_when_a_site_is_missing():
    solver, model, state = LinearSolver(is_robust=False), torch.zeros(2, dtype=torch.float64), {}
    for senders, optimum in (("a b", [3.0, -1.0]), ("a", [50.0, 2.0])):
        for _ in range(40):
            step, state = solver.compute_step((model - torch.tensor(optimum)) * torch.tensor([1, 500]), senders, state)
            model -= step
        assert CONVERGED in state
        assert model.tolist() == pytest.approx(optimum, abs=1e-3)


@pytest.mark.slow
def test_nodes_end_with_the_model_of_run_when_it_has_converged(tmp_path):
    saved = {"federation.checkpoint": str(tmp_path), "federation.resume": True}
    config = make_config({"model.name": "linear", "federation.rounds": None, "training.batch_size": None} | saved)
    outcomes = asyncio.run(run_processes(make_processes(make_deployment(config)).values()))
    ((rounds, digest),) = {(outcome.rounds, outcome.digest) for outcome in outcomes.values()}
    assert make_process(make_deployment(config), "server").deployment.total == rounds  # a restart trains no more
    federation = build_federation(make_config({"model.name": "linear", "training.batch_size": None}), "star")
    federation.train(rounds)
    assert (has_converged(federation), federation[0].digest()) == (True, digest)
    assert rounds < 100


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["regression", "two classes"])
def test_sites_with_their_own_files_get_the_pooled_fit(tmp_path, kind):
    table = site_tables.Table("", "", "", "y", kind == "regression")
    sites, test = draw_rows_per_site(kind), [row for site in draw_rows_per_site(kind, seed=1) for row in site]
    site_tables.train_by_nodes(table, sites, tmp_path, f=0)
    pooled = site_tables.score_pooled(table, [row for site in sites for row in site], test)
    assert site_tables.score_model(table, test, tmp_path) == pytest.approx(pooled, abs=0.003)


@pytest.mark.parametrize(("oddity", "reported"), [("swapped", ["c"]), ("other frequencies", [])])
def test_a_site_that_swaps_two_of_three_classes_is_reported(tmp_path, oddity, reported):
    random, rows = np.random.default_rng(0), []
    for site in "abcde" * 800:
        debt = random.normal()
        scores = np.array([0, -1.9 + 0.55 * debt, -2.7 + 0.8 * debt])
        if site == "c":
            scores = scores[::-1] if oddity == "swapped" else scores + np.array([0, 2, 4.5])
        rows.append({"site": site, "debt": f"{debt:.3f}", "y": "xyz"[np.argmax(scores + random.gumbel(size=3))]})
    write_table_and_config(
        tmp_path, "three classes", nodes={"count": 5}, aggregation={"f": 1}, federation={"rounds": 40}
    )
    site_tables.write_rows(tmp_path / "all.csv", rows)
    verdict = json.loads(invoke_run(tmp_path, "--json").stdout)["verdict"]
    assert [finding["participant"] for finding in verdict["findings"]] == reported
    assert "constant" not in verdict["training"]


def test_a_sweep_spends_no_round_on_standard_errors(tmp_path, monkeypatch):
    monkeypatch.setattr("byzflow.learning.linear.linear_rounds.start_plain_probes", None)
    write_table_and_config(
        tmp_path,
        "regression",
        model={"name": "linear"},
        federation={"rounds": 60},
        sweep={"mean": {"federation.seed": [0]}},
    )
    arguments = str(tmp_path / "run.json"), "--on", "thread:", "--jobs", "1"
    result = CliRunner().invoke(group, ["sweep", *arguments])
    assert result.exit_code == 0, result.output
