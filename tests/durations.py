"""A pytest plugin that adds the slowest files to the report of `--durations`."""

from collections import defaultdict

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    count = config.getoption("durations")
    if count is None:
        return
    seconds: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.write_sep("=", f"slowest files, of {sum(seconds.values()):.0f}s in all workers")
    for path in sorted(seconds, key=seconds.__getitem__, reverse=True)[: count or None]:
        terminalreporter.write_line(f"{seconds[path]:.2f}s {path}")
