"""LocalGrid on workers gives the results of one process, and survives clients that crash or hang."""

import os
import signal
import subprocess
import sys
import threading
from importlib import import_module

import pytest

from byzflow.actors.isolated import _select_gpu
from byzflow.errors import ActorError, ArgumentError, ByzflowError, SpecError
from byzflow_flower import AttackedGrid, LocalGrid
from byzflow_flower.digits import client_app
from byzflow_flower.digits.server_app import run_federation
from byzflow_flower.digits.settings import Settings
from tests.flower.call_counting_grid import make_call_counting_grid, request_call_counts
from tests.flower.polling import wait_until
from tests.flower_home import find_processes_with_env
from tests.forked import list_forks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="/proc tells the processes")


@pytest.mark.slow
def test_seeded_clients_give_the_results_of_one_process():
    settings = Settings(aggregator="auto", f=1, malicious=1, attack="ipm", num_server_rounds=3)

    def train_digits(**workers):
        accuracies = []
        with LocalGrid(dict.fromkeys(range(5), client_app.app), run_config=settings.run_config(), **workers) as grid:
            return run_federation(grid, settings, accuracies.append).audit[-1].distances, accuracies

    assert train_digits(jobs=2) == train_digits()


@pytest.mark.slow
def test_a_fault_costs_one_reply_and_no_state():
    before = list_forks()
    with make_call_counting_grid(jobs=2) as grid:
        assert request_call_counts(grid, [1, 1, 2, 3], fail=3) == [
            (1, 1),
            (1, 2),
            (2, 1),
            (3, "ValueError: asked to fail"),
        ]
        assert request_call_counts(grid, [1, 2, 3], kill=1) == [(2, 2), (3, 1)]
        assert request_call_counts(grid, [1], exit=1) == []
        assert (
            request_call_counts(grid, [1, 1], hang=1, timeout=0.05) == []
        )  # more replacements than a pool allows by default
        workers = list_forks() - before
        assert len(workers) == 2
        os.kill(min(workers), signal.SIGKILL)  # between two rounds
        wait_until(lambda: min(workers) not in list_forks())
        assert request_call_counts(grid, [3, 2, 1]) == [(3, 2), (2, 3), (1, 3)]
        assert grid.contexts[1].state["calls"]["count"] == 3
        with pytest.raises(SpecError, match=r"with workers.*send\('one_answer'\)"):
            AttackedGrid(grid, "one_answer", f=1)
    assert list_forks() <= before


@pytest.mark.slow
def test_an_interrupt_stops_the_workers_and_the_grid_stays_usable(caplog):
    before = list_forks()
    with pytest.warns(UserWarning, match="no GPU 99"):
        grid = make_call_counting_grid(on="cuda:99", jobs=1)
    with pytest.raises(KeyboardInterrupt):
        request_call_counts(grid, [1, 2, 3], interrupt=2, hang=2)
    assert list_forks() <= before
    assert request_call_counts(grid, [1, 2, 3]) == [(1, 2), (2, 1), (3, 1)]
    grid.close()
    assert not caplog.text


@pytest.mark.slow
def test_a_grid_that_is_dropped_stops_its_workers():
    before = list_forks()
    assert request_call_counts(make_call_counting_grid(jobs=1), [1]) == [(1, 1)]
    wait_until(lambda: list_forks() <= before)


@pytest.mark.slow
def test_a_program_that_never_closes_its_grid_exits_quietly(tmp_path):
    code = (
        "from tests.flower.call_counting_grid import *; "
        "grid = make_call_counting_grid(jobs=1); print(request_call_counts(grid, [1]))"
    )
    environment = os.environ | {"GRID_TEST": str(tmp_path)}
    process = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=600)
    assert (process.returncode, process.stdout, process.stderr) == (0, "[(1, 1)]\n", "")
    wait_until(lambda: not find_processes_with_env(f"GRID_TEST={tmp_path}"))


GRID_AT_IMPORT = """
from byzflow_flower import LocalGrid
def app(message, context): ...
LocalGrid({1: app}, jobs=1)
"""


@pytest.mark.slow
def test_a_module_that_starts_workers_on_import_is_refused(tmp_path, monkeypatch):
    (tmp_path / "grid_at_import.py").write_text(GRID_AT_IMPORT)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ActorError, match=r"load the ClientApp.*inside a function"):
        import_module("grid_at_import")


@pytest.mark.parametrize(
    ("workers", "expected_text"),
    [
        ({"jobs": 0}, r"jobs.*>= 1, got 0"),
        ({"on": "proces:"}, "did you mean process"),
        ({"on": "thread:"}, "random generators"),
        ({"on": "tcp://127.0.0.1:7000"}, "accept no code"),
        ({"worker_options": {"threads": 2}}, "set on or jobs"),
        ({"jobs": 2, "worker_options": {"num_gpus": 1}}, "num_gpus"),
    ],
)
def test_invalid_workers_are_refused_before_they_start(workers, expected_text):
    with pytest.raises(ByzflowError, match=expected_text):
        make_call_counting_grid(**workers)


def test_an_app_that_cannot_be_pickled_is_refused():
    lock = threading.Lock()
    with pytest.raises(ArgumentError, match=r"sent to a worker.*lock"):
        LocalGrid({1: lambda message, context: lock}, jobs=1)


def test_a_gpu_is_numbered_among_the_visible_ones(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    _select_gpu(1, 1.0)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "6"
