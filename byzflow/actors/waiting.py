"""The order in which waiting calls get a worker or a thread.

Calls go by arrival. Only a graph that holds too much memory lets its own steps overtake each other.
"""

import asyncio
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection
from contextvars import ContextVar, copy_context
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

Affinity = str | None  # what a call requires of its worker; None fits all
Priority = tuple[int, int]  # the lowest goes first


class GraphRun:
    """What the queues know about one run of a graph."""

    def __init__(self) -> None:
        self.is_short_of_memory = False
        self.heaps: dict[tuple[WaitingCalls, Affinity], list[_Call]] = defaultdict(list)
        """The run's calls in each queue, by priority. One that waits no longer stays until it reaches the top."""
        self.waiting_steps: Counter[str] = Counter()
        """The number of calls that each step has in the queues."""


class Step(NamedTuple):
    run: GraphRun
    name: str
    priority: Priority


CURRENT_STEP: ContextVar[Step] = ContextVar("byzflow_step")
"""The step of a graph that makes a call."""
_NO_STEP = Step(GraphRun(), "", (0, 0))


class _Call(NamedTuple):
    priority: Priority
    arrival: int
    step: Step
    future: asyncio.Future[Any]


class WaitingCalls:
    """Calls that wait for a worker or a thread. Belongs to one event loop."""

    def __init__(self) -> None:
        self._arrivals = count()
        self._queues: dict[Affinity, OrderedDict[int, _Call]] = defaultdict(OrderedDict)  # by arrival

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    async def wait(self, affinity: Affinity, give_back: Callable[[Any], object], may_overtake: bool = True) -> Any:
        """Return what `grant` gives to this call. If the caller is cancelled just then, `give_back` gets it."""
        step = CURRENT_STEP.get(_NO_STEP)
        future = asyncio.get_running_loop().create_future()
        call = _Call(step.priority, next(self._arrivals), step, future)
        self._queues[affinity][call.arrival] = call
        if may_overtake and step is not _NO_STEP:
            heappush(step.run.heaps[self, affinity], call)
        step.run.waiting_steps[step.name] += 1
        try:
            return await future
        except asyncio.CancelledError:
            if not future.cancelled():
                give_back(future.result())
            raise
        finally:
            step.run.waiting_steps[step.name] -= 1
            self._queues[affinity].pop(call.arrival, None)

    def grant(self, value: Any, affinities: Collection[Affinity] = (None,)) -> bool:
        """Give a value to the next call with one of these affinities. Return False if none waits."""
        heads = [call for call in map(self._find_oldest, affinities) if call is not None]
        if not heads:
            return False
        chosen = min(heads, key=lambda call: call.arrival)
        run = chosen.step.run
        if run.is_short_of_memory:
            for affinity in affinities:
                heap = run.heaps[self, affinity]
                while heap and heap[0].future.done():
                    heappop(heap)
                if heap and heap[0] < chosen:
                    chosen = heap[0]
        chosen.future.set_result(value)
        return True

    def dismiss(self, is_hopeless: Callable[[Affinity], bool]) -> None:
        """Give None to all calls whose affinity is hopeless."""
        for affinity in filter(is_hopeless, self._queues):
            while call := self._find_oldest(affinity):
                call.future.set_result(None)

    def _find_oldest(self, affinity: Affinity) -> _Call | None:
        queue = self._queues.get(affinity)
        while queue:
            call = next(iter(queue.values()))
            if not call.future.done():
                return call
            del queue[call.arrival]
        return None


class _ThreadQueue:
    """Hands calls to the loop's executor. That serves by arrival, so it gets the next only when the last has begun."""

    def __init__(self) -> None:
        self._waiting = WaitingCalls()
        self._ticket: object | None = None  # of the call that goes to the executor now

    async def start(self, call: Callable[[], Any]) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        if self._ticket is None:
            ticket = self._ticket = object()
        else:
            ticket = await self._waiting.wait(None, self._admit_next)

        def run() -> Any:
            loop.call_soon_threadsafe(self._admit_next, ticket)
            return call()

        thread_call = loop.run_in_executor(None, copy_context().run, run)
        thread_call.add_done_callback(lambda _: self._admit_next(ticket))  # it may end before it has begun
        return thread_call

    def _admit_next(self, used_ticket: object) -> None:
        if used_ticket is self._ticket:
            ticket = object()
            self._ticket = ticket if self._waiting.grant(ticket) else None


_thread_queues: WeakKeyDictionary[asyncio.AbstractEventLoop, _ThreadQueue] = WeakKeyDictionary()


async def start_in_thread(call: Callable[[], Any]) -> asyncio.Future[Any]:
    """Wait for a call's turn, start it in a thread, and return its future."""
    loop = asyncio.get_running_loop()
    if loop not in _thread_queues:
        _thread_queues[loop] = _ThreadQueue()
    return await _thread_queues[loop].start(call)
