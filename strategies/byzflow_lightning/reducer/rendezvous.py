"""Find out whether all ranks have reached a call, before a collective operation that would wait for a missing one."""

from __future__ import annotations

import inspect
import time

import torch.distributed as dist

TIMEOUT_S = 15.0
MAX_POLL_INTERVAL_S = 0.1


def wait_for_ranks(key: str, n: int) -> bool:
    """Return whether n ranks call this with a new key within `TIMEOUT_S`. All callers get the same answer."""
    store = dist.distributed_c10d._get_default_store()
    if store.add(f"{key}/count", 1) == n:
        return bool(store.compare_set(key, "", "all") == b"all")
    deadline, interval = time.monotonic() + TIMEOUT_S, 0.001
    while not store.check([key]) and time.monotonic() < deadline:
        time.sleep(interval)
        interval = min(1.5 * interval, MAX_POLL_INTERVAL_S)
    return bool(store.compare_set(key, "", "some") == b"all")  # the first rank that writes the key decides


def is_in_signal_handler() -> bool:
    """Return whether a signal has interrupted the program, and so each rank may be anywhere in its step.

    Python calls a handler with the interrupted frame, which is also the frame of its caller.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_back is not None:
        names, varargs, _, values = inspect.getargvalues(frame)
        rest = values.get(varargs) if varargs else ()
        arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
        if any(argument is frame.f_back for argument in arguments):
            return True
        frame = frame.f_back
    return False
