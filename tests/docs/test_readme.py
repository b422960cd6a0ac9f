"""The README's code and commands run, its prices are those of the benchmark, and its links lead to files."""

from __future__ import annotations

import re
import warnings

import pytest

from byzflow.registry.auto import ADVISED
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


@pytest.mark.parametrize("aggregator", [ADVISED["server"], r"arc \| caf"])
def test_the_range_of_the_price_is_that_of_the_benchmark(aggregator: str) -> None:
    results = (ROOT / "benchmarks" / "results" / "federations.md").read_text(encoding="utf-8")
    table = results.partition("<!-- federations -->")[2].partition("<!-- end -->")[0]
    header, _, *rows = (line.split(" | ") for line in table.strip().splitlines())
    column = header.index(f"price of `{aggregator}`")
    prices = [float(row[column].partition("/")[0]) for row in rows]
    assert f"[{len(prices)} federations]" in README
    assert f"loses {round(min(prices))} to {round(max(prices))} points" in README


def test_the_accuracies_of_large_models_are_those_of_the_benchmark() -> None:
    page = (ROOT / "docs" / "aggregators_compared.md").read_text(encoding="utf-8")
    table = page.partition("<!-- large -->")[2].partition("<!-- end -->")[0]
    rows = (line.strip("|").split(" | ") for line in table.strip().splitlines()[2:])
    worst = {row[0].strip(" `"): round(float(row[3])) for row in rows}
    assert f'`"auto"` keeps {worst[ADVISED["server"]]} %' in README
    assert "`arc | caf`, keeps {} %".format(worst[r"arc \| caf"]) in README
    assert f"honest clients alone {worst['oracle']} %" in README


def test_the_speed_of_the_advised_rule_is_that_of_the_benchmark() -> None:
    page = (ROOT / "benchmarks" / "results" / "large.md").read_text(encoding="utf-8")
    ratios = dict(re.findall(r"^\| (\d+) \| 1,000,000 \| \S+ \| \S+ \| (\S+) \|", page, re.MULTILINE))
    assert f"{ratios['10']} times as long as with FedAvg" in README
    assert f"With 100 clients, it takes {ratios['100']} times" in README
