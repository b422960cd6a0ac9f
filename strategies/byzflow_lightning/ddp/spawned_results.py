"""The way of results from spawned ranks to a callback or strategy in the main process.

Lightning calls no hook of a callback there. But it unpickles the results of rank 0, and that delivers them.
"""

from collections.abc import Callable
from secrets import token_hex
from typing import Any
from weakref import WeakValueDictionary

_CALLBACKS: WeakValueDictionary[str, Any] = WeakValueDictionary()


def register_callback(callback: Any, key: str = "") -> str:
    """Return the key of a callback. A copy keeps `key` only in another process, such as a spawned rank."""
    if not key or key in _CALLBACKS:
        key = token_hex(16)
    _CALLBACKS[key] = callback
    return key


class SpawnedCall:
    """Calls `function(owner, *arguments)` in the process that unpickles it, if an owner there has this key."""

    def __init__(self, key: str, function: Callable[..., None], *arguments: Any) -> None:
        self._arguments = key, function, *arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return _call_for_owner, self._arguments


def _call_for_owner(key: str, function: Callable[..., None], *arguments: Any) -> None:
    if (owner := _CALLBACKS.get(key)) is not None:
        function(owner, *arguments)
