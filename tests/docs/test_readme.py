"""The README's code and commands run, and its links lead to files."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import ROOT, blocks, run_python

README = (ROOT / "README.md").read_text()


def test_three_lines_of_code_withstand_two_malicious_clients() -> None:
    (block,) = blocks(README, "python")
    assert sum(bool(line) for line in block.text.splitlines()) == 3
    names = run_python(ROOT / "README.md")
    result = names["strategy"].start(grid=names["grid"], initial_arrays=names["arrays"], num_rounds=3)
    (weights,) = result.arrays.values()
    assert weights.numpy() == pytest.approx([1 - 0.5**3] * 4)
    assert [each.node_id for each in names["strategy"].audit[-1].rejected] == [106]


def test_the_commands_are_there() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    named = re.findall(r"make ([a-z-]+)", README)
    assert {"demo", "test"} <= set(named) <= set(targets)


def test_links_lead_somewhere() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", README)
    assert len(targets) > 5
    assert not [target for target in targets if "://" not in target and not (ROOT / target).exists()]
