"""User mistakes as one line of Flower's log, in place of a traceback."""

from __future__ import annotations

from logging import LogRecord, getLogger

from byzflow.errors import ByzflowError


def install_error_log_filter() -> None:
    """From now on, log errors that byzflow raises on purpose as one line. Strategies call this when they are created.

    Flower logs an app's errors with the whole traceback, but for a wrong setting only the last line helps. The run
    still fails, and `flwr list` shows the same line in its details. Other exceptions keep their traceback.
    """
    getLogger("flwr").addFilter(_drop_traceback)


def _drop_traceback(record: LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, ByzflowError):
        record.msg, record.args = "%s", (" ".join(str(error).split()),)
        record.exc_info = None
    return True
