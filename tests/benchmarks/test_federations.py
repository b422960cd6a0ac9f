"""The 18 federations train as Flower does, and keep their stored results."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from torch import nn

import byzflow
from byzflow.benchmark import results as stored_results
from byzflow.benchmark.tables import COMPARED, PARTS
from byzflow.benchmark.tasks import CNN, FEDAVG, FOR_CHOICE, SEEDS, TASKS, UNUSED
from byzflow.benchmark.training import Accuracy, Run, make_sites, train_runs
from byzflow.cli.benchmark import command as benchmark
from byzflow.errors import ByzflowError
from tests.benchmarks.flower_clients import train_in_flower
from tests.benchmarks.stateful_aggregator import FirstRoundNormFilter
from tests.tiers import weekly_case

pytestmark = pytest.mark.slow

STORED_RESULTS = stored_results.read_results(stored_results.KNOWN_FILE)


@pytest.mark.parametrize(("rule", "attack"), [weekly_case(FEDAVG, ""), ("bounded_mean", "ipm")])
def test_stacked_runs_give_the_accuracy_of_ordinary_flower_clients(rule, attack):
    task = TASKS["digits-4"]
    assert train_in_flower(task, rule, attack, 1) == pytest.approx(train_runs(task, rule, attack, [0, 1])[1], abs=0.3)


def test_the_cnn_is_that_of_torch():
    convolutions = nn.Conv2d(1, 8, 4, 2), nn.ReLU(), nn.Conv2d(8, 16, 2, 2), nn.ReLU()
    module, x = nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(144, 10)), torch.randn(3, 1, 14, 14)
    first, second, last = (layer for layer in module if isinstance(layer, nn.Conv2d | nn.Linear))
    weights = [
        first.weight.flatten(1).T,
        second.weight.permute(2, 3, 1, 0).flatten(0, 2),
        last.weight.view(10, 16, 9).permute(2, 1, 0).flatten(0, 1),
    ]
    biases = [layer.bias[None] for layer in (first, second, last)]
    parameters = [part[None] for pair in zip(weights, biases, strict=True) for part in pair]
    torch.testing.assert_close(CNN.compute_scores(parameters, x.view(1, 3, -1))[0], module(x))


def test_sites_share_no_sample_and_attackers_are_in_each_sampled_round():
    task = replace(TASKS["digits-10"], sampled=5)
    sites = make_sites(task, 0)
    assert sorted(np.concatenate(sites.indices)) == list(range(len(sites.y)))
    torch.testing.assert_close(sites.test_weights.sum(1), torch.ones(10))
    run = Run(task, 0, is_attacked=True)
    rounds = [run.draw_honest_sites(round) for round in range(20)]
    assert {len(honest) for honest in rounds} == {5 - task.f}
    assert {site for honest in rounds for site in honest} == set(range(10)) - set(run.attackers)


def test_the_unused_third_has_data_of_its_own():
    def list_dataset_names(tasks):
        return {getattr(task.split, "name", None) or task.split.file for task in tasks.values()}

    assert 3 * len(UNUSED) >= len(TASKS)
    assert not list_dataset_names(UNUSED) & list_dataset_names(FOR_CHOICE)


def test_the_stored_results_are_complete():
    for rule, by_name in STORED_RESULTS.items():
        assert all(runs.keys() >= {*stored_results.list_cases(rule)} for runs in by_name.values())


@pytest.mark.weekly
def test_the_stored_results_are_those_of_the_code():
    runs = train_runs(TASKS["digits-10"], "bounded_mean", "", SEEDS[:2])
    assert np.array(runs) == pytest.approx(np.array(STORED_RESULTS["bounded_mean"]["digits-10"][""][:2]), abs=1)


def test_a_search_sees_the_state_of_the_aggregator():
    task = TASKS["digits-equal"]
    assert train_runs(task, FirstRoundNormFilter(f=task.f), "opt_ipm(evaluations=20)", [0])[0].overall < 30


@pytest.mark.parametrize(
    "spec", ["rop", "mimic_adaptive(warmup=2)", "opt_ipm(evaluations=20)", "switching(first=ipm, second=gaussian)"]
)
def test_an_attack_sends_the_vectors_of_an_own_loop(spec, monkeypatch):
    monkeypatch.setattr("byzflow.benchmark.training.ROUNDS", 5)
    task, rounds = TASKS["digits-10"], []
    rule = byzflow.parse("momentum(beta=0.5) | centered_clipping(tau=0.1)")
    train_runs(task, rule, spec, [0], lambda run, rows, *_: rounds.append(rows))
    attack, attack_state, rule_state = byzflow.parse(spec, f=task.f), {}, {}
    for rows in rounds:
        offers = {"against": rule, "against_state": rule_state, "center": rule_state.get("center")}
        extras = {name: value for name, value in offers.items() if name in attack.accepts}
        outcome = attack.explain(rows[: -task.f], **extras, **attack_state)
        torch.testing.assert_close(rows[-task.f :], outcome.value)
        attack_state, rule_state = outcome.state, rule.explain(rows, **rule_state).state


@pytest.fixture
def stubbed_training_calls(monkeypatch, tmp_path):
    """The cells that the command trains. Each takes the accuracy 50 at once; a rule with tau=13 fails under ipm."""
    calls = []

    def record_cell(task, rule, case, seeds):
        calls.append((rule, case))
        if "13" in rule and case == "ipm":
            raise ValueError("unlucky")
        return [Accuracy(50.0, 40.0)] * len(seeds)

    monkeypatch.setattr("byzflow.benchmark.cells.train_runs", record_cell)
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    monkeypatch.chdir(tmp_path)
    return calls


def run_benchmark(*arguments, federation="digits-4"):
    return CliRunner().invoke(benchmark, [*arguments, "--federations", federation, "--on", "thread:", "--jobs", "1"])


def test_the_command_shows_a_new_rule_beside_the_known_ones_and_keeps_its_runs(stubbed_training_calls):
    first = run_benchmark("meamed", "median", "--picture", "rules.png")
    assert first.exit_code == 0, first.output
    assert stubbed_training_calls == [("meamed", case) for case in stored_results.list_cases("meamed")]
    assert "50.0 ± 0.0" in next(line for line in first.stdout.splitlines() if line.startswith("| `meamed`"))
    assert "| `bounded_mean`" in first.stdout
    assert Path("rules.png").read_bytes().startswith(b"\x89PNG")
    stubbed_training_calls.clear()
    assert run_benchmark("meamed", "median").stdout == first.stdout
    assert not stubbed_training_calls
    runs = [json.loads(line) for line in run_benchmark("meamed", "--again", "--json").stdout.splitlines()]
    assert sum(run["aggregator"] == "meamed" for run in runs) == len(stubbed_training_calls) * len(SEEDS) > 0


@pytest.mark.weekly
def test_the_command_measures_a_further_attack_on_the_compared_rules(stubbed_training_calls):
    result = run_benchmark("--attack", "rop")
    assert stubbed_training_calls == [(rule, "rop") for rule in COMPARED]
    table = result.stdout.split("under `rop`")[1]
    assert "| `mean` | 50.0 ± 0.0 | 40.0 ± 0.0 |" in table


def test_a_failed_cell_gives_no_worst_case_and_trains_again(stubbed_training_calls):
    rule = "centered_clipping(tau=13)"
    result = run_benchmark(rule)
    assert result.exit_code == 1
    assert "5 runs failed: ValueError: unlucky" in result.stderr
    assert f"| `{rule}`" not in result.stdout
    stubbed_training_calls.clear()
    run_benchmark(rule)
    assert stubbed_training_calls == [(rule, "ipm")]


def test_federations_without_data_are_left_out_of_all_tables(stubbed_training_calls, monkeypatch):
    monkeypatch.setattr("byzflow.benchmark.images.DEBIAN_FASHION", Path("nowhere"))
    monkeypatch.setitem(PARTS, "unused", ["digits-4", "fashion-5"])
    result = run_benchmark("meamed", federation="unused")
    assert "omit fashion-5" in result.stderr
    assert "Fashion" not in result.stdout
    assert "apt install" in str(run_benchmark("meamed", federation="fashion-5").exception)


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["mena"], "mean"),
        (["direction_filter | caf"], "layers"),
        (["fltrust"], "server"),
        (["bulyan"], "more sites"),
        (["ipm"], "attack"),
        (["--attack", "backdoor"], "byzflow sweep"),
        (["--attack", "dissensus"], "gossip"),
        (["--federations", "digits-40"], "digits-4"),
        (["--picture", "rules.txt"], "png"),
    ],
)
def test_a_mistake_is_refused_before_any_training(arguments, word, stubbed_training_calls):
    error = run_benchmark("meamed", *arguments).exception
    assert isinstance(error, ByzflowError)
    assert word in str(error)
    assert not stubbed_training_calls
    assert not Path("benchmark.db").exists()
