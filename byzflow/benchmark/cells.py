"""The cells of the benchmark that are left to train: on workers, and into a database."""

from __future__ import annotations

import asyncio
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, ClassVar

import torch

from byzflow import __version__
from byzflow.actors.calls import task_group
from byzflow.actors.subtask import Pool, SubTask
from byzflow.aggregation.attack_extras import list_stages
from byzflow.aggregation.participation import count_required_participants
from byzflow.benchmark.drawn.data import check_data
from byzflow.benchmark.drawn.results import split_rule
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import find_task
from byzflow.benchmark.results import Results, list_cases
from byzflow.benchmark.tasks import CASES_WITHOUT_OPERATOR, FEDAVG, SEEDS, TASKS
from byzflow.benchmark.training import Accuracy, count_rounds, make_attack, make_operator, train_runs
from byzflow.errors import DataError, NotEnoughSenders, WeakAttack, WorkerDied, format_error
from byzflow.experiments.identity import hash_module_source, hash_settings
from byzflow.experiments.store import Result, Run, Store
from byzflow.experiments.trainer import await_with_grace, start_pool
from byzflow.operators import Attack, Operator
from byzflow.registry.plugins import GROUP, installed
from byzflow.registry.spec import parse_aggregator, parse_attack

Outcome = tuple[list[tuple[float | None, ...]], float, str]
"""The accuracies of a cell by seed, its CPU seconds, and its error, as plain data."""


@dataclass(frozen=True)
class Cell:
    """The runs of all seeds with one rule on one federation. `case` is an attack, or another case of `train_runs`."""

    rule: str
    federation: str
    case: str
    _figures: ClassVar[Any] = Accuracy  # the named tuple of one run

    @property
    def _seeds(self) -> Sequence[int]:
        return SEEDS

    @property
    def _rounds(self) -> int:
        return count_rounds(self.case)

    def describe_run(self, seed: int) -> dict[str, Any]:
        """Return the settings of one run. With another version or other code of a plugin, it is another run."""
        settings = {"aggregator": self.rule, "federation": self.federation, "attack": self.case, "seed": seed}
        return settings | {"byzflow": __version__, "plugins": self.hash_plugins()}

    def compute_id(self, seed: int) -> str:
        return hash_settings(self.describe_run(seed))

    def hash_plugins(self) -> list[str]:
        """Return a digest of each module of another package that the cell runs."""
        attack = "" if self.case in CASES_WITHOUT_OPERATOR else self.case
        return hash_plugins("mean" if self.rule == FEDAVG else self.rule, attack, TASKS[self.federation].f)

    def has_enough_sites(self) -> bool:
        """Return whether the federation has enough sites for the rule and the attack. Raises SpecError for others."""
        task = TASKS[self.federation]
        if count_required_participants(make_operator(self.rule, task.f), task.f) > task.n:
            return False
        if self.case in CASES_WITHOUT_OPERATOR:
            return True
        return can_attack(make_attack(self.case, task.f), task.n - task.f)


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
    """Return those of these federations or drawn tasks whose data are not on this machine, by the reason."""
    missing: dict[str, list[str]] = {}
    for name in names:
        try:
            if name in TASKS:
                TASKS[name].split.check_data()
            else:
                check_data(find_task(name))
        except DataError as error:
            missing.setdefault(str(error), []).append(name)
    return missing


def plan_cells(rules: Iterable[str], names: Sequence[str], has_long_runs: bool = False) -> list[Cell]:
    """Return the cells of these rules on each federation with enough sites. Raises SpecError for an invalid rule."""
    cells = []
    for rule in rules:
        for name in names:
            cells += [Cell(rule, name, case) for case in list_cases(rule, has_long_runs)]
    return [cell for cell in cells if cell.has_enough_sites()]


def plan_attack_cells(rules: Iterable[str], names: Sequence[str], attacks: Sequence[str]) -> list[Cell]:
    """Return the cells of further attacks on these rules. Raises SpecError for an attack that cannot run here."""
    cells = []
    for rule in rules:
        if rule != FEDAVG:  # it is only the baseline in peace
            for name in names:
                cells += [Cell(rule, name, attack) for attack in attacks]
    return [cell for cell in cells if cell.has_enough_sites()]


def is_known(cell: Cell, known: Results) -> bool:
    """Return whether the results that come with byzflow have this cell. A plugin may have taken one of its names."""
    return cell.case in known.get(cell.rule, {}).get(cell.federation, {}) and not cell.hash_plugins()


def read_finished_cells(store: Store, cells: Iterable[Cell]) -> dict[Cell, list[Any]]:
    """Return the figures of those of these cells that the database has, by seed."""
    stored = store.read_results()
    finished = {}
    for cell in cells:
        results = [stored.get(cell.compute_id(seed)) for seed in cell._seeds]
        figures = [_read_figures(cell, result) for result in results if result is not None and not result.error]
        if len(figures) == len(results):
            finished[cell] = figures
    return finished


def _read_figures(cell: Cell, result: Result) -> Any:
    return cell._figures(**{name: value for _, name, value in result.metrics})


def _list_stored_runs(cell: Cell, by_seed: Sequence[Any], seconds: float) -> list[Run]:
    runs: list[Run] = []
    for seed, figures in zip(cell._seeds, by_seed, strict=True):
        metrics = [(cell._rounds, name, value) for name, value in figures._asdict().items() if value is not None]
        runs.append((cell.compute_id(seed), cell.describe_run(seed), Result(metrics, seconds / len(by_seed))))
    return runs


def count_runs(cells: Iterable[Cell]) -> int:
    return sum(len(cell._seeds) for cell in cells)


def train_cell(rule: str, federation: str, case: str) -> Outcome:
    """Train a cell on a worker. Another machine may call it: the arguments name no file and no code."""
    torch.set_num_threads(1)  # a worker a core
    torch.set_flush_denormal(True)
    start_s = time.process_time()
    by_seed: Sequence[tuple[Any, ...]]
    try:
        if federation in TASKS:
            by_seed = train_runs(TASKS[federation], rule, case, SEEDS)
        else:
            spec, validation = split_rule(rule)
            by_seed = [run_cell(find_task(federation), spec, case, validation)]
    except Exception as error:  # of a plugin: the other cells go on
        return [], 0.0, format_error(error)
    finally:
        torch.set_flush_denormal(False)
    return [_convert_figures(figures) for figures in by_seed], time.process_time() - start_s, ""


def _convert_figures(figures: Iterable[Any]) -> tuple[float | None, ...]:
    return tuple(None if value is None else float(value) for value in figures)


async def run_cells(
    cells: Sequence[Cell],
    store: Store | None,
    on_result: Callable[[Cell, list[Any], str], None],
    on: str = "process:",
    jobs: int | None = None,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Train `jobs` cells at a time, and write each to the store. Then `on_result` gets its accuracies, or its error.

    `on` and `options` are as in `run_sweep`.
    """

    async def train_and_store(pool: Pool, cell: Cell) -> None:
        call = SubTask(train_cell, (cell.rule, cell.federation, cell.case), max_retries=1)
        try:
            pairs, seconds, error = await pool.run_subtask(call)
        except WorkerDied as death:
            pairs, seconds, error = [], 0.0, format_error(death)
        accuracies = [cell._figures(*pair) for pair in pairs]
        if store is not None and not error:
            await asyncio.to_thread(store.add, _list_stored_runs(cell, accuracies, seconds))
        on_result(cell, accuracies, error)

    async def train_in_turn(pool: Pool, pending: Iterator[Cell]) -> None:
        for cell in pending:
            await await_with_grace(train_and_store(pool, cell))

    if not cells:
        return
    async with await start_pool(on, jobs, len(cells), options or {}) as pool, task_group() as group:
        pending = iter(cells)  # one iterator for all workers: each cell is drawn once
        for _ in range(min(pool.size, len(cells))):
            group.create_task(train_in_turn(pool, pending))


def add_cells(results: Results, finished: Mapping[Cell, list[Any]]) -> None:
    """Put the accuracies of finished cells into the results."""
    for cell, accuracies in finished.items():
        results.setdefault(cell.rule, {}).setdefault(cell.federation, {})[cell.case] = accuracies
