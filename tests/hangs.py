"""A pytest plugin that ends a quick test that hangs, and shows where its tasks wait.

pytest-timeout raises an error in the test, and prints the stacks of the threads. An event loop or a cleanup can swallow
that error. So a second timer ends the process, and pytest-xdist names the test.
"""

import asyncio
import faulthandler
import gc
import os
import signal
import sys
import traceback
from collections.abc import Generator, Iterator
from types import FrameType

import pytest
from pytest_timeout import is_debugging

QUICK_TIMEOUT_S = 600.0  # it ends hangs, and must not fail a test on a busy machine
EXIT_AFTER_TIMEOUTS = 1.2
STDERR = pytest.StashKey[int]()
STACKS = pytest.StashKey[str]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(sys.__stderr__.fileno())  # pytest captures the first one during a test
    config.add_cleanup(lambda: os.close(config.stash[STDERR]))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give each quick test the short timeout, unless `--timeout` names another."""
    if config.getoption("timeout") is None:
        for item in filter(is_quick, items):
            item.add_marker(pytest.mark.timeout(QUICK_TIMEOUT_S))


def is_quick(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("smoke") or not item.get_closest_marker("slow"))


def _walk_awaits(coroutine: object) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of a coroutine and of all that it awaits. `Task.get_stack` has only the first."""
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await


def format_task_stacks() -> str:
    """Return the stacks of the unfinished tasks of all event loops, also of those in other threads."""
    tasks = [value for value in gc.get_objects() if issubclass(type(value), asyncio.Task) and not value.done()]
    stacks = ["".join(traceback.StackSummary.extract(_walk_awaits(task.get_coro())).format()) for task in tasks]
    return "".join(f"Stack of {task.get_name()}:\n{stack}" for task, stack in zip(tasks, stacks, strict=True))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings) -> Generator[None, object, object]:
    result = yield
    if settings.method != "signal" or is_debugging():
        return result
    fail_test, stderr = signal.getsignal(signal.SIGALRM), item.config.stash[STDERR]

    def show_tasks_and_fail(number: int, frame: FrameType | None) -> None:
        item.stash[STACKS] = format_task_stacks()
        os.write(stderr, f"\n{item.nodeid} hangs.\n{item.stash[STACKS]}".encode())  # there may never be a report
        fail_test(number, frame)

    signal.signal(signal.SIGALRM, show_tasks_and_fail)
    faulthandler.dump_traceback_later(settings.timeout * EXIT_AFTER_TIMEOUTS, exit=True, file=stderr)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test that went on after its timeout: the error may have ended only a task that nobody awaits."""
    report = yield
    if STACKS in item.stash:
        if report.passed:
            report.outcome, report.longrepr = "failed", "Timeout: this test hung, and then went on."
        report.sections.append(("tasks", item.stash[STACKS]))
        del item.stash[STACKS]
    return report


def pytest_runtest_logfinish() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_enter_pdb() -> None:
    faulthandler.cancel_dump_traceback_later()
