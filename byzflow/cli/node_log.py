"""The log of `byzflow node`: lines with time and level."""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from byzflow.errors import plain_line

if TYPE_CHECKING:
    from byzflow.federation.round_report import RoundReport

LEVELS = {logging.DEBUG: "debug", logging.INFO: "info", logging.WARNING: "warning", logging.ERROR: "error"}
"""The names that collectors of logs know. Other commands give INFO another name."""


class _Lines(logging.Handler):
    def __init__(self, id: str, err: bool) -> None:
        super().__init__()
        self.id, self.err = id, err
        self.setFormatter(logging.Formatter("%(asctime)s %(level)s [%(node)s] %(message)s", "%Y-%m-%dT%H:%M:%S%z"))

    def emit(self, record: logging.LogRecord) -> None:
        record.level, record.node = LEVELS.get(record.levelno, record.levelname.lower()), self.id
        click.echo(plain_line(self.format(record)), err=self.err)  # it may quote a file or a peer


@contextmanager
def node_log(id: str, err: bool) -> Iterator[logging.Logger]:
    """Print all that byzflow logs, warnings included, as lines of this node; on standard error if `err` is set."""
    whole, own, lines = logging.getLogger("byzflow"), logging.getLogger("byzflow.node"), _Lines(id, err)
    before = whole.propagate, own.level
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: own.warning("%s", message)
        whole.addHandler(lines)
        whole.propagate = False  # else each line is there twice
        own.setLevel(logging.INFO)
        try:
            yield own
        finally:
            whole.removeHandler(lines)
            whole.propagate = before[0]
            own.setLevel(before[1])


class RoundLines:
    """Tells which rounds are worth a line: the first and last, those in which something changed, and one every 10 s."""

    every = 10.0

    def __init__(self, total: int) -> None:
        self.total = total
        self._before: object = None
        self._last = 0.0

    def __call__(self, report: RoundReport) -> bool:
        """Return whether this round is."""
        now = time.monotonic()
        nodes = (report.connected, report.missing, report.away, *map(frozenset, (report.rejected, report.errors)))
        state = (*nodes, report.problem, len(report.digests) > 1)
        due = state != self._before or bool(report.events) or report.round + 1 == self.total
        if due or now - self._last >= self.every:
            self._before, self._last = state, now
            return True
        return False
