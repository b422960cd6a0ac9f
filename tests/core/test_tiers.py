"""The suite's own guards: the quick tier starts no process, and a background job gets its signals."""

import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import tiers
from tests.preloaded import preloaded_python

INNER_TESTS = """
import multiprocessing, os, signal, subprocess, sys, pytest
from tests.forked import start_templates

@pytest.mark.slow
def test_marked():
    start_templates()

def test_template_that_runs_already():
    start_templates()

def test_subprocess():
    subprocess.run([sys.executable, "-c", ""])

def test_spawn():
    process = multiprocessing.get_context("spawn").Process(target=os.getpid)
    process.start()
    process.join()

def test_interrupt():
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
"""


def test_a_sweep_prefers_auto_and_its_first_case(request: pytest.FixtureRequest) -> None:
    @pytest.mark.sweep(quick=2, ci=3)
    @pytest.mark.parametrize("rule", ["mean", "auto_gm", tiers.weekly_case("vetted_mean"), "krum", "auto"])
    def test_rules(rule: str) -> None: ...

    module = pytest.Module.from_parent(request.session, path=request.path)
    module.obj = SimpleNamespace(test_rules=test_rules)
    cases = module.ihook.pytest_pycollect_makeitem(collector=module, name="test_rules", obj=test_rules)
    tiers.pytest_collection_modifyitems(cases)
    marks = {case.callspec.id: {mark.name for mark in case.iter_markers()} - {"sweep", "parametrize"} for case in cases}
    assert marks.pop("auto") == marks.pop("mean") == set()
    assert marks.pop("vetted_mean") == {"weekly"}
    assert sorted(marks.values(), key=len) == [{"medium"}, {"medium", "weekly"}]


@pytest.mark.slow
def test_only_marked_tests_may_start_processes_and_a_background_job_hears_ctrl_c(tmp_path: Path) -> None:
    (tmp_path / "test_inner.py").write_text(INNER_TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-rf", "--tb=line", "-q", "-W", "ignore"]
    result = subprocess.run(
        [*command, "--rootdir", tmp_path, tmp_path],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=500,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),  # as a shell starts `make test &`
    )
    failed = {line.split("::")[1].split()[0] for line in result.stdout.splitlines() if line.startswith("FAILED")}
    assert failed == {"test_template_that_runs_already", "test_subprocess", "test_spawn"}, result.stdout
    assert "3 failed, 2 passed" in result.stdout
    assert "mark it with @pytest.mark.slow" in result.stdout


@pytest.mark.slow
def test_the_preloaded_python_behaves_as_a_new_one(tmp_path: Path) -> None:
    program = "import os, sys; print(sys.argv, os.getcwd(), os.environ['WORD'], input()); sys.exit('failed')"
    options = {"cwd": tmp_path, "env": {"WORD": "one"}, "input": "two", "capture_output": True, "text": True}
    new, forked = (
        subprocess.run([python, "-c", program, "-x"], timeout=500, **options)
        for python in (sys.executable, preloaded_python())
    )
    assert (forked.returncode, forked.stdout, forked.stderr) == (new.returncode, new.stdout, new.stderr)
    assert (forked.returncode, forked.stderr) == (1, "failed\n")
    waiting = [preloaded_python(), "-c", "import signal; print(flush=True); signal.pause()"]
    for number in (signal.SIGTERM, signal.SIGKILL):
        with subprocess.Popen(waiting, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            process.send_signal(number)
            process.communicate(timeout=500)  # the output ends only when the fork does
        assert process.returncode == -number
