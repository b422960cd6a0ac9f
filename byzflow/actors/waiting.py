"""The order in which waiting calls get a worker or a thread: by arrival, but a graph finishes what it has begun.

Only the order changes, and no call is held back from a free worker. Steps that wait for each other thus still run.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import OrderedDict
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

Priority = tuple[int, ...]
STEP_PRIORITY: ContextVar[Priority] = ContextVar("byzflow_step_priority", default=())
"""The priority of the graph step that makes a call, the lowest first. It is empty outside of graphs."""
_arrivals = count()
_thread_queues: WeakKeyDictionary[Any, WaitingCalls] = WeakKeyDictionary()  # by loop, while a call goes to a thread


class WaitingCalls:
    """The futures of waiting calls, each with the affinity that it requires, or None. Belongs to one event loop."""

    def __init__(self) -> None:
        self.calls: OrderedDict[asyncio.Future[Any], tuple[Priority, str | None]] = OrderedDict()  # by arrival
        self._heaps: dict[str | None, list[tuple[Priority, int, asyncio.Future[Any]]]] = {}  # of those that may pass

    def __len__(self) -> int:
        return len(self.calls)

    async def wait(self, fn: Any, affinity: str | None, release: Callable[[Any], object]) -> Any:
        """Return what `grant` gives to this call of `fn`. If the caller is cancelled just then, `release` gets it."""
        future = asyncio.get_running_loop().create_future()
        priority = STEP_PRIORITY.get()
        self.calls[future] = priority, affinity
        if priority and not _may_wait_for_others(fn):
            heappush(self._heaps.setdefault(affinity, []), (priority, next(_arrivals), future))
        try:
            return await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled() and future.exception() is None:
                release(future.result())
            raise
        finally:
            self.calls.pop(future, None)
            if not self.calls:
                self._heaps.clear()

    def grant(self, value: Any, fits: Callable[[str | None], bool] = lambda affinity: True) -> bool:
        """Give a value to the oldest call that fits, or to a step that may pass it. Return False if none fits."""
        fitting = (future for future, (_, affinity) in self.calls.items() if not future.done() and fits(affinity))
        chosen = next(fitting, None)
        if chosen is None:
            return False
        priority = self.calls[chosen][0]
        for affinity, heap in self._heaps.items():
            while heap and heap[0][2].done():
                heappop(heap)
            if heap and heap[0][0] < priority and fits(affinity):
                priority, _, chosen = heap[0]
        del self.calls[chosen]
        chosen.set_result(value)
        return True


async def start_in_thread(fn: Any, call: Callable[[], Any]) -> asyncio.Future[Any]:
    """Start a call of `fn` in a thread. The executor gets one at a time, because it serves them by arrival."""
    loop = asyncio.get_running_loop()
    turn = loop.create_future()  # ends when the call has begun, or has failed to

    def admit_next(_: object) -> None:
        if not _thread_queues[loop].grant(None):
            del _thread_queues[loop]

    def run() -> Any:
        loop.call_soon_threadsafe(turn.cancel)
        return call()

    if loop in _thread_queues:
        await _thread_queues[loop].wait(fn, None, admit_next)
    _thread_queues.setdefault(loop, WaitingCalls())
    turn.add_done_callback(admit_next)
    thread_call = asyncio.ensure_future(asyncio.to_thread(run))
    thread_call.add_done_callback(lambda _: turn.cancel())
    return thread_call


def _may_wait_for_others(fn: Any) -> bool:
    """Return whether a function is a coroutine, or uses channels. It must not take the worker of an earlier call."""
    while isinstance(fn, partial):
        fn = fn.func
    if not inspect.isroutine(fn) and callable(fn):
        fn = type(fn).__call__
    names = getattr(getattr(fn, "__code__", None), "co_names", ())
    return inspect.iscoroutinefunction(fn) or "here" in names or "run_blocking" in names
