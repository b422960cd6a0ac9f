"""The plugins of this suite end a test that hangs, and repeat the tests in which a race can hide."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import hangs
from tests.tiers import weekly_case

ROOT = Path(__file__).parents[2]
HANGING_TESTS = """
import asyncio, contextlib
import pytest

async def wait_for_the_neighbour():
    await asyncio.Event().wait()

async def agree():
    await wait_for_the_neighbour()

def test_waits():
    asyncio.run(agree())

def test_swallows_the_error():
    with contextlib.suppress(BaseException):
        asyncio.run(agree())

def test_never_ends():
    while True:
        test_swallows_the_error()
"""
CONCURRENT_TESTS = """
import asyncio, socket, threading, time
import pytest

@pytest.mark.parametrize("uses_socket", [False, True])
def test_socket(uses_socket):
    if uses_socket:
        socket.create_server(("127.0.0.1", 0)).close()

def test_thread():
    threading.Thread().start()

def test_clock():
    time.sleep(0)

@pytest.mark.parametrize("seconds", [1, 2, 300])
def test_timer(seconds):
    asyncio.run(asyncio.wait_for(asyncio.sleep(0), seconds))
"""


def run_pytest(folder, code, *arguments):
    (folder / "test_it.py").write_text(code)
    plugins = ["-p", "pytest_timeout", "-p", "tests.hangs", "-p", "tests.repeat"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-v", *plugins, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)


def test_a_quick_test_ends_before_the_timeout_of_a_slow_one(request):
    if request.config.getoption("timeout") is None:
        timeout_s = request.node.get_closest_marker("timeout").args[0]
        assert timeout_s * hangs.EXIT_AFTER_TIMEOUTS < float(request.config.getini("timeout"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["test_waits", weekly_case("test_swallows_the_error"), weekly_case("test_never_ends")])
def test_a_test_that_hangs_fails_and_shows_its_tasks(tmp_path, name):
    result = run_pytest(tmp_path, HANGING_TESTS, "--timeout", "2", "-k", name)
    assert result.returncode == 1
    assert "in wait_for_the_neighbour" in result.stderr
    assert "Timeout" in result.stdout + result.stderr


@pytest.mark.weekly
@pytest.mark.slow
def test_only_the_concurrent_tests_are_repeated(tmp_path):
    assert run_pytest(tmp_path, CONCURRENT_TESTS, "--list-concurrent=list").returncode == 0
    names = ["test_clock", "test_socket[True]", "test_thread", "test_timer[1]", "test_timer[2]"]
    assert [*json.loads((tmp_path / "list").read_text())] == [f"test_it.py::{name}" for name in names]
    result = run_pytest(tmp_path, CONCURRENT_TESTS, "--repeat-listed=list", "--repeats=4", "--busy=1")
    assert "16 passed" in result.stdout  # the two timers share their runs
    assert "test_socket[True-run2] PASSED" in result.stdout
    (tmp_path / "list").write_text('{"test_it.py::test_gone": ["clock"]}')
    assert "test_gone" in run_pytest(tmp_path, CONCURRENT_TESTS, "--repeat-listed=list").stderr
