"""`byzflow demo` and `byzflow try` on workers: the same results, warnings and errors, and a clean stop."""

import json
import logging
import os
import signal
import subprocess
import sys
import warnings

import pytest
from click.testing import CliRunner

from byzflow.actors import ActorPoolConfig
from byzflow.cli import group
from byzflow.errors import ByzflowError, NoPrivacy, SpecError, WorkerDied
from byzflow_flower.cli import runs
from byzflow_flower.cli.progress import Progress
from byzflow_flower.cli.run_pool import Run, start_runs
from tests.flower.polling import wait_until
from tests.flower.unprotected_app import app_folder as app_folder
from tests.flower_home import CAN_FIND_PROCESSES, find_processes_with_env
from tests.tiers import weekly_case

PLAN = runs.Plan(runs.ATTACKS, runs.AGGREGATORS, f=3, rounds=25, clients=10, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [weekly_case(["demo", "--rounds", "1"]), ["try", "tried-app", "--run-config", "num-server-rounds=1"]],
    ids=["demo", "try"],
)
@pytest.mark.weekly
def test_workers_give_the_same_results(command, app_folder):
    reports = []
    for jobs in "1", "2":
        result = CliRunner().invoke(group, [*command, "--clients", "5", "--f", "1", "--json", "--jobs", jobs])
        assert result.exit_code == 0, result.output
        assert ("2 at a time" in result.stderr) == (jobs == "2")
        reports.append(json.loads(result.stdout) | {"seconds": None})
    assert reports[0] == reports[1]


def test_only_a_large_demo_uses_all_cores(monkeypatch):
    monkeypatch.setattr(runs, "count_processors", lambda: 8)
    assert runs.count_demo_jobs(PLAN) == 8
    assert runs.count_demo_jobs(runs.Plan(("none",), ("mean", "auto"), 3, 25, 10, 0)) == 1


@pytest.mark.slow
def test_warnings_errors_and_crashes_reach_the_caller_and_long_runs_start_first(caplog):
    def warn_and_fail(on_round):
        warnings.warn("no guarantee", NoPrivacy, stacklevel=1)
        logging.getLogger("byzflow").warning("a line")
        raise SpecError("too few clients")

    crash = Run("ipm", "mean", lambda on_round: os._exit(1))
    failure = Run("none", "auto", warn_and_fail, cost=2)
    with start_runs([crash, failure], ActorPoolConfig("process:"), Progress(PLAN)) as wait_for_result:
        with pytest.warns(NoPrivacy), pytest.raises(ByzflowError, match="too few clients"):
            wait_for_result(failure)
        with pytest.raises(WorkerDied, match="ipm against mean"):
            wait_for_result(crash)
    assert caplog.messages == ["a line"]


HANGING_TRAIN_SOURCE = """

def train_fn(*args, **kwargs):
    open({marker!r}, "w").close()
    __import__("threading").Event().wait()
"""


@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="/proc tells the processes")
def test_ctrl_c_leaves_no_process_and_no_copy_of_the_app(app_folder, tmp_path):
    marker = tmp_path / "training"
    client = app_folder / "tried_app" / "client_app.py"
    client.write_text(client.read_text() + HANGING_TRAIN_SOURCE.format(marker=str(marker)))
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    command = [sys.executable, "-m", "byzflow", "try", str(app_folder), "--jobs", "2"]
    environment = os.environ | {"TMPDIR": str(scratch)}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            wait_until(lambda: marker.exists() or process.poll() is not None)
            assert list(scratch.rglob("tried_app"))
            os.killpg(process.pid, signal.SIGINT)
            _, output = process.communicate(timeout=300)
        finally:
            process.kill()
    assert process.returncode == 130
    assert output.splitlines()[1:] == ["", "byzflow: stopped"]
    wait_until(lambda: not find_processes_with_env(f"TMPDIR={scratch}"))
    assert not list(scratch.rglob("tried_app"))
