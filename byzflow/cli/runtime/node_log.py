"""The log of `byzflow node`: lines with time and level."""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from byzflow.errors import MAX_MESSAGE_CHARS, sanitize_line, sanitize_text

if TYPE_CHECKING:
    from byzflow.federation.round_report import RoundReport


class _NodeLogHandler(logging.Handler):
    def __init__(self, id: str, err: bool) -> None:
        super().__init__()
        self.id, self.err = id, err
        self.setFormatter(logging.Formatter("%(asctime)s %(level)s [%(node)s] %(message)s", "%Y-%m-%dT%H:%M:%S%z"))

    def emit(self, record: logging.LogRecord) -> None:
        record.level, record.node = record.levelname.lower(), self.id
        line = sanitize_text(self.format(record), MAX_MESSAGE_CHARS).replace("\n", " ")  # it may quote a file or a peer
        click.echo(line if hasattr(record, "is_table") else sanitize_line(line), err=self.err)


@contextmanager
def open_node_log(id: str, err: bool) -> Iterator[logging.Logger]:
    """Print all that byzflow logs, warnings included, as lines of this node; on standard error if `err` is set."""
    package_log, node_logger = logging.getLogger("byzflow"), logging.getLogger("byzflow.node")
    handler = _NodeLogHandler(id, err)
    before = package_log.propagate, node_logger.level
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: node_logger.warning("%s", message)
        package_log.addHandler(handler)
        package_log.propagate = False  # else each line is there twice
        node_logger.setLevel(logging.INFO)
        try:
            yield node_logger
        finally:
            package_log.removeHandler(handler)
            package_log.propagate = before[0]
            node_logger.setLevel(before[1])


class RoundLogFilter:
    """Chooses the rounds to log: the first and last, those in which something changed, and one every 10 s."""

    every = 10.0

    def __init__(self, total: int, is_asynchronous: bool = False) -> None:
        self.total = total
        self._is_asynchronous = is_asynchronous
        self._last_state: object = None
        self._last_time = 0.0

    def should_log(self, report: RoundReport) -> bool:
        now = time.monotonic()
        missing = () if self._is_asynchronous else report.missing  # a slow peer comes and goes with each of its steps
        nodes = (report.connected, missing, report.away, *map(frozenset, (report.rejected, report.errors)))
        state = (*nodes, report.problem, len(report.digests) > 1)
        due = state != self._last_state or bool(report.events) or report.round + 1 == self.total
        if due or now - self._last_time >= self.every:
            self._last_state, self._last_time = state, now
            return True
        return False
