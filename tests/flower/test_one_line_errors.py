"""A user's mistake is one line of Flower's log; every other error keeps its traceback."""

import logging
from collections.abc import Iterator

import pytest

from byzflow.errors import SpecError
from byzflow_flower.robust.log_filter import install_log_filters

flower_logger = logging.getLogger("flwr")


@pytest.fixture
def log_lines() -> Iterator[list[str]]:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(logging.Formatter().format(record))  # type: ignore[method-assign]
    filters, flower_logger.filters[:] = list(flower_logger.filters), []
    flower_logger.addHandler(handler)
    yield lines
    flower_logger.removeHandler(handler)
    flower_logger.filters[:] = filters


def raise_and_log(error: Exception) -> None:
    try:
        raise error
    except Exception as caught:
        flower_logger.log(logging.ERROR, "%s raised an exception", "ServerApp", exc_info=caught)


def test_byzflow_errors_are_logged_as_one_line(log_lines: list[str]) -> None:
    raise_and_log(SpecError("f is odd"))
    assert "Traceback" in log_lines.pop()
    install_log_filters()
    install_log_filters()
    raise_and_log(SpecError("f is odd:\n 100%s of it"))
    assert log_lines == ["f is odd: 100%s of it"]


def test_other_errors_keep_their_traceback(log_lines: list[str]) -> None:
    install_log_filters()
    raise_and_log(ValueError("not ours"))
    assert "Traceback" in log_lines[0]
    assert log_lines[0].endswith("ValueError: not ours")
    flower_logger.log(logging.ERROR, "no exception at all")
    assert log_lines[1] == "no exception at all"
