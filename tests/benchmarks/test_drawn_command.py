"""`byzflow benchmark` plans, stores and reports its runs."""

import json
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from byzflow.benchmark.drawn.cases import NO_ATTACK, ONE_TOO_MANY, SEARCHES
from byzflow.benchmark.drawn.results import KNOWN_SEED
from byzflow.benchmark.drawn.runner import Figures
from byzflow.benchmark.drawn.tasks import draw_task, draw_tasks
from byzflow.cli.runtime.benchmark import command
from byzflow.errors import ByzflowError
from byzflow.experiments.store import Store
from byzflow.registry.auto import ADVISED

pytestmark = pytest.mark.medium


@pytest.fixture
def stubbed_training_calls(monkeypatch, tmp_path):
    """The runs that the command trains. Task 2 does not learn, and `phocas` fails under one fault."""
    calls = []

    def record_cell(task, rule, case, validation):
        calls.append((task.index, rule, case, validation))
        if (rule, case) == ("phocas", "flipped sign"):
            raise ValueError("unlucky")
        if task.index == 2:
            return Figures(55, 0, 0, 50, 0, 0.25)
        if rule == "median":
            if case == SEARCHES[1] and task.index == 0:
                return Figures(20, 0, 0, 10, 0, 0.25)
            if case == "reversed tenth":
                return Figures(40 + 10 * task.index, 0, 1, 10, 0, 0.25)
            if case in ("noisy alie", ONE_TOO_MANY):
                return Figures(60 if case == ONE_TOO_MANY else 70, 0, 0, 10, 0, 0.25)
            if case == NO_ATTACK:
                return Figures(90, 0, 0, 80 - 20 * task.index, 0, 0.25)
        if case == "flipped sign":
            return Figures(30, 1, 0, 20, rule == "median", 0.25)
        return Figures(90, 0, 0, 80, 0, 0.25)

    monkeypatch.setattr("byzflow.benchmark.cells.run_cell", record_cell)
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    monkeypatch.chdir(tmp_path)
    return calls


def invoke_benchmark(*arguments):
    return CliRunner().invoke(command, [*arguments, "--on", "thread:", "--jobs", "1"])


def benchmark_drawn_tasks(*arguments, tasks="2"):
    return invoke_benchmark(*arguments, "--tasks", tasks, "--seed", "0")


@pytest.mark.medium
def test_without_tasks_it_measures_all_drawn_ones_with_a_servers_auto(stubbed_training_calls, monkeypatch):
    planned = []
    monkeypatch.setattr(
        "byzflow.cli.runtime.benchmark_work._Trainer.add_cells", lambda _, known, cells, repeated: planned.extend(cells)
    )
    monkeypatch.setattr("byzflow.cli.runtime.benchmark_work.find_missing_data", lambda names: {})
    assert invoke_benchmark("auto", "--again", "--json").exit_code == 0
    assert {cell.federation for cell in planned} == {task.name for task in draw_tasks("all", KNOWN_SEED)}
    assert ADVISED["single call"] not in {cell.rule for cell in planned}


@pytest.mark.medium
def test_a_database_of_the_fixed_federations_keeps_its_runs_beside_new_ones(stubbed_training_calls):
    with tarfile.open(Path(__file__).parents[1] / "data" / "released" / "0.4.0" / "stored.tar.gz") as archive:
        Path("benchmark.db").write_bytes(archive.extractfile("meanings/stored_benchmark/benchmark.db").read())
    with Store(Path("benchmark.db"), print) as store:
        before = store.read_results()
    assert benchmark_drawn_tasks("median").exit_code == 0
    with Store(Path("benchmark.db"), print) as store:
        after = store.read_results()
    assert len(after) > len(before) == 55
    assert {key: after[key] for key in before} == before


def test_the_report_has_each_column_beside_the_baselines(stubbed_training_calls):
    result = benchmark_drawn_tasks("median", "--picture", "cases.png", tasks="3")
    assert result.exit_code == 0, result.output
    assert "| `median` | 90.0 (+0) | 70.0 (-20) | 78.0 (-12) | 45.0 (-50) | 35.0 (-70) |" in result.stdout
    for baseline in "`mean` (unprotected)", r"`nnm \| trimmed_mean`":
        assert f"| {baseline} | 90.0 (+0) | 80.0 (+0) | 78.0 (-12) | 90.0 (+0) | 90.0 (+0) |" in result.stdout
    assert "| oracle | 90.0 | 80.0 | 90.0 | 90.0 | 90.0 |" in result.stdout
    assert "| `median` | 100% | - | 0% | 0% | 12% |" in result.stdout
    assert "attacker that knows everything: 20 (`trimmed_mean` 90)" in result.stdout
    assert "worst honest site: 60 (`trimmed_mean` 80)" in result.stdout
    assert "| SGD | 0 of 1 / 25% |" in result.stdout
    assert "still faulty (flipped sign)" in result.stdout
    assert Path("cases.png").read_bytes().startswith(b"\x89PNG")
    assert "0/2, because it does not learn" in result.stderr
    assert [call for call in stubbed_training_calls if call[0] == 2] == [(2, "mean", NO_ATTACK, False)]


def test_runs_are_trained_once_unless_they_fail_or_are_repeated(stubbed_training_calls):
    first = benchmark_drawn_tasks("median", "phocas")
    assert first.exit_code == 1
    assert "2 runs failed: ValueError: unlucky" in first.stderr
    assert "phocas" not in first.stdout
    assert len(set(stubbed_training_calls)) == len(stubbed_training_calls)
    stubbed_training_calls.clear()
    assert benchmark_drawn_tasks("median", "phocas").stdout == first.stdout
    assert {call[1:3] for call in stubbed_training_calls} == {("phocas", "flipped sign")}
    stubbed_training_calls.clear()
    benchmark_drawn_tasks("median", "--again")
    assert [call[1] for call in stubbed_training_calls] == ["median"] * 56


def test_auto_is_stored_as_the_aggregator_of_each_kind_of_task(stubbed_training_calls, monkeypatch):
    monkeypatch.setattr("byzflow.cli.runtime.benchmark_work.draw_tasks", lambda *_: [draw_task(0, 0), draw_task(0, 10)])
    runs = map(json.loads, benchmark_drawn_tasks("auto", "--json").stdout.splitlines())
    expected = {("server", rule) for rule in ("mean", "trimmed_mean", "nnm | trimmed_mean", "dnc", ADVISED["server"])}
    expected |= {("gossip", rule) for rule in ("gossip", "ios", "nnm | trimmed_mean", ADVISED["gossip"])}
    assert {(run["group"], run["aggregator"]) for run in runs} == expected
    report = benchmark_drawn_tasks("auto").stdout
    assert all(f'`{name}` (`"auto"`)' in report for name in ("adaptive_mean", "screened_gossip"))


def test_a_column_counts_only_the_tasks_that_have_its_cases(stubbed_training_calls, monkeypatch):
    monkeypatch.setattr(
        "byzflow.cli.runtime.benchmark_work.draw_tasks", lambda *_: [draw_task(0, 10007), draw_task(0, 10009)]
    )
    report = benchmark_drawn_tasks("median").stdout
    assert "| ordinary faults | published attacks | one faulty client more than f (1 task) |" in report
    assert "| 60.0 (-30) | 70.0 (-20) | 60.0 (-30) |" in report


def test_an_aggregator_without_f_has_a_row_of_its_own(stubbed_training_calls):
    benchmark_drawn_tasks("auto", "--validation", tasks="1")
    stubbed_training_calls.clear()
    result = benchmark_drawn_tasks("auto", "--validation", "--without-f", tasks="1")
    assert {validation for *_, validation in stubbed_training_calls} == {"without f"}
    assert '(`"auto"`) + validation, without f' in result.stdout


def test_two_sites_validate_in_a_row_of_their_own(stubbed_training_calls):
    result = benchmark_drawn_tasks("auto", "--validation", "--client-loss", tasks="1")
    assert {validation for *_, validation in stubbed_training_calls} == {False, "sites"}
    assert '(`"auto"`) + validation at two sites' in result.stdout
    assert "--validation" in str(benchmark_drawn_tasks("auto", "--client-loss").exception)


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("attack", ["ipm", "covert_push(strength=3)"])
def test_only_the_named_aggregator_gets_validation_data_and_all_meet_a_further_attack(stubbed_training_calls, attack):
    result = benchmark_drawn_tasks("loss_selection(progress=true)", "--validation", "--attack", attack, tasks="1")
    assert all(validation == rule.startswith("loss_selection") for _, rule, _, validation in stubbed_training_calls)
    assert "`loss_selection(progress=true)` + validation" in result.stdout
    assert f"| {attack} | 1 | 90.0 | 90.0 | 90.0 | 90.0 | 90.0 |" in result.stdout


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ("--tasks 0", "from 1 to"),
        ("--tasks quik", "quick"),
        ("mena", "mean"),
        ("ipm --tasks 1", "attack"),
        ("--picture rules.txt", "png"),
        ("--tasks 1 --validation", "needs an aggregator"),
        ("auto --tasks 1 --without-f", "add --validation"),
        ("auto --tasks 1 --validation --client-loss --without-f", "remove --client-loss"),
        ("auto(f=1) --tasks 1 --validation --without-f", "left open"),
        ("--tasks 1 --again", "name one"),
        ("median --tasks 1 --validation", "remove --validation"),
        ("loss_selection --tasks 1", "add --validation"),
        ("loss_selection --tasks gossip --validation", "--tasks server"),
        ("ios --tasks server", "--tasks gossip"),
        ("fltrust --tasks 1", "byzflow sweep"),
        ("direction_filter|median --tasks gossip", "server"),
        ("krum(f=20) --tasks 1", "more clients"),
        ("--attack ipm --tasks gossip", "--tasks server"),
        ("--attack one_answer --tasks 1", "byzflow sweep"),
        ("--attack backdoor --tasks 1", "byzflow sweep"),
    ],
)
def test_a_mistake_is_refused_before_any_training(arguments, word, stubbed_training_calls):
    error = invoke_benchmark(*arguments.split()).exception
    assert isinstance(error, ByzflowError)
    assert word in str(error)
    assert not Path("benchmark.db").exists()
