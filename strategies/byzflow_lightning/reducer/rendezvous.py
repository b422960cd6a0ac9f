"""Find out whether all ranks have reached a call, before a collective operation that would wait for a missing one."""

import inspect
import signal
import time
import traceback
from contextvars import ContextVar
from functools import partial
from typing import Any

from byzflow.common.torch_internals import get_default_store

TIMEOUT_S = 15.0
MAX_POLL_INTERVAL_S = 0.1
IS_ALONE = ContextVar("is_alone", default=False)
"""While it is True, `state_dict` returns only what needs no communication."""


def wait_for_ranks(key: str, n: int) -> bool:
    """Return whether n ranks call this with a new key within `TIMEOUT_S`. All callers get the same answer."""
    store = get_default_store()
    if store.add(f"{key}/count", 1) == n:
        return bool(store.compare_set(key, "", "all") == b"all")
    deadline, interval = time.monotonic() + TIMEOUT_S, 0.001
    while not store.check([key]) and time.monotonic() < deadline:
        time.sleep(interval)
        interval = min(1.5 * interval, MAX_POLL_INTERVAL_S)
    return bool(store.compare_set(key, "", "some") == b"all")  # the first rank that writes the key decides


def is_in_signal_handler() -> bool:
    """Return whether a signal has interrupted the program, so that each rank may be anywhere in its step."""
    codes = {id(_get_code(signal.getsignal(number))) for number in signal.valid_signals()}
    return any(id(frame.f_code) in codes for frame, _ in traceback.walk_stack(inspect.currentframe()))


def _get_code(handler: Any) -> Any:
    """Return the code of a function, a method, a `partial` or a callable object; else None."""
    function = handler.func if isinstance(handler, partial) else handler
    return getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
