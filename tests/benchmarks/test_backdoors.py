"""The tables of backdoors take the worst attack of each seed, and their runs have the data that they claim."""

import json
import logging
import re
from copy import deepcopy
from dataclasses import replace

import pytest
import torch

from benchmarks.backdoors import runs, stacked_cnn, tasks
from benchmarks.backdoors.__main__ import PAGES, main
from benchmarks.backdoors.runs import RARE_CLASS, Run, build_run, read_results
from benchmarks.backdoors.tables import DEFAULT, FILTER, PEACE_SEEDS, PROGRESS, SELECTION, SUCCESS, TABLES, Row
from benchmarks.experiments import tables
from byzflow.learning.learner import Learner


@pytest.fixture
def short_digits(monkeypatch):
    monkeypatch.setitem(tasks.TASKS, "digits", replace(tasks.DIGITS, seeds=2, settings={"federation.rounds": 2}))
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", torch.backends.mkldnn.enabled)  # a run changes it
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)
    logging.disable(logging.NOTSET)


def store(row, values):
    cases = (row.list_runs("digits", case) for case in range(2))
    pairs = zip((run for case in cases for run in case), values, strict=True)
    return {run.key: {row.metric: value} for run, value in pairs}


@pytest.mark.parametrize(("metric", "cell"), [(SUCCESS, "70 ± 28"), ("accuracy", "15 ± 7")])
def test_the_worst_attack_of_each_seed_counts(short_digits, metric, cell):
    row = Row("", DEFAULT, metric, ("one", "other"))
    results = store(row, [0.1, 0.9, 0.5, 0.2])
    assert row.format_cell("digits", results) == cell
    results.popitem()
    assert row.format_cell("digits", results) == "-"


def test_a_change_is_measured_against_the_same_seed(short_digits):
    row = Row("", FILTER, "accuracy", baseline=DEFAULT)
    assert row.compute_values("digits", store(row, [0.5, 0.75, 0.25, 0.25])) == [-25, 0]


def test_two_clients_hold_the_rare_class_and_the_server_lacks_it():
    federation, _ = build_run(Run("digits", SELECTION, "", 0, changes=("rare", "server lacks class")))
    nodes = [*(member.node for member in federation.members.values()), federation.state.server]
    assert [RARE_CLASS in node.learner.batches.y for node in nodes] == [True] * 2 + [False] * 9


@pytest.mark.slow
def test_a_command_resumes(short_digits, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(PEACE_SEEDS, "digits", 2)
    arguments = ["peace", "--tasks", "digits", "--json", "--file", str(tmp_path / "runs.jsonl")]
    main(arguments)
    output = capsys.readouterr().out
    assert all(len(row["digits"]) == 2 and row["cnn"] is None for row in json.loads(output)["peace"].values())
    assert len(read_results(tmp_path / "runs.jsonl")) == 6
    monkeypatch.setattr(runs, "train", None)
    main(arguments)
    assert capsys.readouterr().out == output


def test_the_table_of_attacks_shows_the_worst_attack_first():
    table = TABLES["attacks"]
    results = {run.key: {"accuracy": 0.8} for run in table.iterate_runs(["stacked"])}
    results[Run("stacked", PROGRESS, "zero", 3).key] = {"accuracy": 0.3}
    summary, worst = table.format(results).splitlines()[2:4]
    assert worst == "| `zero` | 80.0 ± 0.0 | - | 75.0 ± 15.8 | -5.0 | -50.0 |"
    assert summary.endswith("| -50.0 |")


def test_stacked_clients_take_the_steps_of_single_ones():
    def make_learners():
        torch.manual_seed(0)
        start = tasks.make_small_cnn()
        data = [(torch.rand(count, 1, 14, 14), torch.randint(10, (count,))) for count in (40, 7)]
        return [Learner(deepcopy(start), samples, lr=0.1, momentum=0.9, batch_size=16) for samples in data]

    learners = make_learners()
    stack = stacked_cnn.StackedUpdates(learners)
    for stacked, single in list(zip(learners, make_learners(), strict=True)) * 2:
        torch.testing.assert_close(stack.update(stacked, 3), single.update(3))
    x, y = single.batches.x, single.batches.y
    loss = stacked_cnn.compute_loss(stacked_cnn.cut_patches(x[None]), y, single.model.get())
    assert loss == pytest.approx(single.loss(x, y))


def test_the_large_network_has_100_000_parameters():
    assert sum(parameter.numel() for parameter in tasks.make_large_network().parameters()) >= 100_000


def test_the_pages_have_the_rows_of_each_table():
    def list_titles(table):
        titles = [line.split(" | ")[0] for line in table.splitlines()]
        return [
            re.sub(r"^\| (`[^`]+`|all \d+ attacks)$", "", title) if "worst run" in table else title for title in titles
        ]

    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    written = {name: list_titles(table) for name, table in tables(text).items()}
    in_words = {"bounded", "lasting", "held-out", "server", "others"}
    assert written == {name: list_titles(table.format({})) for name, table in TABLES.items() if name not in in_words}
    assert [name for name in in_words if f"(`{name}`)" not in text] == []


def test_a_table_is_written_only_into_its_own_page(monkeypatch, tmp_path):
    copies = [tmp_path / "manual.md", tmp_path / "report.md"]
    for page, copy in zip(PAGES, copies, strict=True):
        copy.write_bytes(page.read_bytes())
    monkeypatch.setattr("benchmarks.backdoors.__main__.PAGES", copies)
    main(["peace", "--tasks", "--file", str(tmp_path / "runs.jsonl"), "--write"])
    assert copies[0].read_bytes() == PAGES[0].read_bytes()
    assert tables(copies[1].read_text(encoding="utf-8"))["peace"] == TABLES["peace"].format({})
