"""Workers of a DataLoader that outlive SIGTERM and SLURM's signal, so that their rank can end its step and save.

torchrun and schedulers signal all processes of a job. If a worker dies of that, torch raises at any line of its rank.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Callable
from functools import partial
from multiprocessing.util import Finalize
from typing import Any

from torch.utils.data import DataLoader


class WorkerShield:
    """Lets the workers that start before `release` ignore SIGTERM until then, and SLURM's signal for good."""

    def __init__(self, requeue_signal: int | None = None) -> None:
        self._ignored = [] if requeue_signal is None else [requeue_signal]
        self._is_needed: Any = None  # a flag in shared memory, from the first worker on
        self._clear_flag: Callable[[], Any] | None = None
        self._iterate = iterate = DataLoader.__iter__

        def iterate_shielded(loader: Any) -> Any:
            if not loader.num_workers or not hasattr(signal, "pthread_sigmask"):
                return iterate(loader)
            return self._start_workers(loader)

        DataLoader.__iter__ = iterate_shielded  # type: ignore[method-assign]

    def release(self) -> None:
        DataLoader.__iter__ = self._iterate  # type: ignore[method-assign]
        if self._clear_flag is not None:
            self._clear_flag()

    def _start_workers(self, loader: Any) -> Any:
        if self._is_needed is None:
            self._is_needed = multiprocessing.RawValue("b", 1)
            # Also at exit, where multiprocessing ends the workers by SIGTERM and waits for them
            self._clear_flag = Finalize(None, setattr, (self._is_needed, "value", 0), exitpriority=0)
        # A worker inherits the mask, which protects it until it has its handler. A fork server would keep it for ever.
        has_server = (loader.multiprocessing_context or multiprocessing).get_start_method() == "forkserver"
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [] if has_server else [signal.SIGTERM, *self._ignored])
        initialize = loader.worker_init_fn
        loader.worker_init_fn = partial(_initialize_worker, self._is_needed, self._ignored, initialize)
        try:
            return self._iterate(loader)
        finally:
            loader.worker_init_fn = initialize
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _initialize_worker(
    is_needed: Any, ignored: list[int], initialize: Callable[[int], None] | None, worker_id: int
) -> None:
    parent = os.getppid()

    def exit_unless_needed(*_: Any) -> None:
        if not is_needed.value or os.getppid() != parent:
            os._exit(0)

    signal.signal(signal.SIGTERM, exit_unless_needed)
    for number in ignored:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM, *ignored])
    if initialize is not None:
        initialize(worker_id)
