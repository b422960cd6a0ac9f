"""Additions to Flower's log: user mistakes as one line in place of a traceback, and the verdict at the end."""

from collections.abc import Iterator
from contextlib import contextmanager
from logging import LogRecord, getLogger
from threading import get_ident
from weakref import WeakKeyDictionary

from byzflow.errors import ByzflowError
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.internals import LAST_LOG_MESSAGES

_WAITING: WeakKeyDictionary[AuditTrail, int | None] = WeakKeyDictionary()
"""The runs without a verdict, each with its thread. It is None for one that logs its verdict itself."""


def install_log_filters() -> None:
    """From now on, log errors that byzflow raises on purpose as one line. Strategies call this when they are created.

    Flower logs an app's errors with the whole traceback, but for a wrong setting only the last line helps. The run
    still fails, and `flwr list` shows the same line in its details. Other exceptions keep their traceback.
    """
    getLogger("flwr").addFilter(_drop_traceback)
    getLogger("flwr").addFilter(_log_waiting_verdicts)


@contextmanager
def log_verdict_after(trail: AuditTrail) -> Iterator[None]:
    """Complete the audit and log the verdict after a run, also if an error ends it."""
    _WAITING[trail], rounds = None, len(trail.training)
    try:
        yield
    finally:
        del _WAITING[trail]
        if len(trail.training) > rounds or trail.restored:
            trail.finish_run()
            trail.log_verdict()


@contextmanager
def hide_weighting() -> Iterator[None]:
    """Drop the line "Weighted by" from Flower's summary. That of `Robust` says how the examples count."""

    def is_kept(record: LogRecord) -> bool:
        return "── Weighted by:" not in str(record.msg)

    getLogger("flwr").addFilter(is_kept)
    try:
        yield
    finally:
        getLogger("flwr").removeFilter(is_kept)


def log_verdict_at_end(trail: AuditTrail) -> None:
    """Log the verdict when Flower logs the end of the run. The older API and outer wrappers tell no strategy of it."""
    _WAITING.setdefault(trail, get_ident())


def _log_waiting_verdicts(record: LogRecord) -> bool:
    if isinstance(record.msg, str) and record.msg.startswith(LAST_LOG_MESSAGES):
        for trail in [trail for trail, thread in _WAITING.items() if thread == get_ident()]:
            del _WAITING[trail]
            trail.log_verdict()
    return True


def _drop_traceback(record: LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, ByzflowError):
        record.msg, record.args = "%s", (" ".join(str(error).split()),)
        record.exc_info = None
    return True
