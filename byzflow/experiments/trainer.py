"""Train runs of a sweep: on workers, and into its store."""

from __future__ import annotations

import asyncio
import logging
import time
import warnings
from collections.abc import Callable, Coroutine, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from math import ceil
from threading import Lock
from typing import Any, TypeVar

import torch

from byzflow.actors.backend import make_task_pool
from byzflow.actors.calls import task_group
from byzflow.actors.pool import ActorPool, ActorPoolConfig
from byzflow.actors.schemes import resolve
from byzflow.actors.subtask import Pool, SubTask, Tasks
from byzflow.common.system import processors
from byzflow.config import schemas
from byzflow.config.config import Config
from byzflow.config.typed_file import typed
from byzflow.errors import ActorError, SpecError, WorkerDied, one_line
from byzflow.experiments import fleet
from byzflow.experiments.identity import content, told
from byzflow.experiments.plan import Planned
from byzflow.experiments.recording import record_rounds
from byzflow.experiments.store import Result, Store, Value
from byzflow.federation.federation import Federation

T = TypeVar("T")
log = logging.getLogger("byzflow")
Told = tuple[list[Value], float, str]
"""A `Result` as plain data."""
LAST = 0.5  # seconds in which results that are on their way still arrive when a sweep is stopped


async def sweep(
    runs: Sequence[Planned],
    store: Store,
    on: str,
    jobs: int | None,
    done: Callable[[Planned, Result], None],
    options: Mapping[str, Any] | None = None,
) -> None:
    """Train `jobs` of these runs at a time, write each to the store as it ends, and then call `done`.

    `on` is the URL of the workers, and `options` are those of their backend. By default each core trains a run.
    """
    job = train_for_peer if on.startswith("tcp:") else train

    async def trained(pool: Pool, batch: Sequence[Planned], alone: bool = False) -> Sequence[Planned]:
        """Train these runs, and write them. Return those that have to train alone."""
        call = SubTask(job, ([run.config.as_dict() for run in batch], alone), max_retries=1)
        try:
            found: list[Told | None] = await pool.run_subtask(call)
        except WorkerDied as error:
            found = [([], 0.0, one_line(error))] * len(batch)
        results = [(run, Result(*each)) for run, each in zip(batch, found, strict=True) if each is not None]
        rows = [(run.id, told(run.config), result) for run, result in results]
        await asyncio.to_thread(store.add, rows)  # it may wait for a lock, and an interrupt does not reach it there
        for run, result in results:
            done(run, result)
        return [run for run, each in zip(batch, found, strict=True) if each is None]

    async def serve(pool: Pool, waiting: Iterator[Sequence[Planned]]) -> None:
        for batch in waiting:
            for run in await to_the_end(trained(pool, batch)):
                await to_the_end(trained(pool, [run], alone=True))

    if not runs:
        return
    async with await _pool(on, jobs, len(runs), options or {}) as pool, task_group() as group:
        jobs = min(pool.size, len(runs))
        waiting = batches(runs, jobs)  # one iterator for all workers: each run is drawn once
        for _ in range(jobs):
            group.create_task(serve(pool, waiting))


async def to_the_end(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine, which goes on for LAST seconds when this call is cancelled.

    It is not awaited after that: a worker that computes hears no cancellation, and ends with its pool.
    """
    task = asyncio.create_task(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task], timeout=LAST)
        task.cancel()
        raise


async def _pool(on: str, jobs: int | None, most: int, options: Mapping[str, Any]) -> Tasks:
    """Start at most so many workers. A scheduler needs none. Where no process can start, they are threads."""
    if (tasks := make_task_pool(resolve(on, **options), jobs)) is not None:
        return tasks
    jobs = min(jobs or processors(), most)
    pool = ActorPool(ActorPoolConfig(on, jobs, options=dict(options)))
    try:
        await pool.start()
    except (ActorError, OSError) as error:
        if on.partition(":")[0] != "process":
            raise
        log.warning("no worker process starts (%s): the runs train on threads of this one", one_line(error))
        pool = ActorPool(ActorPoolConfig("thread:", jobs))
    return pool


def batches(runs: Sequence[Planned], jobs: int) -> Iterator[Sequence[Planned]]:
    """Yield the runs that one call trains: a fleet, or one that trains alone."""
    kinds: dict[Hashable, list[Planned]] = {}
    for run in runs:
        kinds.setdefault(fleet.kind(run.config) or run.id, []).append(run)
    for same in kinds.values():
        same.sort(key=_shared)
        size = min(fleet.MOST, ceil(len(same) / jobs))
        yield from (same[start : start + size] for start in range(0, len(same), size))


def _shared(run: Planned) -> tuple[str, ...]:
    """The parts of a configuration that take less time for all runs of a fleet at once."""
    config = run.config
    return str(config.aggregation.aggregator), str(config.nodes.byzantine), str(config.attack.name)


def train(configs: Sequence[Mapping[str, Any]], alone: bool = False) -> list[Told | None]:
    """Train these runs, given as plain data, and return their results; None for one that has to train alone."""
    torch.set_num_threads(1)  # a worker a core
    with QUIET:
        given = [typed(config, Config, "run") for config in configs]
        if alone or fleet.kind(given[0]) is None:
            return [_alone(config) for config in given]
        began = time.process_time()
        found = fleet.train(given)
        seconds = (time.process_time() - began) / len(found)
        return [None if metrics is None else (metrics, seconds, "") for metrics in found]


class _Quiet:
    """Hides the warnings of single runs, also on several threads at a time: a sweep compares their results."""

    def __init__(self) -> None:
        self._lock, self._inside, self._undo = Lock(), 0, ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            self._inside += 1
            if self._inside == 1:
                self._undo.enter_context(warnings.catch_warnings())
                warnings.simplefilter("ignore")
                self._undo.callback(log.setLevel, log.level)
                log.setLevel(logging.ERROR)

    def __exit__(self, *raised: object) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside:
                self._undo.close()


QUIET = _Quiet()


def train_for_peer(configs: Sequence[Mapping[str, Any]], alone: bool = False) -> list[Told | None]:
    """Return the same for another machine, which may name no code and no folder of this one.

    Raises SpecError if it does.
    """
    given = [typed(config, Config, "run") for config in configs]
    for config in given:
        own = ":" in config.model.name or config.federation.program is not None
        if own or schemas.of(config).make not in schemas.BUILT_IN:
            raise SpecError("another machine runs no model, program or schema of yours: use --on process:")
    return train([content(config) for config in given], alone)


def _alone(config: Config) -> Told:
    """Train one run as a federation."""
    began = time.process_time()

    async def whole() -> list[Value]:
        federation = schemas.of(config)(config)
        assert isinstance(federation, Federation)
        async with federation:
            return await record_rounds(federation, config)

    try:
        metrics = asyncio.run(whole())
    except Exception as error:  # of an attack, a model or a plugin: the other runs go on
        return [], time.process_time() - began, one_line(error)
    return metrics, time.process_time() - began, ""
