"""Train runs of a sweep: on workers, and into its store."""

import asyncio
import logging
import re
import time
import warnings
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from threading import Lock
from typing import Any

import torch

from byzflow.actors.calls import await_shielded, map_concurrently
from byzflow.actors.cuda import MAX_JOBS_ON_GPU
from byzflow.actors.data_folders import get_data_folders, is_inside, require_readable
from byzflow.actors.pool import ActorPool, ActorPoolConfig
from byzflow.actors.schemes import resolve
from byzflow.actors.subtask import Pool, SubTask, Tasks
from byzflow.common.blocking import run_blocking
from byzflow.common.devices import AUTO, CPU
from byzflow.common.system import count_processors
from byzflow.config import schemas
from byzflow.config.build import run_rounds
from byzflow.config.config import Config, Note, is_data_path
from byzflow.config.device import KEY, choose_configured_device, describe_choice, get_device_kind, use_reserved_gpu
from byzflow.config.sections import DATA_SETS
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ActorError, SpecError, WorkerDied, format_error
from byzflow.experiments.data_digests import DataDigests
from byzflow.experiments.identity import build_stored_config, extract_settings
from byzflow.experiments.plan import PlannedRun
from byzflow.experiments.store import MetricValue, Result, Store
from byzflow.federation.federation import Federation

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

    async def train_and_store(pool: Pool, run: PlannedRun) -> None:
        digest = await asyncio.to_thread(data_digests.compute, run.config)  # first, so that no finished run waits
        call = SubTask(job, (run.config.on_device(device).as_dict(),), max_retries=1)
        try:
            reply: PlainResult = await pool.run_subtask(call)
        except WorkerDied as error:
            reply = [], 0.0, format_error(error)
        result = Result(*reply, data_digest=digest)
        rows = [(run.id, build_stored_config(run.config), result)]
        await asyncio.to_thread(store.add, rows)  # it may wait for a lock, and an interrupt does not reach it there
        on_result(run, result)

    if not runs:
        return
    first = _place_on_workers(runs[0].config, on, options or {})
    device, is_remote = first.training.device, on.startswith(("ray:", "tcp:"))
    if jobs is None and not is_remote and choose_configured_device(first) != CPU:
        jobs = min(count_processors(), MAX_JOBS_ON_GPU)
    async with await start_pool(on, jobs, len(runs), options or {}) as pool:
        if device is not None and on.startswith("tcp:"):  # such a worker offers nothing but training
            note(f"the other machine chooses its device ({KEY} = {device})")
        elif device is not None:
            note(await pool.run_subtask(SubTask(describe_choice, (first,), max_retries=1)))
        await train_each(pool, runs, train_and_store)


def _place_on_workers(config: Config, on: str, options: Mapping[str, Any]) -> Config:
    """Return a run with the device for these workers. Raises SpecError if Ray would hide the GPU that it names."""
    if options.get("num_gpus") or on.startswith("cuda:"):
        return use_reserved_gpu(config, "--need GPU" if options.get("num_gpus") else f"--on {on}")
    if on.startswith("ray:") and not options.get("resources") and get_device_kind(config) not in (AUTO, CPU.type):
        raise SpecError(f"{KEY}: Ray gives {config.training.device} only to runs that reserve it: add --need GPU=0.5")
    return config


async def train_each[T](
    pool: Pool, runs: Sequence[T], train_run: Callable[[Pool, T], Coroutine[Any, Any, None]]
) -> None:
    """Call `train_run` for each run, as many at a time as the pool has workers."""
    await map_concurrently(lambda run: _await_with_grace(train_run(pool, run)), runs, min(pool.size, len(runs)))


async def _await_with_grace[T](work: Coroutine[Any, Any, T]) -> T:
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


def train(settings: Mapping[str, Any]) -> PlainResult:
    """Train one run, given as plain data, as a federation."""
    torch.set_num_threads(1)  # a worker a core
    with _SUPPRESS_WARNINGS:
        config = convert_to_struct(settings, Config, "run")
        choose_configured_device(config)  # a missing device ends the sweep, and is no result of a run
        start_s = time.process_time()
        try:
            metrics = run_blocking(_run_federation(config))
        except Exception as error:  # of an attack, a model or a plugin: the other runs go on
            return [], time.process_time() - start_s, format_error(error)
        return metrics, time.process_time() - start_s, ""


async def _run_federation(config: Config) -> list[MetricValue]:
    """Return the metrics to store: few of each evaluated round, and all of the last one.

    AUC, recalls and the metrics of sites in each round would take more time and space than the training.
    """
    federation = schemas.find_schema(config)(config)
    assert isinstance(federation, Federation)
    run = federation.state.run
    if run.solver is not None:  # a sweep stores no coefficients, and probes would disturb its curves
        run.solver = replace(run.solver, probes_plain_fit=False)
    values: list[MetricValue] = []
    last = config.federation.rounds
    async with federation:
        federation.observer.brief = last > 1
        async for report in run_rounds(federation, config):
            values += [(report.round + 1, name, value) for name, value in report.all_metrics().items()]
            federation.observer.brief = report.round + 2 < last
    return values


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


def train_for_peer(settings: Mapping[str, Any]) -> PlainResult:
    """Call `train` for another machine, which may name no code of this one, and no place to write to.

    Raises SpecError if a run names code, or a file outside the data folders of the server.
    """
    config = convert_to_struct(settings, Config, "run")
    has_user_code = ":" in config.model.name or ":" in config.data.name or config.federation.program is not None
    if has_user_code or schemas.find_schema(config).make not in schemas.BUILT_IN:
        raise SpecError("another machine runs no model, data loader, program or schema of yours: use --on process:")
    allowed = extract_settings(config)
    allowed["training"]["device"] = config.training.device
    if (folders := get_data_folders()) is not None:
        _confine_paths(allowed, folders)
    return train(allowed)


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
