"""A pytest plugin that keeps the quick tier quick: it shortens sweeps, and fails unmarked tests with processes."""

import os
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from functools import wraps
from multiprocessing.process import BaseProcess
from random import Random
from typing import Any

import pytest

from byzflow.actors.template import Forked

ALLOWED_PROGRAMS = {"fc-list", "file", "git", "ldconfig", "lscpu", "sysctl", "uname"}
"""Programs by which libraries ask about the machine, once and in milliseconds."""
RECOMMENDED_RULES = re.compile(r"\b(auto\b|adaptive_mean|screened|vetted|monitored)")
_started_processes: list[str] = []


def weekly_case(*values: Any) -> Any:
    """Return a case for `parametrize` that only the weekly tier runs."""
    return pytest.param(*values, marks=pytest.mark.weekly)


def weekly_except(values: Iterable[Any], kept: Iterable[Any]) -> list[Any]:
    """Return the cases of one parameter. `.ci/run` runs the kept ones, and the weekly tier the others."""
    values, kept = list(values), list(kept)
    assert kept
    assert all(value in values for value in kept), kept
    return [value if value in kept else weekly_case(value) for value in values]


def _assign_tiers(cases: list[pytest.Item], quick: int, ci: int | None = None) -> None:
    """Leave `quick` cases of a test in `make test`, and `ci` of them, by default all, in `.ci/run`.

    Cases that name a rule of "auto" go first, then the first case, then the others in a seeded order. Equal steps
    through a product of parameters could meet only one value of some.
    """
    first, *others = cases
    Random(0).shuffle(others)
    ordered = sorted([first, *others], key=lambda case: not RECOMMENDED_RULES.search(case.name.partition("[")[2]))
    for case in ordered[quick:]:
        case.add_marker(pytest.mark.medium)
    if ci is not None:
        for case in ordered[ci:]:
            case.add_marker(pytest.mark.weekly)


@pytest.hookimpl(tryfirst=True)  # before -m and -k select
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Apply the mark `sweep` to those cases of its test that have no tier of their own."""
    sweeps = defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "sweep" in marks and not marks & {"slow", "weekly"}:
            sweeps[item.function].append(item)
    for cases in sweeps.values():
        _assign_tiers(cases, **cases[0].get_closest_marker("sweep").kwargs)


def _record_process_start(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("subprocess.Popen", "os.posix_spawn"):
        name = os.path.basename(os.fsdecode(arguments[0]))
        if name not in ALLOWED_PROGRAMS:
            _started_processes.append(name)
    elif event in ("os.fork", "os.forkpty", "os.system"):
        _started_processes.append(event)


def _record_calls(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def record_and_call(*args: Any, **kwargs: Any) -> Any:
        _started_processes.append(function.__qualname__)
        return function(*args, **kwargs)

    return record_and_call


def pytest_configure() -> None:
    """Watch all ways to start a process. The last two raise no audit event."""
    sys.addaudithook(_record_process_start)
    BaseProcess.start = _record_calls(BaseProcess.start)
    Forked.__init__ = _record_calls(Forked.__init__)


def pytest_runtest_logstart() -> None:
    _started_processes.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    marked = item.get_closest_marker("slow") or item.get_closest_marker("smoke")
    if _started_processes and report.passed and not marked:
        report.outcome = "failed"
        report.longrepr = f"this test starts a process ({_started_processes[0]}): mark it with @pytest.mark.slow"
    _started_processes.clear()
    return report
