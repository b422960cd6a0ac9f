"""A clock for deadlines within one event loop. Computing takes no time on it, so a stall changes no result."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _VirtualTimeSelector(selectors.DefaultSelector):
    """Lets the time pass at once instead of waiting for it."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now += (timeout or 0.0) + 1e-9
        return super().select(0)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer. It waits for no thread, socket or process."""

    def __init__(self) -> None:
        self._selected = _VirtualTimeSelector()
        super().__init__(self._selected)
        self.was_called_by_thread = False

    def time(self) -> float:
        return self._selected.now

    def call_soon_threadsafe(self, *args: Any, **kwargs: Any) -> asyncio.Handle:
        self.was_called_by_thread = True
        return super().call_soon_threadsafe(*args, **kwargs)


def run_in_virtual_time(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Do what `asyncio.run` does, on a `VirtualTimeLoop`."""
    loop = VirtualTimeLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(coroutine)
        assert not loop.was_called_by_thread, "a thread races with the virtual clock: use asyncio.run and events"
    return result
