"""The order in which waiting calls get a worker or a thread: by arrival, but a graph finishes what it has begun.

Any step may wait for one that it has passed. So steps that pass hold at most half of the workers or threads.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from contextvars import ContextVar
from heapq import heappop, heappush
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

Rank = tuple[int, ...]  # the lowest goes first; it begins with the number of the graph's run
Heaps = dict[str | None, list[tuple[Rank, int, asyncio.Future[Any]]]]  # by affinity
STEP_RANKS: ContextVar[tuple[Rank, Rank]] = ContextVar("byzflow_step_ranks", default=((), ()))
"""The place in its graph and the priority of the step that makes a call. Both are empty outside of graphs."""
MAX_UNSORTED_CALLS = 16  # in so short a queue, passing saves little memory
_arrivals = count()
_thread_queues: WeakKeyDictionary[Any, WaitingCalls] = WeakKeyDictionary()  # by loop
_busy_loops: WeakSet[Any] = WeakSet()  # while a call goes to a thread


class WaitingCalls:
    """The futures of waiting calls, each with the affinity that it requires, or None. Belongs to one event loop."""

    def __init__(self) -> None:
        self.calls: OrderedDict[asyncio.Future[Any], tuple[Rank, Rank, str | None]] = OrderedDict()  # by arrival
        self.passed: set[Any] = set()  # the values that steps hold out of turn; the owner removes them
        self._by_place: Heaps = defaultdict(list)
        self._by_priority: Heaps = defaultdict(list)
        self._is_reordered = False

    async def wait(self, affinity: str | None, release: Callable[[Any], object], may_pass: bool = True) -> Any:
        """Return what `grant` gives to this call. If the caller is cancelled just then, `release` gets it."""
        future = asyncio.get_running_loop().create_future()
        place, priority = STEP_RANKS.get()
        self.calls[future] = place, priority, affinity
        by_place = self._by_place[affinity]  # the keys are the affinities of all calls
        if place:
            heappush(by_place, (place, next(_arrivals), future))
        if priority and may_pass:
            heappush(self._by_priority[affinity], (priority, next(_arrivals), future))
        try:
            return await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled() and future.exception() is None:
                release(future.result())
            raise
        finally:
            self.calls.pop(future, None)
            if not self.calls:
                self._by_place.clear()
                self._by_priority.clear()
                self._is_reordered = False

    def grant(self, value: Any, fits: Callable[[str | None], bool], can_spare: Callable[[str | None], bool]) -> bool:
        """Give a value to the next call that fits, or return False. A step passes if each affinity can spare it."""
        chosen = next((call for call, (*_, affinity) in self.calls.items() if not call.done() and fits(affinity)), None)
        if chosen is None:
            return False
        place, first = _find_first(self._by_place, fits)
        if self._is_reordered and first and place[:1] == self.calls[chosen][0][:1]:
            chosen = first  # the successors of steps that passed have arrived before their turn
        priority, urgent = _find_first(self._by_priority, fits)
        may_pass = urgent and priority < self.calls[chosen][1] and len(self.calls) > MAX_UNSORTED_CALLS
        if may_pass and all(map(can_spare, filter(fits, self._by_place))):
            chosen, self._is_reordered = urgent, True
            self.passed.add(value)
        del self.calls[chosen]
        chosen.set_result(value)
        return True


def _find_first(heaps: Heaps, fits: Callable[[str | None], bool]) -> tuple[Rank, Any]:
    for heap in heaps.values():
        while heap and heap[0][2].done():
            heappop(heap)
    heads = (heap[0] for affinity, heap in heaps.items() if heap and fits(affinity))
    rank, _, future = min(heads, default=((), 0, None))
    return rank, future


async def start_in_thread(call: Callable[[], Any]) -> asyncio.Future[Any]:
    """Start a call in a thread. The executor gets one at a time, because it serves them by arrival."""
    loop = asyncio.get_running_loop()
    queue = _thread_queues.setdefault(loop, WaitingCalls())
    turn = loop.create_future()  # ends when the call has begun, or has failed to

    def admit_next(unused_ticket: object) -> None:
        queue.passed.discard(unused_ticket)
        threads = getattr(getattr(loop, "_default_executor", None), "_max_workers", 1)  # asyncio has no public way
        if not queue.grant(object(), lambda _: True, lambda _: len(queue.passed) < threads // 2):
            _busy_loops.remove(loop)

    def run() -> Any:
        loop.call_soon_threadsafe(turn.cancel)
        return call()

    ticket = await queue.wait(None, admit_next) if loop in _busy_loops else None
    _busy_loops.add(loop)
    turn.add_done_callback(admit_next)
    thread_call = asyncio.ensure_future(asyncio.to_thread(run))
    thread_call.add_done_callback(lambda _: turn.cancel())
    thread_call.add_done_callback(lambda _: queue.passed.discard(ticket))
    return thread_call
