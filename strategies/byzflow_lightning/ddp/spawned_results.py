"""The way of results from spawned ranks to a callback in the main process.

Lightning calls no hook of a callback there. But it unpickles the results of rank 0, and that delivers them.
"""

from __future__ import annotations

from secrets import token_hex
from typing import Any
from weakref import WeakValueDictionary

from byzflow.verdicts.verdict import Verdict
from byzflow_lightning.reducer.faults.fault_log import keep_spawned_verdict
from byzflow_lightning.reducer.step_audit import Record

_CALLBACKS: WeakValueDictionary[str, Any] = WeakValueDictionary()


def register_callback(callback: Any, key: str = "") -> str:
    """Return the key of a callback. A copy keeps `key` only in another process, such as a spawned rank."""
    if not key or key in _CALLBACKS:
        key = token_hex(16)
    _CALLBACKS[key] = callback
    return key


class SpawnedResults:
    """Goes to the reducer of the callback with this key, in the process that unpickles it."""

    def __init__(self, key: str, record: Record, verdict: Verdict | None) -> None:
        self._arguments = key, record, verdict

    def __reduce__(self) -> tuple[Any, ...]:
        return _deliver_results, self._arguments


class SpawnedAttribute:
    """Sets an attribute of the registered object with this key, in the process that unpickles it."""

    def __init__(self, key: str, name: str, value: Any) -> None:
        self._arguments = key, name, value

    def __reduce__(self) -> tuple[Any, ...]:
        return _deliver_attribute, self._arguments


def _deliver_attribute(key: str, name: str, value: Any) -> None:
    if (owner := _CALLBACKS.get(key)) is not None:
        setattr(owner, name, value)


def _deliver_results(key: str, record: Record, verdict: Verdict | None) -> None:
    if (callback := _CALLBACKS.get(key)) is not None:
        callback.reducer.record = record
        keep_spawned_verdict(callback.reducer.fault_log, verdict)
