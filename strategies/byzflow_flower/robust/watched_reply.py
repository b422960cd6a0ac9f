"""Whether a strategy's own step reads the values in its replies. Passing them on or counting bytes reads none.

While the step runs, the arrays and the records of metrics in the replies have a subclass that notes a read. They stay
the same objects, so the step may change them. The first read gives all of them their own class back.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

from flwr.app import Array, ArrayRecord, Message

ARRAY_READERS = frozenset({"numpy", "__reduce_ex__"})  # the latter makes copies and pickles
# The keys are the ids of each watched reply's content, records and arrays.
_WATCHES: dict[int, ReplyWatch] = {}


class ReplyWatch:
    """Watches the replies of one step, between `start` and `stop`.

    Without `has_true_sizes`, the replies have other arrays than the clients sent. Then a count of bytes is a read too.
    """

    def __init__(self, replies: Iterable[Message], has_true_sizes: bool) -> None:
        self.has_true_sizes = has_true_sizes
        self.was_read = False
        self._contents = [reply.content for reply in replies]
        self._values: list[Any] = []

    def start(self) -> None:
        if self.was_read:
            return
        values: dict[int, Any] = {}
        for content in self._contents:
            _WATCHES[id(content)] = self
            for record in content.values():
                parts = record.values() if isinstance(record, ArrayRecord) else [record]
                values |= {id(part): part for part in parts}
        self._values = list(values.values())
        for value in self._values:
            _WATCHES[id(value)] = self
            object.__setattr__(value, "__class__", _make_watched_class(value.__class__))

    def stop(self) -> None:
        for item in (*self._contents, *self._values):
            _WATCHES.pop(id(item), None)
        values, self._values = self._values, []
        for value in values:
            object.__setattr__(value, "__class__", value.__class__)


@contextmanager
def pause_watching(replies: Iterable[Message]) -> Iterator[None]:
    """Let the reads in this block not count, for the watches of these replies."""
    keys = [id(reply.content) for reply in replies if reply.has_content()]
    watches = {_WATCHES[key] for key in keys if key in _WATCHES}
    for watch in watches:
        watch.stop()
    try:
        yield
    finally:
        for watch in watches:
            watch.start()


def _get_watched_attribute(value: Any, name: str) -> Any:
    """Return an attribute. It is a read if it decodes an array, or uses a record for anything but its size."""
    if name == "__class__":  # `isinstance` reads it
        return type(value).__base__
    if name == "count_bytes":
        return partial(_count_bytes, value)
    watch = _WATCHES.get(id(value))
    if watch is not None and (not isinstance(value, Array) or name in ARRAY_READERS or not watch.has_true_sizes):
        watch.was_read = True
        watch.stop()
    return object.__getattribute__(value, name)


def _count_bytes(record: Any) -> Any:
    current_class = type(record)
    object.__setattr__(record, "__class__", record.__class__)
    try:
        return record.count_bytes()
    finally:
        object.__setattr__(record, "__class__", current_class)


@cache
def _make_watched_class(cls: type) -> type:
    return type(cls.__name__, (cls,), {"__getattribute__": _get_watched_attribute})
