"""`rule`, `operator` and `f` of a `Robust`. Apps read and assign them there, and its session holds them."""

from __future__ import annotations

from inspect import getattr_static, isdatadescriptor
from typing import Any, Generic, TypeVar, cast

from byzflow_flower.robust.run import RobustRun

Value = TypeVar("Value")
# No subclass has these keys as attributes.
RUN = "byzflow.run"
PACKED = "byzflow.parts"
NAMES_IN_SESSION = {"rule": "rule", "operator": "operator", "f": "round_f"}
OLD_ATTRIBUTES = {*NAMES_IN_SESSION, "strategy", "trained", "buffer_names"}  # up to version 0.13
NO_DEFAULT = object()


class SessionAttribute(Generic[Value]):
    """Until `Robust.__init__` has made the session, this acts like a plain attribute of a subclass."""

    def __init__(self, name: str, default: object = NO_DEFAULT) -> None:
        self._name = name
        self._default = default

    def __get__(self, strategy: Any, owner: type | None = None) -> Value:
        value = self._default
        if strategy is not None and has_session(strategy):
            value = getattr(strategy._run.aggregator, NAMES_IN_SESSION[self._name])
        elif strategy is not None:
            value = vars(strategy).get(self._name, value)
        if value is NO_DEFAULT:
            raise AttributeError(self._name)
        return cast(Value, value)

    def __set__(self, strategy: Any, value: Value) -> None:
        if has_session(strategy):
            setattr(strategy._run.aggregator, NAMES_IN_SESSION[self._name], value)
        else:
            vars(strategy)[self._name] = value


def has_session(strategy: object) -> bool:
    """Return whether a `Robust` is initialized, or comes from a pickle of any release."""
    return RUN in vars(strategy) or PACKED in vars(strategy) or is_old_pickle(strategy)


def is_old_pickle(strategy: object) -> bool:
    return vars(strategy).keys() >= OLD_ATTRIBUTES


def attach_run(strategy: object, run: RobustRun) -> None:
    expose_session(type(strategy))
    for name in (*NAMES_IN_SESSION, PACKED):
        vars(strategy).pop(name, None)
    vars(strategy)[RUN] = run


def expose_session(subclass: type) -> None:
    """Turn a subclass's own `f = 2` into the default of the session's attribute, which it would hide."""
    for name in NAMES_IN_SESSION:
        declared = getattr_static(subclass, name)
        if not isdatadescriptor(declared):
            setattr(subclass, name, SessionAttribute(name, declared))
