"""The manual shows the known results, and the code reproduces them."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.accuracy import aggregators
from benchmarks.accuracy.aggregators import PAGES, TASKS, drawn
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_tasks
from byzflow.cli.runtime.benchmark import command


@pytest.mark.medium
def test_the_pages_have_the_known_results():
    pages, tables = [page.read_text(encoding="utf-8") for page in PAGES], aggregators.format_tables()
    assert [aggregators.format_page(page, tables) for page in pages] == pages
    assert ["".join(pages).count(f"<!-- {mark} -->") for mark in tables] == [1] * len(tables)


@pytest.mark.slow
@pytest.mark.weekly
def test_the_known_results_are_those_of_the_code():
    results, task = drawn.read_known_results(), TASKS[12]  # a linear model, which rounding hardly changes
    for rule in drawn.list_measured(results, [task]):
        spec, validation = drawn.split_rule(rule)
        for case in "flipped sign", "weakly reversed":
            score = run_cell(task, spec, case, validation).score
            assert score == pytest.approx(drawn.get_figures(results, rule, task, case).score, abs=1), (rule, case)


@pytest.mark.medium
def test_known_results_need_no_training_and_survive_publishing(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("byzflow.cli.runtime.benchmark_work.run_cells", None)
    monkeypatch.setattr("byzflow.cli.runtime.benchmark_work.find_missing_data", None)
    lines = CliRunner().invoke(command, ["--tasks", "quick", "--json"], catch_exceptions=False).stdout.splitlines()
    before = drawn.KNOWN_FILE.read_text().splitlines()
    monkeypatch.setattr(drawn, "KNOWN_FILE", tmp_path / "drawn")
    aggregators.add_known_runs(map(json.loads, lines))
    quick = {task.name for task in draw_tasks("quick", drawn.KNOWN_SEED)}
    before = [line for line in before if json.loads(line)[1] in quick]
    assert sorted(drawn.KNOWN_FILE.read_text().splitlines()) == sorted(before)
