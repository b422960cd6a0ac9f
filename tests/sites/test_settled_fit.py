"""With f = 1, the model "linear" settles at the pooled fit, or marks the coefficients that differ from it."""

import asyncio
import json
import math
import re

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from benchmarks.sites import site_tables
from byzflow.config.build import build_federation
from byzflow.config.config import parse_config
from byzflow.config.linear_model import find_coefficients
from byzflow.experiments.identity import (
    resolve_id_settings,
)
from byzflow.federation.rounds.aggregation import SOLVER_STATE
from byzflow.learning import load_model
from byzflow.learning.description.schema import Description, Input, Label
from byzflow.learning.linear import robust_fit
from byzflow.learning.linear.coefficient_marks import estimate_pooled_fit, list_limited_senders, mark_lines
from byzflow.learning.linear.coefficients import compute_coefficients, format_coefficients, join_arrays
from byzflow.learning.linear.linear_rounds import MISSING_LEVELS, NEAR_POOLED, take_server_step
from byzflow.learning.linear.missing_levels import name_missing_levels
from byzflow.learning.linear.robust_fit import SHORT_STEP_ROUNDS, read_fit
from byzflow.learning.linear_solver import CONVERGED, LinearSolver
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.sites.linear_runs import invoke_run

NUMBERS = tuple(Input(name=name, kind="number", centre=0.0, scale=1.0) for name in "abc")
REGRESSION = Description(label=Label(name="y", centre=0.0, scale=1.0), columns=NUMBERS)
RIDGE = torch.tensor([1.0, 1.0, 1.0, 0.0], dtype=torch.float64)


class RegressionSites:
    """Four sites of a regression, and their server after the short steps. They ended at the fit of sites 1 to 3."""

    def __init__(self, shift=0.0, likeness=0.0, noise=0.5, rounds=500):
        random = torch.Generator().manual_seed(0)
        self.x = torch.randn(4, 100, 4, generator=random, dtype=torch.float64)
        self.x[..., 1] = likeness * self.x[..., 0] + (1 - likeness) * self.x[..., 1]
        self.x[..., 3] = 1
        self.y = 0.8 * self.x[..., 0] + noise * torch.randn(4, 100, generator=random, dtype=torch.float64)
        self.y[0] += shift * self.x[0, :, 2]
        self.solver, self.state, self.round = LinearSolver(True, 4, rounds), {}, SHORT_STEP_ROUNDS
        self.model = self.protected = self.solve_pooled_fit([1, 2, 3])

    def solve_pooled_fit(self, sites):
        x, y = self.x[sites].flatten(0, 1), self.y[sites].flatten()
        return torch.linalg.solve(x.T @ x + RIDGE.diag() * len(sites) / 4, x.T @ y)

    def measure_losses(self, model):
        return (self.x @ model - self.y).square().sum(1) / 2 + (RIDGE * model) @ model / 8

    def train(self, send=lambda gradients, round: gradients, f=1):
        while self.round < self.solver.rounds and CONVERGED not in self.state:
            gradients = torch.einsum("sri,sr->si", self.x, self.x @ self.model - self.y) + RIDGE * self.model / 4
            sent = send(dict(zip("0123", gradients, strict=True)), self.round)
            mean = sum(sent.values()) / len(sent)
            step, self.state = take_server_step(self.solver, mean, sent, self.state, f, self.round, REGRESSION)
            self.model = self.model - step
            self.round += 1
        return self

    def mark_coefficients(self, test_loss, saved_model=None):
        saved_model = self.model if saved_model is None else saved_model
        return mark_lines(REGRESSION, (), saved_model[None], self.model[None], self.solver, self.state, test_loss)


def test_sites_that_agree_end_at_the_pooled_fit_without_a_mark():
    sites = RegressionSites().train()
    torch.testing.assert_close(sites.model, sites.solve_pooled_fit([0, 1, 2, 3]), atol=1e-4, rtol=0)
    assert sites.mark_coefficients(0.125) == {}
    assert sites.mark_coefficients(0.125, saved_model=sites.model + torch.tensor([0, 0.1, 0, 0])) == {"b": "early"}


@pytest.mark.parametrize("f", [0, 1])  # 0 is a rule such as the median
def test_the_coefficients_that_the_protection_moved_are_marked(f):
    sites = RegressionSites(shift=1.0).train(f=f)
    x, y = sites.x.flatten(0, 1), sites.y.flatten()
    distances = (sites.model - torch.linalg.solve(x.T @ x, x.T @ y)).abs() / (0.25 * (x.T @ x).inverse().diag()).sqrt()
    moved = [name for name, distance in zip([*"abc", "(intercept)"], distances, strict=True) if distance > 0.8]
    assert sites.mark_coefficients(0.125) == dict.fromkeys(moved, "moved")
    assert "c" in moved
    assert "b" not in moved
    assert abs(sites.model[2]) < 0.5 * sites.solve_pooled_fit([0, 1, 2, 3])[2]
    assert list_limited_senders(sites.state) == ["0"]
    stored_without_search = {key: value for key, value in sites.state.items() if key != NEAR_POOLED}
    for state in (sites.state, stored_without_search):
        torch.testing.assert_close(
            estimate_pooled_fit(sites.model[None], state)[0], sites.solve_pooled_fit([0, 1, 2, 3])
        )


@pytest.mark.parametrize("test_loss", [0.005, None])
def test_coefficients_that_the_ridge_term_moved_are_marked(test_loss):
    sites = RegressionSites(likeness=0.97, noise=0.08)
    sites.y /= sites.y.std()
    sites.model = sites.solve_pooled_fit([1, 2, 3])
    assert sites.train().mark_coefficients(test_loss) == {"a": "shrunk", "b": "shrunk"}


def test_the_plain_mean_gets_the_same_marks_and_always_ends_at_its_fit():
    def fit_with_plain_mean(rounds=500, probes=True, absent=()):
        sites = RegressionSites(likeness=0.97, noise=0.08)
        sites.solver = LinearSolver(False, 4, rounds, probes_plain_fit=probes)
        return sites.train(lambda sent, round: {"0": sent["0"]} if round in absent else sent, f=0)

    fit = fit_with_plain_mean(probes=False)
    end = fit.round
    marked = [fit_with_plain_mean(), fit_with_plain_mean(rounds=end + 5), fit_with_plain_mean(absent=[end + 2])]
    unmarked = [
        fit_with_plain_mean(rounds=end + 4),
        fit_with_plain_mean(absent=range(end + 2, 500)),
        fit_with_plain_mean(rounds=end + 5, absent=[end + 2]),
    ]
    for sites in (*marked, *unmarked):
        torch.testing.assert_close(sites.model, fit.model)
        assert sites.mark_coefficients(0.003) == ({"a": "shrunk", "b": "shrunk"} if sites in marked else {})


ATTACKS = {
    "flip": lambda own, round: -own,
    "huge": lambda own, round: own + 1e30,
    "pull": lambda own, round: own + 20.0,
    "late": lambda own, round: own + 1e4 * (round > 64),
    "zigzag": lambda own, round: own + (-1) ** round * 300.0,
}


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("rounds", [61, 63, 66, 75, 160])
@pytest.mark.parametrize("attack", ATTACKS)
def test_whenever_the_run_ends_an_attacker_has_cost_the_honest_sites_little(attack, rounds):
    sites = RegressionSites(rounds=rounds)
    sites.train(lambda gradients, round: gradients | {"0": ATTACKS[attack](gradients["0"], round)})
    cost = (sites.measure_losses(sites.model) - sites.measure_losses(sites.protected))[1:].sum()
    assert cost <= robust_fit.LOSS_TOLERANCE * 300 + robust_fit.Shape(4, 1).chance_loss


def test_a_fit_that_was_cut_short_is_marked_and_resumes():
    sites = RegressionSites(rounds=63).train()
    assert sites.mark_coefficients(0.125) == dict.fromkeys(["(intercept)", *"abc"], "unfinished")
    sites.solver = LinearSolver(True, 4, 500)
    torch.testing.assert_close(sites.train().model, RegressionSites().train().model)


@pytest.mark.parametrize(("absent", "fitted"), [([62, 63, 66], [0, 1, 2, 3]), (range(63, 500), [0, 1, 2])])
def test_the_fit_waits_a_little_for_a_missing_site(absent, fitted):
    def drop_absent_site(gradients, round):
        return {name: value for name, value in gradients.items() if name != "3" or round not in absent}

    sites = RegressionSites().train(drop_absent_site)
    torch.testing.assert_close(sites.model, sites.solve_pooled_fit(fitted), atol=1e-4, rtol=0)


def test_without_the_curvature_each_line_of_a_refused_fit_is_marked(monkeypatch):
    monkeypatch.setattr(robust_fit, "MAX_PROBES", 3)
    assert RegressionSites().train().mark_coefficients(0.125) == {}
    assert [*RegressionSites(shift=1.0).train().mark_coefficients(0.125).values()] == ["moved"] * 4


@pytest.mark.parametrize("shares", [(), (0.2, 0.5)])
def test_gradients_show_the_columns_with_missing_cells(shares):
    columns = [Input(name=name, kind="word", words=("a", "b"), shares=shares) for name in ("whole", "holes")]
    description = Description(label=REGRESSION.label, columns=tuple(columns))
    ones = torch.tensor([[1.0, 0, 1, 0], [0, 1, 0, 1], [0, 1, 0, 0]], dtype=torch.float64)
    means = torch.tensor(shares * 2 or (0.0,) * 4, dtype=torch.float64)
    x = torch.cat([(ones - means) / (means * (1 - means)).sqrt().where(means > 0, 1), torch.ones(3, 1)], dim=1)
    model, state = torch.zeros(5, dtype=torch.float64), {}
    for round in range(5):
        gradient = x.T @ (x @ model - torch.tensor([1, 2, 4])) + model * torch.tensor([1, 1, 1, 1, 0])
        step, state = take_server_step(LinearSolver(False), gradient, {"0": gradient}, state, 0, round, description)
        model = model - step
    assert name_missing_levels(description, state[MISSING_LEVELS]) == {"holes"}


def test_a_missing_cell_is_a_level_and_the_reference_of_a_ticked_column():
    ticked, drug = Input(name="tick", kind="word", words=("x",)), Input(name="drug", kind="word", words=("a", "b"))
    arrays = {"weight": torch.tensor([[2.0, 1.0, 4.0]]), "bias": torch.tensor([10.0])}
    result = compute_coefficients(
        join_arrays(arrays), Description(label=REGRESSION.label, columns=(ticked, drug)), {"tick", "drug"}
    )
    columns = {"tick": {"(missing)": 0, "x": 2}, "drug": {"a": 0, "b": 3, "(missing)": -1}}
    assert result == {"y": {"intercept": 11, "columns": columns}}
    result["y"]["marks"] = {"drug = b": "moved"}
    lines = format_coefficients(result, is_regression=True)
    assert [line.split()[-1] for line in lines[1:-1]] == ["mark", "+11", "+0", "+2", "+0", "moved", "-1"]
    assert lines[-1].startswith("moved: ")


def write_trial_table_and_config(folder, flipped="", size=60, **sections):
    """A trial with a ticked column, and columns without an effect, for which an early round tests best."""
    random, rows = np.random.default_rng(1), []
    for site in "abcd" * size:
        row = {"site": site, "tick": random.choice(["x", ""]), "arm": random.choice(["drug", "placebo"])}
        row |= {f"sign {number}": f"{random.normal():.2f}" for number in range(8)}
        is_ill = random.logistic() < -1 + 1.5 * (row["tick"] == "x") + (row["arm"] == "placebo")
        rows.append(row | {"y": "yes" if is_ill != (site == flipped) else "no"})
    data = {"name": site_tables.write_rows(folder / "all.csv", rows), "label": "y", "partition": "column:site"}
    data["person"] = "row"
    model = {"name": "linear", "file": str(folder / "model.safetensors")}
    settings = {"nodes": {"count": 4}, "data": data, "model": model, "aggregation": {"f": 1}} | sections
    (folder / "run.json").write_text(json.dumps(settings))
    return settings


@pytest.mark.slow
def test_a_trial_gets_the_pooled_coefficients_and_not_those_of_an_early_round(tmp_path):
    def invoke_run_as_json(*settings):
        return json.loads(invoke_run(tmp_path, "--json", *(f"--set={setting}" for setting in settings)).stdout)

    write_trial_table_and_config(tmp_path)
    short, pooled, result = (
        invoke_run_as_json("federation.rounds=30"),
        invoke_run_as_json("aggregation.f=0"),
        invoke_run_as_json(),
    )
    assert short["kept"]["round"] < 30
    assert set(short["coefficients"]["yes"]["marks"].values()) == {"unfinished"}
    assert result["kept"] is None
    columns = result["coefficients"]["yes"]["columns"]
    assert result["coefficients"]["yes"]["marks"] == {}
    for name, value in pooled["coefficients"]["yes"]["columns"].items():
        assert columns[name] == pytest.approx(value, abs=0.005)
    assert ([*columns["tick"]], {*columns["arm"]}) == (["(missing)", "x"], {"drug", "placebo"})
    rows = [dict.fromkeys(columns, 0) | {"arm": "drug", "tick": tick} for tick in ("x", "")]
    ticked, empty = (math.log(yes / no) for no, yes in load_model(tmp_path / "model.safetensors").predict_proba(rows))
    assert columns["tick"]["x"] == pytest.approx(ticked - empty, abs=1e-3)


@pytest.mark.slow
def test_moved_log_odds_have_the_pooled_ones_beside_them_and_the_limited_site(tmp_path):
    write_trial_table_and_config(tmp_path, "c", 300, metrics={"every": 100})
    results = [json.loads(invoke_run(tmp_path, "--json", f"--set=aggregation.f={f}").stdout) for f in (0, 1)]
    plain, protected = (result["coefficients"]["yes"] for result in results)
    assert protected["limited"][0] == "c"
    assert protected["pooled_estimate"].keys() == protected["marks"].keys()
    assert protected["pooled_estimate"]["tick = x"] == pytest.approx(plain["columns"]["tick"]["x"], abs=0.01)
    (line,) = [line for line in format_coefficients({"yes": protected}, False) if line.startswith("tick = x")]
    assert f"{protected['pooled_estimate']['tick = x']:+.4g}" in line
    assert "limited: c" in line


@pytest.mark.slow
def test_a_model_on_trial_never_reaches_the_file_and_its_run_resumes(tmp_path):
    def train_and_load_models(rounds, **federation):
        settings = write_trial_table_and_config(tmp_path, "a", federation=federation, metrics={"every": 100})
        settings["model"]["keep"] = "last"
        trial_federation = build_federation(parse_config(settings, "file"), "star")
        trial_federation.train(rounds)
        return trial_federation[0].digest(), trial_federation[0].trained(), load_file(tmp_path / "model.safetensors")

    saved = {"checkpoint": str(tmp_path / "saved"), "checkpoint_every": 20, "resume": True}
    _, protected, _ = train_and_load_models(SHORT_STEP_ROUNDS, **saved)
    _, on_trial, written = train_and_load_models(2, **saved | {"checkpoint_every": 2})
    assert (on_trial["1.weight"] - protected["1.weight"]).norm() > 0.3
    torch.testing.assert_close(written, dict(protected))
    assert train_and_load_models(4, **saved)[0] == train_and_load_models(SHORT_STEP_ROUNDS + 6)[0]


@pytest.mark.slow
def test_nodes_settle_and_mark_as_a_run_does(tmp_path):
    data = write_trial_table_and_config(tmp_path)["data"]
    values = {f"data.{key}": data.get(key) for key in ("name", "label", "partition", "train", "test", "features")}
    values["data.person"] = "row"
    values |= {"data.classes": None, "training.batch_size": None, "federation.rounds": None, "federation.quorum": 4}
    values["data.person"] = "row"
    config = make_config(values | {"model.name": "linear", "aggregation.f": 1, "metrics.every": 10})
    processes = make_processes(make_deployment(config))
    asyncio.run(run_processes(processes.values()))
    server = processes["server"]
    state = server.aggregator.state[SOLVER_STATE]
    coefficients = find_coefficients(config, server.common, server.model.trained(), state, server.history)["yes"]
    expected = json.loads(invoke_run(tmp_path, "--json", "--set=aggregation.f=0").stdout)["coefficients"]["yes"]
    assert (read_fit(state).is_pooled, coefficients["marks"]) == (True, {})
    assert coefficients["columns"]["tick"] == pytest.approx(expected["columns"]["tick"], abs=0.005)


@pytest.mark.slow
def test_the_file_keeps_an_early_round_if_the_fit_tests_far_worse(tmp_path):
    random = np.random.default_rng(0)
    (tmp_path / "sites").mkdir()
    for site in "abcd":
        level = random.normal(size=(50, 1))
        table = np.hstack([level + random.normal(0, 0.5, (50, 8)), random.normal(size=(50, 120)), level])
        table[:, -1] += random.normal(size=50)
        header = ",".join([*(f"gene_{k}" for k in range(128)), "level"])
        np.savetxt(tmp_path / "sites" / f"{site}.csv", table, "%.3f", ",", header=header, comments="")
    data = {"name": str(tmp_path / "sites"), "label": "level", "partition": "column:file", "task": "regression"}
    data["person"] = "row"
    model = {"name": "linear", "file": str(tmp_path / "model.safetensors")}
    data["person"] = "row"
    settings = {"nodes": {"count": 4}, "aggregation": {"f": 1}, "data": data, "model": model}
    (tmp_path / "run.json").write_text(json.dumps(settings))
    invocation = invoke_run(tmp_path, "--json")
    result = json.loads(invocation.stdout)
    assert result["kept"]["metrics"]["r2"] > 0 > result["metrics"]["r2"]
    assert re.search(r"settled fit .*worse", invocation.stderr)
    assert "constant" not in result["verdict"]["training"]


def test_a_settled_fit_has_another_id_than_short_steps():
    settings = {"model": {"name": "linear"}, "aggregation": {"f": 1}}
    config, short = parse_config(settings, "file"), parse_config(settings | {"federation": {"rounds": 60}}, "file")
    assert "settled fit" in resolve_id_settings(config)
    assert "settled fit" not in resolve_id_settings(short)
