"""Train runs of a sweep: on workers, and into its store."""

from __future__ import annotations

import asyncio
import logging
import re
import time
import warnings
from collections.abc import Callable, Coroutine, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from math import ceil
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar

import torch

from byzflow.actors.calls import await_shielded, task_group
from byzflow.actors.cuda import MAX_JOBS_ON_GPU
from byzflow.actors.data_folders import get_data_folders, is_inside, require_readable
from byzflow.actors.pool import ActorPool, ActorPoolConfig
from byzflow.actors.schemes import resolve
from byzflow.actors.subtask import Pool, SubTask, Tasks
from byzflow.common.blocking import run_blocking
from byzflow.common.devices import AUTO, CPU
from byzflow.common.system import count_processors
from byzflow.config import schemas
from byzflow.config.config import Config, Note, is_data_path
from byzflow.config.device import KEY, choose_configured_device, describe_choice, get_device_kind, use_reserved_gpu
from byzflow.config.sections import DATA_SETS
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ActorError, SpecError, WorkerDied, format_error
from byzflow.experiments import fleet
from byzflow.experiments.data_digests import DataDigests
from byzflow.experiments.identity import build_stored_config, extract_settings
from byzflow.experiments.plan import PlannedRun
from byzflow.experiments.recording import record_rounds
from byzflow.experiments.store import MetricValue, Result, Store
from byzflow.federation.federation import Federation

T = TypeVar("T")
log = logging.getLogger("byzflow")
PlainResult = tuple[list[MetricValue], float, str]
"""A `Result` as plain data."""
CANCEL_GRACE_S = 0.5  # seconds in which results that are on their way still arrive when a sweep is stopped
GRAPH_WITH_ARGUMENTS = re.compile(r"[\w\s-]+(:[^/]*[\d.]|\([^/]*\))\s*")  # such as erdos_renyi:0.5, which has a suffix


async def run_sweep(
    runs: Sequence[PlannedRun],
    store: Store,
    on: str,
    jobs: int | None,
    on_result: Callable[[PlannedRun, Result], None],
    options: Mapping[str, Any] | None = None,
    *,
    note: Note = log.info,
) -> None:
    """Train `jobs` of these runs at a time, write each to the store as it ends, and then call `on_result`.

    `on` is the URL of the workers, and `options` are those of their backend. By default each core trains a run, and
    a GPU up to `MAX_JOBS_ON_GPU`. All runs have the device of the first, and `note` is told which one that is.
    Raises SpecError before any run if the workers do not have it.
    """
    job = train_for_peer if on.startswith("tcp:") else train
    data_digests = DataDigests()

    def compute_digests(batch: Sequence[PlannedRun]) -> dict[str, str]:
        return {run.id: data_digests.compute(run.config) for run in batch}

    async def train_and_store(pool: Pool, batch: Sequence[PlannedRun], alone: bool = False) -> Sequence[PlannedRun]:
        """Train these runs, and write them. Return those that have to train alone."""
        digests = await asyncio.to_thread(compute_digests, batch)  # first, so that no finished run waits for them
        call = SubTask(job, ([run.config.on_device(device).as_dict() for run in batch], alone), max_retries=1)
        try:
            replies: list[PlainResult | None] = await pool.run_subtask(call)
        except WorkerDied as error:
            replies = [([], 0.0, format_error(error))] * len(batch)
        results = []
        for run, reply in zip(batch, replies, strict=True):
            if reply is not None:
                results.append((run, Result(*reply, data_digest=digests[run.id])))
        rows = [(run.id, build_stored_config(run.config), result) for run, result in results]
        await asyncio.to_thread(store.add, rows)  # it may wait for a lock, and an interrupt does not reach it there
        for run, result in results:
            on_result(run, result)
        return [run for run, reply in zip(batch, replies, strict=True) if reply is None]

    async def train_batches(pool: Pool, pending: Iterator[Sequence[PlannedRun]]) -> None:
        for batch in pending:
            for run in await await_with_grace(train_and_store(pool, batch)):
                await await_with_grace(train_and_store(pool, [run], alone=True))

    if not runs:
        return
    first = _place_on_workers(runs[0].config, on, options or {})
    device, is_remote = first.training.device, on.startswith(("ray:", "tcp:"))
    if jobs is None and not is_remote and choose_configured_device(first) != CPU:
        jobs = min(count_processors(), MAX_JOBS_ON_GPU)
    async with await start_pool(on, jobs, len(runs), options or {}) as pool, task_group() as group:
        if device is not None and on.startswith("tcp:"):  # such a worker offers nothing but training
            note(f"the other machine chooses its device ({KEY} = {device})")
        elif device is not None:
            note(await pool.run_subtask(SubTask(describe_choice, (first,), max_retries=1)))
        jobs = min(pool.size, len(runs))
        pending = batch_runs(runs, jobs)  # one iterator for all workers: each run is drawn once
        for _ in range(jobs):
            group.create_task(train_batches(pool, pending))


def _place_on_workers(config: Config, on: str, options: Mapping[str, Any]) -> Config:
    """Return a run with the device for these workers. Raises SpecError if Ray would hide the GPU that it names."""
    if options.get("num_gpus") or on.startswith("cuda:"):
        return use_reserved_gpu(config, "--need GPU" if options.get("num_gpus") else f"--on {on}")
    if on.startswith("ray:") and not options.get("resources") and get_device_kind(config) not in (AUTO, CPU.type):
        raise SpecError(f"{KEY}: Ray gives {config.training.device} only to runs that reserve it: add --need GPU=0.5")
    return config


async def await_with_grace(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine, which goes on for `CANCEL_GRACE_S` seconds when this call is cancelled.

    It is not awaited after that: a busy worker ignores cancellation, and ends with its pool.
    """
    task = asyncio.create_task(work)
    try:
        return await await_shielded(task)
    except asyncio.CancelledError:
        await asyncio.wait([task], timeout=CANCEL_GRACE_S)
        task.cancel()
        raise


async def start_pool(on: str, jobs: int | None, max_workers: int, options: Mapping[str, Any]) -> Tasks:
    """Start at most `max_workers` workers. A scheduler needs none. Where no process can start, they are threads."""
    if (tasks := resolve(on, **options).tasks(jobs)) is not None:
        return tasks
    jobs = min(jobs or count_processors(), max_workers)
    pool = ActorPool(ActorPoolConfig(on, jobs, options=dict(options)))
    try:
        await pool.start()
    except (ActorError, OSError) as error:
        if on.partition(":")[0] != "process":
            raise
        log.warning("no worker process starts (%s): the runs train on threads of this one", format_error(error))
        pool = ActorPool(ActorPoolConfig("thread:", jobs))
    return pool


def batch_runs(runs: Sequence[PlannedRun], jobs: int) -> Iterator[Sequence[PlannedRun]]:
    """Yield the runs that one call trains: a fleet, or one that trains alone."""
    kinds: dict[Hashable, list[PlannedRun]] = {}
    for run in runs:
        kinds.setdefault(fleet.get_fleet_key(run.config) or run.id, []).append(run)
    for group in kinds.values():
        group.sort(key=_get_sharing_key)
        size = min(fleet.MAX_FLEET_RUNS, ceil(len(group) / jobs))
        yield from (group[start : start + size] for start in range(0, len(group), size))


def _get_sharing_key(run: PlannedRun) -> tuple[str, ...]:
    """Return the settings by which runs are sorted: a fleet is faster if its runs share them."""
    config = run.config
    return str(config.aggregation.aggregator), str(config.nodes.byzantine), str(config.attack.name)


def train(configs: Sequence[Mapping[str, Any]], alone: bool = False) -> list[PlainResult | None]:
    """Train these runs, given as plain data, and return their results; None for one that has to train alone."""
    torch.set_num_threads(1)  # a worker a core
    with _SUPPRESS_WARNINGS:
        parsed = [convert_to_struct(config, Config, "run") for config in configs]
        choose_configured_device(parsed[0])  # a missing device ends the sweep, and is no result of a run
        if alone or fleet.get_fleet_key(parsed[0]) is None:
            return [_train_alone(config) for config in parsed]
        start_s = time.process_time()
        results = fleet.train_fleets(parsed)
        seconds = (time.process_time() - start_s) / len(results)
        return [None if metrics is None else (metrics, seconds, "") for metrics in results]


class _WarningSuppressor:
    """Hides the warnings of single runs, also on several threads at a time: a sweep compares their results."""

    def __init__(self) -> None:
        self._lock, self._depth, self._exit_stack = Lock(), 0, ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            self._depth += 1
            if self._depth == 1:
                self._exit_stack.enter_context(warnings.catch_warnings())
                warnings.simplefilter("ignore")
                self._exit_stack.callback(log.setLevel, log.level)
                log.setLevel(logging.ERROR)

    def __exit__(self, *exc_info: object) -> None:
        with self._lock:
            self._depth -= 1
            if not self._depth:
                self._exit_stack.close()


_SUPPRESS_WARNINGS = _WarningSuppressor()


def train_for_peer(configs: Sequence[Mapping[str, Any]], alone: bool = False) -> list[PlainResult | None]:
    """Call `train` for another machine, which may name no code of this one, and no place to write to.

    Raises SpecError if a run names code, or a file outside the data folders of the server.
    """
    parsed = [convert_to_struct(config, Config, "run") for config in configs]
    for config in parsed:
        has_user_code = ":" in config.model.name or ":" in config.data.name or config.federation.program is not None
        if has_user_code or schemas.find_schema(config).make not in schemas.BUILT_IN:
            raise SpecError("another machine runs no model, data loader, program or schema of yours: use --on process:")
    settings = [extract_settings(config) for config in parsed]
    for table, config in zip(settings, parsed, strict=True):
        table["training"]["device"] = config.training.device
        if (folders := get_data_folders()) is not None:
            _confine_paths(table, folders)
    return train(settings, alone)


def _confine_paths(settings: dict[str, Any], folders: tuple[str, ...]) -> None:
    """Replace each path of `extract_settings` by a checked one. Raises SpecError for one outside the folders."""
    data, graph = settings["data"], settings["federation"]["topology"]
    name, data_set = data["name"], data["name"].replace("-", "").lower()
    is_path = data_set not in DATA_SETS or (is_inside(name, folders) and is_data_path(name))
    data["name"] = require_readable("data.name", name, folders) if is_path else data_set  # no folder has this spelling
    if not is_path and data_set not in ("digits", "synthetic", "mnist1d"):  # only these need no files
        data["root"] = require_readable("data.root", Config().data.root, folders)
    if data["description"] is not None:
        data["description"] = require_readable("data.description", data["description"], folders)
    if Path(graph).suffix and (not GRAPH_WITH_ARGUMENTS.fullmatch(graph) or Path(graph).is_file()):
        settings["federation"]["topology"] = require_readable("federation.topology", graph, folders)


def _train_alone(config: Config) -> PlainResult:
    """Train one run as a federation."""
    start_s = time.process_time()

    async def run_federation() -> list[MetricValue]:
        federation = schemas.find_schema(config)(config)
        assert isinstance(federation, Federation)
        run = federation.state.run
        if run.solver is not None:  # a sweep stores no coefficients, and probes would disturb its curves
            run.solver = replace(run.solver, probes_plain_fit=False)
        async with federation:
            return await record_rounds(federation, config)

    try:
        metrics = run_blocking(run_federation())
    except Exception as error:  # of an attack, a model or a plugin: the other runs go on
        return [], time.process_time() - start_s, format_error(error)
    return metrics, time.process_time() - start_s, ""
