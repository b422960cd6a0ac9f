"""Times the parts of each step on this rank, and finds the ranks that are slower than the others."""

import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch

from byzflow.common.arrays.numerics import select_lower_median

# The parts, in their order from one exchange of gradients to the next. A wait for other ranks is not compared.
HOOKS, DATA, FORWARD, BACKWARD, WAIT = range(5)
PART_NAMES = ("the optimizer and hooks", "data loading", "the forward pass", "the backward pass")
WINDOW_BATCHES = 25
POSTED_WINDOWS = 4
MAX_PENDING_BATCHES = 64  # that the host may be ahead of its device
# A slow part exceeds the median rank's by all of these, in so many windows in a row.
MIN_WINDOWS = 3
MIN_EXCESS_S = 0.01  # a busy host delays any rank by less
MIN_SHARE_OF_PART = 0.25
MIN_SHARE_OF_BATCH = 0.1
MIN_STANDARD_ERRORS = 3.0  # batches of unequal length vary by chance
Seconds = tuple[float, float, float, float, float]
MAX_PENDING_MARKS = 2048  # CUDA queues about a thousand operations
Mark = tuple[int, int]  # a place in a GPU's stream: the number of the batch, and of the mark within it


class Window(NamedTuple):
    """The mean seconds of each part in some batches, and the variance of these means."""

    number: int
    first_step: int
    last_step: int
    means: Seconds
    variances: Seconds


def summarize_batches(rows: Any) -> tuple[Seconds, Seconds]:
    table = np.sort(rows, axis=0)[:-1]  # the largest value may be a checkpoint
    return table.mean(0).tolist(), (table.var(0) / len(table)).tolist()


class StepTimer:
    """Reads the host's clock between the parts. On a GPU it records events, and reads them once they are complete."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = None if device.type == "cpu" else torch.get_device_module(device)
        self._marks: list[tuple[int, Any]] = []
        self._pending: deque[tuple[int, list[tuple[int, Any]]]] = deque(maxlen=MAX_PENDING_BATCHES)
        self._batches: list[tuple[int, list[float]]] = []
        self._window_count = 0
        self._events: deque[tuple[Mark, Any]] = deque(maxlen=MAX_PENDING_MARKS)
        self._mark: Mark = (0, 0)
        self._stream: Any = None  # of the training
        self.part = WAIT
        self.progress = 0
        self.windows: tuple[Window, ...] = ()

    def enter_part(self, part: int) -> None:
        self.part = part
        self.progress += 1
        mark = time.perf_counter() if self._module is None else self._record_mark()
        self._marks.append((part, mark))

    def _record_mark(self) -> Any:
        assert self._module is not None
        self._stream = self._module.current_stream(self._device)
        event = self._module.Event(enable_timing=True)
        event.record(self._stream)
        self._mark = (self._mark[0], self._mark[1] + 1)
        self._events.append((self._mark, event))
        return event

    def run_after_mark(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a method in which a GPU waits for others. A mark shows whether it has arrived, also for the gradient."""
        self._record_mark()
        result = method(*args, **kwargs)
        if isinstance(result, torch.Tensor) and result.requires_grad:
            result.register_hook(self._mark_gradient)  # type: ignore[no-untyped-call]
        return result

    def _mark_gradient(self, _: torch.Tensor) -> None:
        self._record_mark()

    def locate_device(self) -> tuple[Mark | None, Mark | None]:
        """Return the last mark that the GPU has passed, or None if it is idle, and the last one that it was sent."""
        events = tuple(self._events)
        if not events:
            return None, None
        with suppress(RuntimeError):  # a GPU with a lasting error answers nothing
            if not (self._stream.query() and events[-1][1].query()):
                return next((mark for mark, event in reversed(events) if event.query()), (0, 0)), events[-1][0]
        return None, events[-1][0]

    def run_part(self, part: int, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a method as a part, and then continue the outer part. After an error, the part stays."""
        outer = self.part
        if outer == DATA and part == FORWARD:
            outer = HOOKS
        self.enter_part(part)
        result = method(*args, **kwargs)
        self.enter_part(outer)
        return result

    def begin_batch(self) -> None:
        self._marks = []
        self._mark = (self._mark[0] + 1, 0)
        self.enter_part(DATA)

    def end_batch(self, step: int, is_typical: bool) -> None:
        self.enter_part(WAIT)
        if is_typical:
            self._pending.append((step, self._marks))
        self._marks = []
        while self._pending and (self._module is None or self._pending[0][1][-1][1].query()):
            with suppress(RuntimeError):  # an event within a CUDA graph has no time
                self._add_batch(*self._pending.popleft())

    def _add_batch(self, step: int, marks: list[tuple[int, Any]]) -> None:
        seconds = [0.0] * (WAIT + 1)
        for (part, start), (_, end) in pairwise(marks):
            seconds[part] += end - start if self._module is None else start.elapsed_time(end) / 1e3
        self._batches.append((step, seconds))
        if len(self._batches) < WINDOW_BATCHES:
            return
        steps, rows = zip(*self._batches, strict=True)
        self._window_count += 1
        window = Window(self._window_count, steps[0], steps[-1], *summarize_batches(rows))
        self.windows = (*self.windows, window)[-POSTED_WINDOWS:]
        self._batches = []


class SlowRanks:
    """Compares the windows that all ranks have posted. `delays` has a sentence for each rank that was slow."""

    def __init__(self, name_rank: Callable[[int], str]) -> None:
        self._name_rank = name_rank
        self._last_number = 0
        self._streaks: dict[tuple[int, int], tuple[int, int]] = {}  # rank and part -> slow windows, and first step
        self.delays: dict[int, str] = {}

    def add_posts(self, windows_by_rank: Mapping[int, tuple[Window, ...]]) -> None:
        tables = [{window.number: window for window in windows} for windows in windows_by_rank.values()]
        for number in sorted(tables[0])[-POSTED_WINDOWS:]:
            if number > self._last_number and all(number in table for table in tables):
                self._last_number = number
                self._compare_windows([table[number] for table in tables])

    def _compare_windows(self, windows: list[Window]) -> None:
        means = np.clip([window.means for window in windows], 0, 1e9)  # claims, in JSON, which has no NaN
        variances = np.clip([window.variances for window in windows], 0, 1e9)
        batch_s = float(np.median(means.sum(1)))
        means = means[:, :WAIT]
        usual = select_lower_median(means)
        ends = means.cumsum(1)
        # A part may hold a wait for another rank. It then takes longer, but ends no later than at the others.
        excess = np.minimum(means - usual, ends - select_lower_median(ends))
        limit = np.maximum(MIN_SHARE_OF_PART * usual, max(MIN_EXCESS_S, MIN_SHARE_OF_BATCH * batch_s))
        limit = np.maximum(limit, MIN_STANDARD_ERRORS * np.sqrt(2 * select_lower_median(variances[:, :WAIT])))
        earlier, self._streaks = self._streaks, {}
        is_slow = excess > limit
        for rank, part in np.argwhere(is_slow).tolist():
            count, first_step = earlier.get((rank, part), (0, windows[0].first_step))
            self._streaks[rank, part] = count + 1, first_step
            if count + 1 < MIN_WINDOWS:
                continue
            causes = [
                f"{PART_NAMES[k]} took {1e3 * means[rank, k]:,.0f} ms per batch, against {1e3 * usual[k]:,.0f}"
                for k in np.flatnonzero(is_slow[rank])
            ]
            share = min(1.0, excess[rank, is_slow[rank]].sum() / max(batch_s, MIN_EXCESS_S))
            self.delays[rank] = (
                f"Waiting for {self._name_rank(rank)} took {share:.0%} of the time in steps {first_step} to "
                f"{windows[0].last_step}: {', and '.join(causes)} on the median rank."
            )
