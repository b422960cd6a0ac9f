"""The cells of the benchmark that are left to train: on workers, and into a database."""

import asyncio
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any

import torch

from byzflow import __version__
from byzflow.actors.subtask import Pool, SubTask
from byzflow.aggregation.rules.stages import list_stages
from byzflow.benchmark.drawn.cases import is_catalogue_attack
from byzflow.benchmark.drawn.data import check_data
from byzflow.benchmark.drawn.results import Results, split_rule
from byzflow.benchmark.drawn.runner import Figures, run_cell
from byzflow.benchmark.drawn.tasks import Task, find_task
from byzflow.errors import DataError, NotEnoughSenders, WeakAttack, WorkerDied, format_error
from byzflow.experiments.identity import hash_module_source, hash_settings
from byzflow.experiments.store import Result, Run, Store
from byzflow.experiments.trainer import start_pool, train_each
from byzflow.operators import Attack, Operator
from byzflow.registry.plugins import GROUP, installed
from byzflow.registry.spec import parse_aggregator, parse_attack

Outcome = tuple[list[Any], float, str]
"""The figures of a cell, its CPU seconds, and its error, as plain data."""


@dataclass(frozen=True)
class Cell:
    """One run. `federation` is the name of its task, and `case` is a fault or an attack."""

    rule: str
    federation: str
    case: str

    @property
    def task(self) -> Task:
        return find_task(self.federation)

    def describe_run(self) -> dict[str, Any]:
        """Return the settings of the run. With another version or other code of a plugin, it is another run."""
        task = self.task
        settings = {"aggregator": self.rule, "federation": self.federation, "attack": self.case, "seed": task.seed}
        return settings | {"byzflow": __version__, "plugins": self.hash_plugins(), "task": asdict(task)}

    def compute_id(self) -> str:
        return hash_settings(self.describe_run())

    def hash_plugins(self) -> list[str]:
        """Return a digest of each module of another package that the cell runs."""
        attack = self.case if is_catalogue_attack(self.case) else ""
        return hash_plugins(split_rule(self.rule)[0], attack, self.task.f)


def can_attack(attack: Attack, honest: int) -> bool:
    """Return whether an attack gets enough updates beside so many honest clients."""
    if attack.knowledge != "omniscient":
        return attack.min_senders <= (attack.f if attack.knowledge == "colluders" else 1)
    try:
        with warnings.catch_warnings(action="ignore", category=WeakAttack):
            attack.check(honest)
    except NotEnoughSenders:
        return False
    return True


@cache
def hash_plugins(rule: str, attack: str, f: int) -> list[str]:
    """Return a digest of each module of another package in an aggregator and in an attack, which may be empty."""
    operators = [parse_aggregator(rule, f)]
    if attack:
        operators.append(parse_attack(attack, f=f))
    modules = {type(stage).__module__ for stage in list_stages(*operators) if _is_plugin(stage)}
    return sorted(map(hash_module_source, modules))


def _is_plugin(operator: Operator) -> bool:
    return installed().find(operator.name).package != GROUP


def find_missing_data(names: Iterable[str]) -> dict[str, list[str]]:
    """Return those of these tasks whose data are not on this machine, by the reason."""
    missing: dict[str, list[str]] = {}
    for name in names:
        try:
            check_data(find_task(name))
        except DataError as error:
            missing.setdefault(str(error), []).append(name)
    return missing


def is_known(cell: Cell, known: Results) -> bool:
    """Return whether the results that come with byzflow have this cell. A plugin may have taken one of its names."""
    return cell.case in known.get(cell.rule, {}).get(cell.federation, {}) and not cell.hash_plugins()


def read_finished_cells(store: Store, cells: Iterable[Cell]) -> dict[Cell, Figures]:
    """Return the figures of those of these cells that the database has."""
    stored = store.read_results()
    finished = {}
    for cell in cells:
        result = stored.get(cell.compute_id())
        if result is not None and not result.error:
            figures: dict[str, Any] = {name: value for _, name, value in result.metrics}
            finished[cell] = Figures(**figures)
    return finished


def _make_stored_run(cell: Cell, figures: Figures, seconds: float) -> Run:
    metrics = [(cell.task.rounds, name, value) for name, value in figures._asdict().items() if value is not None]
    return cell.compute_id(), cell.describe_run(), Result(metrics, seconds)


def train_cell(rule: str, federation: str, case: str) -> Outcome:
    """Train a cell on a worker. Another machine may call it: the arguments name no file and no code."""
    torch.set_num_threads(1)  # a worker a core
    torch.set_flush_denormal(True)
    start_s = time.process_time()
    try:
        spec, validation = split_rule(rule)
        figures = run_cell(find_task(federation), spec, case, validation)
    except Exception as error:  # of a plugin: the other cells go on
        return [], 0.0, format_error(error)
    finally:
        torch.set_flush_denormal(False)
    return [None if value is None else float(value) for value in figures], time.process_time() - start_s, ""


async def run_cells(
    cells: Sequence[Cell],
    store: Store,
    on_result: Callable[[Cell, Figures | str], None],
    on: str = "process:",
    jobs: int | None = None,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Train `jobs` cells at a time, and write each to the store. Then `on_result` gets its figures, or its error.

    `on` and `options` are as in `run_sweep`.
    """

    async def train_and_store(pool: Pool, cell: Cell) -> None:
        call = SubTask(train_cell, (cell.rule, cell.federation, cell.case), max_retries=1)
        try:
            values, seconds, error = await pool.run_subtask(call)
        except WorkerDied as death:
            values, seconds, error = [], 0.0, format_error(death)
        if error:
            on_result(cell, error)
            return
        figures = Figures(*values)
        await asyncio.to_thread(store.add, [_make_stored_run(cell, figures, seconds)])
        on_result(cell, figures)

    if cells:
        async with await start_pool(on, jobs, len(cells), options or {}) as pool:
            await train_each(pool, cells, train_and_store)


def add_cells(results: Results, finished: Mapping[Cell, Figures]) -> None:
    """Put the figures of finished cells into the results."""
    for cell, figures in finished.items():
        results.setdefault(cell.rule, {}).setdefault(cell.federation, {})[cell.case] = [figures]
