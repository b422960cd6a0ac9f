"""The independent runs of `byzflow demo` and `byzflow try`: one after the other here, or as a graph on a pool."""

from __future__ import annotations

import asyncio
import logging
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any, Generic, Protocol, TypeVar

from byzflow.actors.pool import ActorPool, ActorPoolConfig
from byzflow.common.blocking import BlockingLoop
from byzflow.errors import ActorError, ByzflowError, format_error
from byzflow.graph import CallableOp, ComputationGraph, GraphBuilder, NodeScheduler

T = TypeVar("T")
log = logging.getLogger("byzflow")
RoundCallback = Callable[[int, int], None]
"""Gets the number of a finished round, and the number of all rounds."""


@dataclass(frozen=True, eq=False)
class Run(Generic[T]):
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
def start_runs(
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
    with closing(_RunGraph(runs, workers, listener)) as graph, redirect_stdout(sys.stderr):  # Ray may print
        yield graph.wait_for_result if graph.start() else train_here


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


class _RunGraph:
    """A graph with two steps for each run: one trains on the pool, and one stores the report here."""

    def __init__(self, runs: Sequence[Run[Any]], workers: ActorPoolConfig, listener: RunListener) -> None:
        self._runs = runs
        self._workers = workers
        self._listener = listener
        self._pool = ActorPool(workers)
        self._loop = BlockingLoop()
        self._reports: dict[Run[Any], _Report] = {}
        self._has_changed = asyncio.Event()
        self._task: asyncio.Task[Any] | None = None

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
        self._loop.run(self._wait_for_report(run))
        report = self._reports[run]
        for message, category in report.warnings:
            warnings.warn(message, category, stacklevel=1)
        for level, line in report.log_lines:
            log.log(level, "%s", line)
        if report.error is not None:
            raise ByzflowError(report.error)
        return report.result

    def close(self) -> None:
        with closing(self._loop):  # the pool first: a cancelled graph would wait for its running steps
            self._loop.run(self._pool.shutdown())

    async def _wait_for_report(self, run: Run[Any]) -> None:
        if self._task is None:
            self._task = asyncio.create_task(self._run_graph())
        while run not in self._reports:
            if self._task.done():
                raise self._task.result()
            self._has_changed.clear()
            await self._has_changed.wait()

    async def _run_graph(self) -> Exception | None:
        """Return the error that ended the graph. It is not raised, because nobody waits for it after `close`."""
        try:
            await NodeScheduler(self._build_graph(), pool=self._pool).run()
        except Exception as error:
            return error
        finally:
            self._has_changed.set()
        return None

    def _build_graph(self) -> ComputationGraph:
        builder = GraphBuilder()
        outputs = []
        for run in sorted(self._runs, key=lambda run: -run.cost):  # a long run at the end would leave workers idle
            training = CallableOp(partial(_train_on_worker, run), on_pool=True)
            training.name = f"{run.attack} against {run.aggregator}"
            outputs.append(builder.node(partial(self._store_report, run), report=builder.node(training)))
        return builder.build(*outputs)

    async def _store_report(self, run: Run[Any], report: _Report) -> None:
        self._reports[run] = report
        self._has_changed.set()
        if len(self._reports) >= self._pool.size:  # until then, most of the work done is in unfinished runs
            finished_cost = sum(finished.cost for finished in self._reports)
            self._listener.on_pool_progress(finished_cost / sum(planned.cost for planned in self._runs))
