"""The benchmark with large models sees a takeover, keeps its runs, and the manual shows its stored results."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from benchmarks.backdoors.tasks import load_digits
from benchmarks.large import __main__ as command
from benchmarks.large import results as measured
from benchmarks.large.attackers import ATTACKS, Search
from benchmarks.large.tables import COMPARED
from benchmarks.large.tasks import FOR_CHOICE, TASKS, UNUSED, Task
from benchmarks.large.training import Run, train_run

STORED = measured.read_results([command.STORED])


def make_network(width=64):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.GELU(), nn.Linear(width, width), nn.Linear(width, 10))


TINY = Task("digits", load_digits, make_network, "Adam", 3e-3, steps=1, rounds=1)


@pytest.fixture
def tiny_task(monkeypatch):
    monkeypatch.setitem(TASKS, "mlp", TINY)
    monkeypatch.setattr(command, "STORED", command.STORED.with_name("missing.jsonl"))
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    monkeypatch.setattr("torch.set_flush_denormal", lambda mode: None)


@pytest.mark.slow
def test_one_client_takes_over_under_bounded_mean_and_not_under_auto():
    task = replace(TINY, make_model=lambda: make_network(400), lr=1e-3, steps=3)
    runs = (Run(task, 0, measured.make_operator(rule, 1)) for rule in ("bounded_mean", "auto"))
    bounded, advised = (train_run(run, ATTACKS["searched answer"](), 15) for run in runs)
    assert bounded < 40
    assert advised > 70


def test_the_search_harms_at_least_as_much_as_its_first_try():
    run = Run(TINY, 0, measured.make_operator("clamped_mean", 1))
    run.senders, honest = [1, 2, 3, 4, 0], [run.train_client(client) for client in range(1, 5)]
    mean = torch.stack(honest).mean(0)
    searched, _ = run.aggregate(honest + Search("back")(run, honest, [0]))
    reversed_mean, _ = run.aggregate([*honest, -mean])
    assert searched @ mean < reversed_mean @ mean


@pytest.mark.slow
def test_an_interrupted_command_trains_only_the_missing_runs(tiny_task, tmp_path, capsys):
    file = tmp_path / "runs.jsonl"
    arguments = ["median", "mean", "--part", "mlp", "--runs", str(file), "--json"]
    command.main(arguments)
    first = json.loads(capsys.readouterr().out)
    assert {run["case"] for run in first} == {"peace", "oracle", *ATTACKS}
    file.write_text(file.read_text()[:-5])
    command.main(arguments)
    printed = capsys.readouterr()
    assert json.loads(printed.out) == first
    assert printed.err.startswith("1 of 1: mean, mlp, oracle")
    command.main(arguments[:-1])
    assert "price of `median`" in capsys.readouterr().out


@pytest.mark.parametrize(("rule", "word"), [("mena", "mean"), ("bulyan", "7"), ("ios", "server")])
def test_a_rule_that_cannot_run_is_refused_before_any_training(rule, word, tiny_task, tmp_path):
    with pytest.raises(SystemExit, match=word):
        command.main(["median", rule, "--part", "mlp", "--runs", str(tmp_path / "runs.jsonl")])
    assert not list(tmp_path.iterdir())


def test_the_unused_third_has_data_of_its_own():
    assert 3 * len(UNUSED) >= len(TASKS)
    assert not {task.load_data for task in UNUSED.values()} & {task.load_data for task in FOR_CHOICE.values()}


def test_the_manual_has_the_stored_results():
    pages = [file.read_text(encoding="utf-8") for file in command.PAGES]
    assert [command.format_page(page, STORED) for page in pages] == pages
    assert STORED.keys() >= {cell for rule in ("mean", *COMPARED) for cell in measured.list_cells(rule, [*TASKS])}
