"""A pytest plugin that finds the tests in which a race can hide, and repeats them. `make test-repeat` uses it.

`--list-concurrent FILE` writes the cases that use a socket, a thread, a process or a clock. `--repeat-listed FILE` runs
only these. A case with a socket or a process runs `--repeats` times. The other cases of one test function share as
many runs, since most of them differ only by an operator. `--busy N` keeps N other processes busy meanwhile.
"""

import asyncio
import json
import math
import os
import re
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator
from functools import cache, wraps
from pathlib import Path
from typing import Any

import pytest

MAX_TIMER_S = 50.0  # a quick test ends before a longer timer expires
FOLDER = str(Path(__file__).parent)
REPETITION = re.compile(r"-run\d+(?=]$)|\[run\d+]$")
BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"  # it ends with its parent


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-concurrent", type=Path, help="write the tests with sockets, threads, processes or clocks")
    parser.addoption("--repeat-listed", type=Path, help="run only the tests that this file names, many times")
    parser.addoption("--repeats", type=int, default=30, help="runs of each listed test (default: 30)")
    parser.addoption("--busy", type=int, default=0, help="processes that keep the processor busy (default: 0)")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    if file := config.getoption("list_concurrent"):
        config.pluginmanager.register(ConcurrentTestRecorder(None if is_worker else file))
    if file := config.getoption("repeat_listed"):
        config.pluginmanager.register(ListedTestRepeater(file, config.getoption("repeats")))
    for _ in range(0 if is_worker else config.getoption("busy")):
        process = subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())])
        config.add_cleanup(process.wait)
        config.add_cleanup(process.kill)


@cache
def _is_test_file(name: str) -> bool:
    return name.startswith(FOLDER)


def _is_called_by_a_test(*arguments: Any) -> bool:
    return _is_test_file(sys._getframe(2).f_code.co_filename)


def _can_expire(loop: asyncio.AbstractEventLoop, when: float, *arguments: Any) -> bool:
    """Tell if a timer can expire within a quick test. The one at the end of each federation is left out."""
    # From the caller on: a cycle through this frame would keep the results of all callers alive.
    callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe(1)))
    return when - loop.time() < MAX_TIMER_S and "stop_programs" not in callers


class ConcurrentTestRecorder:
    """Watches what each test uses, and writes the names. Only tests with the mark `smoke` may start processes."""

    def __init__(self, file: Path | None) -> None:
        self.file, self.uses_by_case, self.uses = file, dict[str, list[str]](), set[str]()
        for name in ("bind", "connect", "connect_ex"):
            self.record_uses_of("socket", socket.socket, name)
        self.record_uses_of("thread", threading.Thread, "start")
        self.record_uses_of("clock", time, "sleep")
        self.record_uses_of("clock", asyncio.BaseEventLoop, "call_at", _can_expire)
        for name in ("time", "monotonic", "perf_counter", "process_time"):
            self.record_uses_of("clock", time, name, _is_called_by_a_test)

    def record_uses_of(
        self, use: str, owner: object, name: str, counts: Callable[..., bool] = lambda *arguments: True
    ) -> None:
        function = getattr(owner, name)

        @wraps(function)
        def record_and_call(*args: Any, **kwargs: Any) -> Any:
            if counts(*args):
                self.uses.add(use)
            return function(*args, **kwargs)

        # A function of a module is often kept as an attribute of a class, and must not become a method there.
        setattr(owner, name, record_and_call if isinstance(owner, type) else staticmethod(record_and_call))

    def pytest_runtest_logstart(self) -> None:
        self.uses.clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.uses = ["process"] if item.get_closest_marker("smoke") else sorted(self.uses)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if uses := getattr(report, "uses", None):
            self.uses_by_case[report.nodeid] = uses

    def pytest_sessionfinish(self) -> None:
        if self.file:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            self.file.write_text(json.dumps(self.uses_by_case, indent=0, sort_keys=True), encoding="utf-8")


def _get_function_id(case: str) -> str:
    return case.partition("[")[0]


def _get_case_id(item: pytest.Item) -> str:
    return REPETITION.sub("", item.nodeid)


def _get_repetition_index(item: pytest.Item) -> int:
    return item.callspec.params.get("repetition", 0) if hasattr(item, "callspec") else 0


class ListedTestRepeater:
    """Makes many cases of each listed test, and deselects all other tests."""

    def __init__(self, file: Path, repeats: int) -> None:
        uses_by_case = json.loads(file.read_text(encoding="utf-8"))
        sharing = [case for case, uses in uses_by_case.items() if {"socket", "process"}.isdisjoint(uses)]
        sizes = Counter(map(_get_function_id, sharing))
        self.runs_by_case = dict.fromkeys(uses_by_case, repeats)
        self.runs_by_case |= {case: math.ceil(repeats / sizes[_get_function_id(case)]) for case in sharing}
        self.runs_by_function = Counter[str]()
        for case, runs in self.runs_by_case.items():
            self.runs_by_function |= Counter({_get_function_id(case): runs})  # the largest

    @pytest.fixture
    def repetition(self) -> None:
        """Stand for the number of a run."""

    @pytest.hookimpl(trylast=True)
    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        if runs := self.runs_by_function.get(metafunc.definition.nodeid):
            metafunc.fixturenames.append("repetition")
            metafunc.parametrize("repetition", range(runs), indirect=True, ids="run{}".format)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Keep the listed tests, one run of all after the other. A listed test that is missing is an error."""
        items[:] = [
            item for item in items if _get_repetition_index(item) < self.runs_by_case.get(_get_case_id(item), 0)
        ]
        items.sort(key=_get_repetition_index)
        if missing := self.runs_by_case.keys() - set(map(_get_case_id, items)):
            raise pytest.UsageError(f"{len(missing)} listed tests do not exist, such as {min(missing)}: list them anew")
