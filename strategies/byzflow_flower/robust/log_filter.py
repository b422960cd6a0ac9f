"""User mistakes as one line of Flower's log, in place of a traceback."""

from __future__ import annotations

from logging import LogRecord, getLogger

from byzflow.errors import ByzflowError


def plain_errors() -> None:
    """From now on, log errors that byzflow raises on purpose as one line. Strategies call this when they are created.

    Flower logs errors of an app with the whole traceback. For a wrong setting, such as too large an f, only its last
    line helps. The run still fails, and `flwr list` shows the same line in its details. Every other exception keeps its
    traceback.
    """
    getLogger("flwr").addFilter(_without_traceback)


def _without_traceback(record: LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, ByzflowError):
        record.msg, record.args = "%s", (" ".join(str(error).split()),)
        record.exc_info = None
    return True
