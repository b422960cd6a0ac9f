"""The README's code and commands run, and its links lead to files."""

import re
import warnings

import pytest
import torch
from torch.nn.functional import cross_entropy

import byzflow
from tests.docs.pages import ROOT, find_code_blocks, run_page_examples

README = (ROOT / "README.md").read_text()


@pytest.fixture
def readme_namespace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Lightning's hints about loggers
        return run_page_examples(ROOT / "README.md")


def test_the_trainer_has_the_callback_and_enough_ranks(readme_namespace) -> None:
    trainer = readme_namespace["trainer"]
    assert sum(isinstance(callback, readme_namespace["RobustDDP"]) for callback in trainer.callbacks) == 1
    assert trainer.num_devices >= 3


@pytest.mark.medium
@pytest.mark.parametrize("validates", [False, True])
def test_three_lines_of_code_withstand_two_malicious_clients(readme_namespace, validates) -> None:
    code = find_code_blocks(README, "python")[0].text
    assert sum(map(bool, code.splitlines())) == 3
    if validates:
        (argument,) = re.findall(r"`(server_loss=.+?)`", README)
        code = code.replace("FedAvg())", f"FedAvg(), {argument})")
    exec(code, readme_namespace | {"byzflow": byzflow, "cross_entropy": cross_entropy}, readme_namespace)
    result = readme_namespace["strategy"].start(
        grid=readme_namespace["grid"], initial_arrays=readme_namespace["arrays"], num_rounds=3
    )
    (weights,) = result.arrays.values()
    step = 0.5  # that of the honest clients alone
    assert weights.numpy() == pytest.approx([1 - (1 - step) ** 3] * 4)
    assert [rejection.node_id for rejection in readme_namespace["strategy"].audit[-1].rejected] == [106]


def test_the_own_loop_withstands_a_malicious_sender(readme_namespace) -> None:
    model = torch.nn.Linear(4, 1, bias=False)
    start = model.weight.detach().clone()
    states = {sender: {"weight": start + step} for sender, step in enumerate([1, 1, 1, 1, -100])}
    readme_namespace["finish_round"](model, states)
    assert 0.5 < (model.weight - start).min() <= (model.weight - start).max() < 1.01


def test_the_commands_are_there() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    readme_targets = re.findall(r"make ([a-z-]+)", README)
    assert {"demo", "test"} <= set(readme_targets) <= set(targets)


def test_the_lightning_table_has_the_measured_figures() -> None:
    results = (ROOT / "benchmarks" / "results" / "lightning.md").read_text()
    measured = re.findall(r"accuracy (\d+)%, trigger (\d+)%", results)
    held_out = re.findall(r"`prose`, with a trigger of one token \| (\d+) / \*\*(\d+)", results)[0]
    rows = zip(("plain DDP", "`RobustDDP()`"), (measured[0::3], measured[2::3]), held_out, strict=True)
    for title, cells, held_out_success in rows:
        accuracies, successes = zip(*cells, strict=True)
        assert f"| {title} | {' | '.join(accuracies)} ({successes[-1]}) | {held_out_success} |" in README


def test_links_lead_somewhere() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", README)
    assert len(targets) > 5
    assert not [target for target in targets if "://" not in target and not (ROOT / target).exists()]
