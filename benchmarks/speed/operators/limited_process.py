"""Runs a function in a fresh process, with a limit on its time and on its memory.

The processes are forked from a server that has imported everything and computed nothing: each starts at once, and
none has what another left in caches, heaps or thread pools.
"""

import multiprocessing
import os
import re
import resource
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS")
FLOWER = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
SHARE_OF_MEMORY = 0.9  # of what is free, that one process may take


class Outcome(NamedTuple):
    """What a function returned, or why it did not."""

    value: Any
    state: str  # "ok", "over", "does not fit", "not valid", "refused", "failed"
    detail: str = ""


class LimitedProcess:
    """Starts the processes. `threads` holds for every numerical library in them."""

    def __init__(self, threads: int, limit: float) -> None:
        self.threads, self.limit = threads, limit
        for name in THREAD_VARIABLES:
            os.environ[name] = str(threads)
        for name, value in FLOWER.items():
            os.environ.setdefault(name, value)
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["benchmarks.speed.operators.preload"])

    def run(self, function: Callable[..., Any], *arguments: Any, limit: float | None = None) -> Outcome:
        """function(*arguments), which must both be importable by name, within `limit` seconds."""
        limit = self.limit if limit is None else limit
        ours, theirs = self._context.Pipe(duplex=False)
        process = self._context.Process(target=_inside, args=(theirs, self.threads, function, arguments))
        process.start()
        theirs.close()
        try:
            if not ours.poll(limit):
                return Outcome(None, "over", f"over {limit:.0f} s")
            return Outcome(*ours.recv())
        except EOFError:
            process.join()
            if process.exitcode == -signal.SIGALRM:
                return Outcome(None, "over", f"over {self.limit:.0f} s")
            return Outcome(None, "does not fit", f"the process ended with code {process.exitcode}")
        finally:
            process.kill()
            process.join()
            ours.close()


@contextmanager
def alarm(seconds: float) -> Iterator[None]:
    """Ends this process if what is inside takes longer, also inside a library that hears no signals."""
    signal.setitimer(signal.ITIMER_REAL, seconds)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)


def _inside(answer: Connection, threads: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    import torch

    from byzflow.errors import LimitExceeded, NotEnoughSenders, SpecError

    torch.set_num_threads(threads)
    _limit_memory()
    try:
        answer.send((function(*arguments), "ok", ""))
    except MemoryError as error:
        answer.send((None, "does not fit", _needs(error)))
    except (NotEnoughSenders, SpecError) as error:
        answer.send((None, "not valid", str(error)))
    except LimitExceeded as error:
        answer.send((None, "refused", str(error)))
    except Exception as error:  # a peer may fail in any way
        state = "does not fit" if "alloc" in str(error).lower() else "failed"
        detail = _needs(error) if state == "does not fit" else f"{type(error).__name__}: {str(error)[:200]}"
        answer.send((None, state, detail))


def _limit_memory() -> None:
    """What does not fit must raise MemoryError, not push the machine into swap."""
    try:
        with open("/proc/meminfo") as lines:
            available = next(int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable"))
        with open("/proc/self/statm") as words:
            used = int(words.read().split()[0]) * resource.getpagesize()
    except OSError, StopIteration:
        return  # not Linux: no limit
    resource.setrlimit(resource.RLIMIT_AS, (used + int(SHARE_OF_MEMORY * available), resource.RLIM_INFINITY))


def _needs(error: BaseException) -> str:
    """The size that an allocator could not get, as it says itself."""
    text = str(error)
    if found := re.search(r"allocate (\d+) bytes", text):
        return f"{int(found[1]) / 2**30:.1f} GiB more"
    if found := re.search(r"allocate ([\d.]+ [KMGT]iB)", text):
        return f"{found[1]} more"
    return text[:200]
