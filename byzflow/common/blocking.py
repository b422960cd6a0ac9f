"""Coroutines behind synchronous calls, also where an event loop is already running, as in a notebook."""

import asyncio
import signal
import threading
from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new event loop and return its result. Unlike `asyncio.run`, this works in a notebook.

    An event loop that is already running pauses until the call returns, so the coroutine must not use its pools or
    tasks. Ctrl-C cancels the coroutine, waits for its cleanup, and raises KeyboardInterrupt.
    """
    if find_running_loop() is None:
        return asyncio.run(coroutine)
    with closing(BlockingLoop()) as loop:
        return loop.run(coroutine)


class BlockingLoop:
    """An event loop that runs only during calls of `run`, and keeps its tasks and workers between them.

    It runs on the caller's thread. A helper thread could not be interrupted, and would lose what torch keeps per
    thread: the grad mode, autocast and the current device.
    """

    def __init__(self) -> None:
        # With a factory, the runner does not replace the thread's current event loop.
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        with pause_running_loop():
            return self._runner.run(coroutine)

    def close(self) -> None:
        """Cancel the remaining tasks, and wait for them."""
        with pause_running_loop():
            self._runner.close()


@contextmanager
def pause_running_loop() -> Iterator[None]:
    """Let another event loop run on this thread, by the hooks that asyncio exports for third-party loops and tasks."""
    loop = find_running_loop()
    if loop is None:
        yield
        return
    with ExitStack() as stack:
        task = asyncio.current_task()
        if task is not None:
            asyncio._leave_task(loop, task)
            stack.callback(asyncio._enter_task, loop, task)
        asyncio._set_running_loop(None)
        stack.callback(asyncio._set_running_loop, loop)
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and callable(signal.getsignal(signal.SIGINT)):
            # The handlers of asyncio and Jupyter only notify their own loop, which cannot react now.
            handler = signal.signal(signal.SIGINT, signal.default_int_handler)
            stack.callback(signal.signal, signal.SIGINT, handler)
        yield


def find_running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
