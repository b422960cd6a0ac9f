"""The benchmark of rules trains as Flower does, and the manual shows its stored results."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.backdoors.tasks import make_small_cnn
from benchmarks.federations import __main__ as command
from benchmarks.federations import results as measured
from benchmarks.federations.flower import train_in_flower
from benchmarks.federations.tables import PARTS
from benchmarks.federations.tasks import CNN, FEDAVG, FOR_CHOICE, SEEDS, TASKS, UNUSED
from benchmarks.federations.training import Run, make_sites, train_runs

STORED = measured.read_results(command.STORED)


@pytest.mark.parametrize(("rule", "attack"), [(FEDAVG, ""), ("bounded_mean", "ipm")])
def test_stacked_runs_give_the_accuracy_of_ordinary_flower_clients(rule, attack):
    task = TASKS["digits-4"]
    assert train_in_flower(task, rule, attack, 1) == pytest.approx(train_runs(task, rule, attack, [0, 1])[1], abs=0.3)


def test_the_cnn_is_that_of_torch():
    module, x = make_small_cnn(), torch.randn(3, 1, 14, 14)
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
    def list_data(tasks):
        return {getattr(task.split, "name", None) or task.split.file for task in tasks.values()}

    assert 3 * len(UNUSED) >= len(TASKS)
    assert not list_data(UNUSED) & list_data(FOR_CHOICE)


def test_the_manual_has_the_stored_results():
    pages = [file.read_text(encoding="utf-8") for file in (command.PAGE, command.LONG_TABLES)]
    assert [command.format_page(page, STORED) for page in pages] == pages
    for table in "all", "unused", "near-third", "long", "federations", "named":
        assert "".join(pages).count(f"<!-- {table} -->") == 1
    for rule, by_name in STORED.items():
        assert all(runs.keys() >= {*measured.list_cases(rule)} for runs in by_name.values())


def test_the_stored_results_are_those_of_the_code():
    runs = train_runs(TASKS["digits-10"], "bounded_mean", "", SEEDS[:2])
    assert np.array(runs) == pytest.approx(np.array(STORED["bounded_mean"]["digits-10"][""][:2]), abs=1)


def test_the_command_shows_a_new_rule_beside_the_stored_ones(monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(PARTS, "choice", ["digits-4"])
    monkeypatch.setattr(measured, "train_runs", lambda task, rule, attack, seeds: train_runs(task, rule, "", [0]) * 5)
    monkeypatch.setattr(measured, "ATTACKS", ())
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    monkeypatch.setattr("torch.set_flush_denormal", lambda mode: None)
    command.main(["meamed", "bulyan", "--part", "choice", "--json"])
    printed = json.loads(capsys.readouterr().out)
    assert printed["meamed"]["digits-4"][""][0][0] > 20
    assert "bulyan" not in printed  # it needs seven sites
    command.main(["--part", "choice", "--picture", str(tmp_path / "rules.png")])
    assert "`bounded_mean`" in capsys.readouterr().out
    assert (tmp_path / "rules.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("rule", "word"), [("mena", "mean"), ("direction_filter | caf", "layers"), ("fltrust", "server")]
)
def test_a_rule_that_cannot_run_is_refused_before_any_training(rule, word, capsys):
    with pytest.raises(SystemExit):
        command.main(["median", rule])
    message = capsys.readouterr().err
    assert word in message
    assert "is done" not in message
