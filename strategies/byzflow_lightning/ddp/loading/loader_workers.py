"""Reports the death of a loader's worker when a batch is fetched, and nowhere else.

torch raises that error from a signal handler, so at any line of the rank, even amid an exchange with the other ranks.
And torchrun and schedulers send SIGTERM to all processes of a job: the rank must outlive its workers to save its step.
"""

import multiprocessing
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from byzflow.common.torch_internals import avoid_worker_lock, install_worker_check, raise_if_worker_died

MAX_DEAD_LOADERS = 1000  # torch reports one loader in each call
SIGNAL_WAIT_S = 1.0  # a scheduler may signal the workers before their rank
POLL_S = 0.01


def is_worker_death(error: BaseException) -> bool:
    return isinstance(error, RuntimeError) and re.match(r"DataLoader worker \(pid", str(error)) is not None


class WorkerWatch:
    """Watches the workers of one run. `is_stopping()` tells whether the rank has a signal to stop or to requeue."""

    def __init__(self, is_stopping: Callable[[], bool], requeue_signal: int | None) -> None:
        self.is_stopping = is_stopping
        self._requeue_signal = requeue_signal
        # Process -> torch's message of its death. A worker of a closed loader drops out, however it has ended.
        self._deaths: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self._death_at_stop = ""
        self._is_fetching = False

    def register_handlers(self, register_lightning_handlers: Callable[[], None]) -> None:
        """Add a handler of SIGCHLD to Lightning's handlers. Lightning restores the earlier ones after the run."""
        install_worker_check()  # else torch would later put its handler in front of ours
        register_lightning_handlers()
        if hasattr(signal, "SIGCHLD") and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGCHLD, partial(self._handle_child_exit, signal.getsignal(signal.SIGCHLD)))

    def _handle_child_exit(self, earlier_handler: Any, number: int, frame: Any) -> None:
        urgent_message = ""
        for _ in range(MAX_DEAD_LOADERS):
            try:
                raise_if_worker_died()
                if callable(earlier_handler):
                    earlier_handler(number, frame)
                break
            except RuntimeError as error:
                if not is_worker_death(error):
                    raise
                can_wait = self._record_death(str(error))
                if self._is_fetching or not can_wait:  # a fetch could wait for the rest of a batch for ever
                    urgent_message = str(error)
        if urgent_message:
            raise RuntimeError(urgent_message)

    def _record_death(self, message: str) -> bool:
        """Return whether the next fetch reports this death. It does not for a loader that a hook runs by itself."""
        if self.is_stopping():
            self._death_at_stop = message
            return True
        for worker in list(self._deaths):
            with suppress(ValueError):  # the program has closed this process
                if f"(pid {worker.pid})" in message:
                    self._deaths[worker] = message
                    return True
        return False

    def start_loader(self, loader: Any) -> Any:
        """Return `iter(loader)`. An error raised amid a fork would be lost, and leave Python's locks held."""
        with self.watch_new_workers():
            iterator = self._read(iter, loader, waits_for_workers=bool(getattr(loader, "persistent_workers", False)))
        avoid_worker_lock(iterator)
        return iterator

    def fetch_batch(self, iterator: Iterator[Any]) -> Any:
        """Return the next batch, or raise torch's error if a worker has died before or meanwhile."""
        return self._read(next, iterator, waits_for_workers=True)

    def _read(self, read: Callable[[Any], Any], source: Any, *, waits_for_workers: bool) -> Any:
        try:
            self._is_fetching = waits_for_workers
            for message in [self._death_at_stop, *self._deaths.values()]:
                if message:
                    raise RuntimeError(message)
            return read(source)
        finally:
            self._is_fetching = False

    @contextmanager
    def watch_new_workers(self) -> Iterator[None]:
        """Watch the workers that run after the block. New ones inherit a mask for SLURM's signal to requeue."""
        with ExitStack() as stack:
            if self._requeue_signal is not None:
                earlier_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [self._requeue_signal])
                stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, earlier_mask)
            yield
        for worker in multiprocessing.active_children():
            self._deaths.setdefault(worker, "")

    def is_caused_by_stop(self, error: Exception) -> bool:
        """Return whether the error of a fetch follows from a signal that stops the whole job."""
        deadline = time.monotonic() + SIGNAL_WAIT_S
        while is_worker_death(error) and not self.is_stopping() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return self.is_stopping()
