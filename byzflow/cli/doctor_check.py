"""One line of `byzflow doctor`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from byzflow.errors import ByzflowError


@dataclass(frozen=True)
class Check:
    """The result of one check. "absent" stands for an optional part that is not installed, or was not checked."""

    name: str
    state: Literal["ok", "absent", "broken"]
    detail: str


class Absent(Exception):
    """Raised for an optional part that this machine lacks."""


class WrongResult(Exception):
    """Raised for a result that is not the expected one."""


def run_check(name: str, probe: Callable[[], str]) -> Check:
    try:
        return Check(name, "ok", probe())
    except Absent as reason:
        return Check(name, "absent", str(reason))
    except Exception as error:
        return Check(name, "broken", describe_error(error))


def describe_error(error: Exception) -> str:
    return str(error) if type(error) in (WrongResult, ByzflowError) else f"{type(error).__name__}: {error}"
