"""The few functions of Ray that Red's programs call, and Red's queue. None of them needs Ray."""

import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

_options_by_class: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


def get(futures: Any, timeout: float | None = None) -> Any:
    """Return the result of a future, or of several. Raises their errors, and TimeoutError."""
    if isinstance(futures, Sequence):
        return [get(future, timeout) for future in futures]
    return futures.result(timeout) if isinstance(futures, Future) else futures


def put(value: Any) -> Any:
    """Return the value itself, because nothing is copied within a process."""
    return value


def init(*args: Any, **kwargs: Any) -> None:
    """Do nothing, because no service has to start."""


def remote(*args: Any, **options: Any) -> Any:
    """Return the decorated class unchanged. Its nodes on workers get the options, such as `max_restarts`."""

    def record_options(decorated: Any) -> Any:
        if options:
            _options_by_class[decorated] = options
        return decorated

    return record_options(args[0]) if args else record_options


def get_remote_options(template: Any) -> dict[str, Any]:
    """Return the options of `remote` for a class and its base classes."""
    options: dict[str, Any] = {}
    for base in reversed(getattr(template, "__mro__", [template])):
        with suppress(TypeError):  # a template that has no weak reference has no options
            options |= _options_by_class.get(base, {})
    return options


def run_in_thread(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
    """Start a call on a thread that does not keep the program alive, and return its future."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()  # a thread cannot be cancelled

    def run() -> None:
        try:
            future.set_result(call(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Queue(queue.Queue[Any]):
    """Queue between threads: first in, first out, with at most `maxsize` items."""

    Empty = queue.Empty
    Full = queue.Full

    def put(  # type: ignore[override]
        self, item: Any, index: int | None = None, block: bool = True, timeout: float | None = None
    ) -> None:
        """Insert an item at the end, or at place `index` from the front. Wait while it is full, or raise Queue.Full."""
        super().put((index, item), block, timeout)

    def _put(self, indexed_item: tuple[int | None, Any]) -> None:
        index, item = indexed_item
        self.queue.insert(len(self.queue) if index is None else index, item)
