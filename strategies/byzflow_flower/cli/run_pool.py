"""The independent runs of `byzflow demo` and `byzflow try`: one after the other here, or at once on a pool."""

import asyncio
import logging
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any, Protocol

from byzflow.actors.pool import ActorPool, ActorPoolConfig
from byzflow.actors.subtask import SubTask
from byzflow.common.blocking import BlockingLoop
from byzflow.errors import ActorError, ByzflowError, format_error

log = logging.getLogger("byzflow")
RoundCallback = Callable[[int, int], None]
"""Gets the number of a finished round, and the number of all rounds."""


@dataclass(frozen=True, eq=False)
class Run[T]:
    """One training run. `cost` is its expected duration, relative to the other runs."""

    attack: str
    aggregator: str
    train: Callable[[RoundCallback], T]
    cost: float = 1.0


class RunListener(Protocol):
    """Receives the progress of unfinished work."""

    def on_round(self, attack: str, aggregator: str, number: int, rounds: int) -> None:
        """Called when a run in this process has finished this round."""

    def on_pool_start(self, workers: int) -> None:
        """Called when the workers have started."""

    def on_pool_progress(self, share: float) -> None:
        """Called when the workers have finished this share of all work."""


@contextmanager
def start_runs[T](
    runs: Sequence[Run[T]], workers: ActorPoolConfig | None, listener: RunListener
) -> Iterator[Callable[[Run[T]], T]]:
    """Yield a function that waits for a run, and returns its result or raises its error.

    So the caller sees results, warnings and errors in its own order, with any number of workers. The end of the block
    stops all unfinished runs.
    """

    def train_here(run: Run[T]) -> T:
        return run.train(partial(listener.on_round, run.attack, run.aggregator))

    if workers is None:
        yield train_here
        return
    with closing(_RunPool(runs, workers, listener)) as pool, redirect_stdout(sys.stderr):  # Ray may print
        yield pool.wait_for_result if pool.start() else train_here


@dataclass
class _Report:
    """The result or the error of a run on a worker, with its warnings and its lines for the log."""

    result: Any = None
    error: str | None = None
    warnings: list[tuple[str, type[Warning]]] = field(default_factory=list)
    log_lines: list[tuple[int, str]] = field(default_factory=list)


def _train_on_worker(run: Run[Any]) -> _Report:
    report = _Report()
    handler = BufferingHandler(sys.maxsize)
    log.addHandler(handler)
    with warnings.catch_warnings(record=True) as caught:
        try:
            report.result = run.train(lambda number, rounds: None)
        except ByzflowError as error:  # the caller decides whether it ends the other runs
            report.error = str(error)
        finally:
            log.removeHandler(handler)
    report.warnings = [(str(warning.message), warning.category) for warning in caught]
    report.log_lines = [(record.levelno, record.getMessage()) for record in handler.buffer]
    return report


class _RunPool:
    """The runs as tasks of a pool. They are handed to workers only while the caller waits for a result."""

    def __init__(self, runs: Sequence[Run[Any]], workers: ActorPoolConfig, listener: RunListener) -> None:
        self._runs = runs
        self._workers = workers
        self._listener = listener
        self._pool = ActorPool(workers)
        self._loop = BlockingLoop()
        self._tasks: dict[Run[Any], asyncio.Task[_Report | Exception]] = {}
        self._finished_costs: list[float] = []

    def start(self) -> bool:
        """Start the workers. Return False, with a warning, if this machine starts no process."""
        try:
            self._loop.run(self._pool.start())
        except (ActorError, OSError) as error:
            if self._workers.backend != "process:":
                raise
            log.warning("no worker process starts (%s): the runs train in this one", format_error(error))
            return False
        self._listener.on_pool_start(self._pool.size)
        return True

    def wait_for_result(self, run: Run[Any]) -> Any:
        report = self._loop.run(self._wait_for_report(run))
        if isinstance(report, Exception):
            raise report
        for message, category in report.warnings:
            warnings.warn(message, category, stacklevel=1)
        for level, line in report.log_lines:
            log.log(level, "%s", line)
        if report.error is not None:
            raise ByzflowError(report.error)
        return report.result

    def close(self) -> None:
        with closing(self._loop):  # the pool first: a cancelled task leaves its worker running
            self._loop.run(self._pool.shutdown())

    async def _wait_for_report(self, run: Run[Any]) -> _Report | Exception:
        if not self._tasks:
            ordered = sorted(self._runs, key=lambda run: -run.cost)  # a long run at the end would leave workers idle
            self._tasks = {planned: asyncio.create_task(self._train(planned)) for planned in ordered}
        return await asyncio.shield(self._tasks[run])

    async def _train(self, run: Run[Any]) -> _Report | Exception:
        """Return the report, or the pool's error. That is not raised, because nobody waits for it after `close`."""
        subtask = SubTask(_train_on_worker, (run,), name=f"{run.attack} against {run.aggregator}")
        try:
            report: _Report = await self._pool.run_subtask(subtask)
        except Exception as error:
            return error
        self._finished_costs.append(run.cost)
        if len(self._finished_costs) >= self._pool.size:  # until then, most of the work done is in unfinished runs
            self._listener.on_pool_progress(sum(self._finished_costs) / sum(planned.cost for planned in self._runs))
        return report
