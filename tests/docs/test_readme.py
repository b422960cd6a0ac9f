"""The README's code and commands run, and its links lead to files."""

from __future__ import annotations

import re
import warnings

import pytest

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
@pytest.mark.parametrize("index", [0, 1])
def test_three_lines_of_code_withstand_two_malicious_clients(readme_namespace, index) -> None:
    exec(find_code_blocks(README, "python")[index].text, readme_namespace)
    assert [sum(map(bool, block.text.splitlines())) for block in find_code_blocks(README, "python")] == [3, 3, 3, 6]
    result = readme_namespace["strategy"].start(
        grid=readme_namespace["grid"], initial_arrays=readme_namespace["arrays"], num_rounds=3
    )
    (weights,) = result.arrays.values()
    step = 0.5  # that of the honest clients alone
    assert weights.numpy() == pytest.approx([1 - (1 - step) ** 3] * 4)
    assert [rejection.node_id for rejection in readme_namespace["strategy"].audit[-1].rejected] == [106]


def test_the_commands_are_there() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    readme_targets = re.findall(r"make ([a-z-]+)", README)
    assert {"demo", "test"} <= set(readme_targets) <= set(targets)


def test_the_lightning_table_has_the_measured_figures() -> None:
    results = (ROOT / "benchmarks" / "results" / "lightning.md").read_text()
    measured = re.findall(r"accuracy (\d+)%, trigger (\d+)%", results)
    for title, cells in ("plain DDP", measured[0::3]), ("`RobustDDP()`", measured[2::3]):
        accuracies, successes = zip(*cells, strict=True)
        assert f"| {title} | {' | '.join(accuracies)} ({successes[-1]}) |" in README


def test_links_lead_somewhere() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", README)
    assert len(targets) > 5
    assert not [target for target in targets if "://" not in target and not (ROOT / target).exists()]
