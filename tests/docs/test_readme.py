"""The README's code and commands run, and its links lead to files."""

from __future__ import annotations

import re
import warnings

import pytest

from tests.docs.pages import ROOT, blocks, run_python

README = (ROOT / "README.md").read_text()


@pytest.fixture
def names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Lightning's hints about loggers
        return run_python(ROOT / "README.md")


def test_the_trainer_has_the_callback_and_enough_ranks(names) -> None:
    trainer = names["trainer"]
    assert sum(isinstance(callback, names["RobustDDP"]) for callback in trainer.callbacks) == 1
    assert trainer.num_devices >= 3


def test_three_lines_of_code_withstand_two_malicious_clients(names) -> None:
    assert [sum(map(bool, block.text.splitlines())) for block in blocks(README, "python")] == [3, 3]
    result = names["strategy"].start(grid=names["grid"], initial_arrays=names["arrays"], num_rounds=3)
    (weights,) = result.arrays.values()
    step = 0.5  # that of the honest clients alone
    assert weights.numpy() == pytest.approx([1 - (1 - step) ** 3] * 4)
    assert [each.node_id for each in names["strategy"].audit[-1].rejected] == [106]


def test_the_commands_are_there() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    named = re.findall(r"make ([a-z-]+)", README)
    assert {"demo", "test"} <= set(named) <= set(targets)


def test_links_lead_somewhere() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", README)
    assert len(targets) > 5
    assert not [target for target in targets if "://" not in target and not (ROOT / target).exists()]
