"""The work of `byzflow benchmark`."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import click

from byzflow.benchmark.cells import Cell, add_cells, find_missing_data, is_known, read_finished_cells, run_cells
from byzflow.benchmark.drawn import backdoors, tables
from byzflow.benchmark.drawn.picture import draw_picture
from byzflow.benchmark.drawn.receivers import AT_SITES, WITHOUT_F
from byzflow.benchmark.drawn.results import KNOWN_SEED, Results, has_learned, read_known_results
from byzflow.benchmark.drawn.runner import Figures
from byzflow.benchmark.drawn.tasks import Task, draw_tasks
from byzflow.benchmark.drawn_cells import plan_aggregator, plan_baselines, plan_learning_checks
from byzflow.cli import EXIT_INTERRUPTED
from byzflow.cli.runtime.sweep import parse_worker_options, show_progress
from byzflow.cli.stdout import print_note, print_result, reserve_stdout
from byzflow.common.text.json_text import json_text
from byzflow.errors import DataError, SpecError
from byzflow.experiments.store import Store

PICTURE_SUFFIXES = (".png", ".pdf", ".svg")


class _Request(NamedTuple):
    """The command's options on what to measure, and how to show it."""

    aggregators: Sequence[str]
    attacks: Sequence[str]
    tasks: str
    seed: int | None
    validation: bool
    client_loss: bool
    without_f: bool
    again: bool
    picture: Path | None
    as_json: bool


def run_benchmark(
    database: Path, jobs: int | None, on: str, needs: Sequence[str], keys: Path | None, plain: bool, **options: Any
) -> None:
    trainer = _Trainer(database, on, jobs, parse_worker_options(on, needs, keys, plain))
    request = _Request(**options)._replace(attacks=tuple(dict.fromkeys(options["attacks"])))
    if request.picture is not None:
        _check_picture(request.picture)
    _measure_drawn_tasks(request, trainer, _choose_validation(request))
    for error, count in trainer.errors.items():
        print_note(f"{count} runs failed: {error}")
    if trainer.errors:
        raise click.exceptions.Exit(1)


def _choose_validation(request: _Request) -> bool | str:
    """Return the `validation` of `run_cell`. Raises SpecError for options that do not fit together."""
    if request.client_loss and not request.validation:
        raise SpecError("--client-loss chooses the samples of --validation: add that")
    if request.without_f and not request.validation:
        raise SpecError("--without-f needs validation data at the server: add --validation")
    if request.without_f and request.client_loss:
        raise SpecError("--without-f needs validation data at the server: remove --client-loss")
    if request.validation and not request.aggregators:
        raise SpecError("--validation needs an aggregator that uses it, such as 'loss_selection(progress=true)'")
    if request.again and not (request.aggregators or request.attacks):
        raise SpecError("--again repeats the runs of the given aggregators and attacks: name one")
    if request.tasks == "backdoors" and (request.attacks or request.picture):
        raise SpecError("--tasks backdoors has its own attacks, and only tables: remove --attack and --picture")
    if request.client_loss:
        return AT_SITES
    return WITHOUT_F if request.without_f else request.validation


def _measure_drawn_tasks(request: _Request, trainer: _Trainer, validation: bool | str) -> None:
    tasks = draw_tasks(request.tasks, KNOWN_SEED if request.seed is None else request.seed)
    named = [cell for rule in request.aggregators for cell in plan_aggregator(rule, tasks, request.attacks, validation)]
    if named:
        suitable = {cell.federation for cell in named}
        tasks = [task for task in tasks if task.name in suitable]
    baselines = plan_baselines(tasks, request.attacks)
    repeated = set()
    if request.again:
        repeated = {*named, *(cell for cell in baselines if cell.case in request.attacks)}
    results = read_known_results()
    wanted = [cell for cell in dict.fromkeys(baselines + named) if cell in repeated or not is_known(cell, results)]
    if wanted and trainer.is_local:
        present = _drop_missing_data([task.name for task in tasks])
        tasks = [task for task in tasks if task.name in present]
    tasks = _drop_tasks_that_do_not_learn(tasks, results, trainer)
    places = {task.name: place for place, task in enumerate(tasks)}
    wanted = [cell for cell in wanted if cell.federation in places]
    wanted.sort(key=lambda cell: places[cell.federation])  # so that a worker prepares each task once
    trainer.add_cells(results, wanted, repeated)
    if request.as_json:
        print_result(_format_json(results, tasks))
    elif request.tasks == "backdoors":
        click.echo(backdoors.format_report(results, tasks))
    else:
        rules = list(dict.fromkeys(cell.rule for cell in named))
        click.echo(tables.format_report(results, tasks, rules, request.attacks))
    if request.picture is not None:
        draw_picture(results, tasks, request.picture)


def _drop_tasks_that_do_not_learn(tasks: Sequence[Task], results: Results, trainer: _Trainer) -> list[Task]:
    checks = plan_learning_checks(tasks)
    trainer.add_cells(results, [cell for cell in checks if not is_known(cell, results)], repeated=set())
    kept = []
    for task, check in zip(tasks, checks, strict=True):
        if not is_known(check, results):  # its error is reported at the end
            continue
        if has_learned(results, task):
            kept.append(task)
        else:
            print_note(f"all tables omit {task.name}, because it does not learn without an attack")
    return kept


def _check_picture(file: Path) -> None:
    if file.suffix.lower() not in PICTURE_SUFFIXES:
        raise SpecError(f"--picture must end in {', '.join(PICTURE_SUFFIXES)}, got {file}")
    if not file.parent.is_dir():
        raise SpecError(f"--picture: there is no folder {file.parent}")
    if find_spec("matplotlib") is None:
        raise SpecError('--picture needs matplotlib: pip install "byzflow[benchmark]"')


def _drop_missing_data(names: Sequence[str]) -> list[str]:
    """Return the tasks whose data are here. Raises DataError if none is left."""
    missing = find_missing_data(names)
    present = [name for name in names if not any(name in group for group in missing.values())]
    for reason, group in missing.items():
        if not present:
            raise DataError(reason)
        print_note(f"all tables omit {', '.join(group)}, because {reason}")
    return present


@dataclass
class _Trainer:
    """Trains cells on the command's workers. `errors` counts the failed runs."""

    database: Path
    on: str
    jobs: int | None
    options: Mapping[str, Any]
    errors: Counter[str] = field(default_factory=Counter)

    @property
    def is_local(self) -> bool:
        """Whether the workers use this machine's data."""
        return not self.on.startswith(("ray:", "tcp:"))

    def add_cells(self, results: Results, cells: Sequence[Cell], repeated: set[Cell]) -> None:
        """Put the cells into the results. Those in the database are not trained, unless they are `repeated`."""

        def record_result(cell: Cell, outcome: Figures | str) -> None:
            count_run()
            if isinstance(outcome, str):
                self.errors[outcome] += 1
            else:
                finished[cell] = outcome

        if not cells:
            return
        for cell in cells:  # if it fails, no known figure may stand for it
            results.get(cell.rule, {}).get(cell.federation, {}).pop(cell.case, None)
        # Ray and a plugin may print; standard output is for results alone.
        with Store(self.database, print_note) as store, reserve_stdout():
            finished = read_finished_cells(store, [cell for cell in cells if cell not in repeated])
            pending = [cell for cell in cells if cell not in finished]
            print_note(f"{len(cells)} runs, {len(finished)} done in {self.database}")
            if pending:
                store.begin([])
            with show_progress(len(pending), print_note) as count_run:
                try:
                    asyncio.run(run_cells(pending, store, record_result, self.on, self.jobs, self.options))
                except KeyboardInterrupt:
                    print_note("stopped; the same command goes on")
                    raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
        add_cells(results, {cell: finished[cell] for cell in cells if cell in finished})


def _format_json(results: Results, tasks: Sequence[Task]) -> str:
    """Return a line for each run."""
    lines = []
    for rule, by_name in results.items():
        for task in tasks:
            for case, (figures,) in by_name.get(task.name, {}).items():
                run = {"aggregator": rule, "task": task.name, "group": task.group, "case": case}
                lines.append(json_text(run | figures._asdict() | {"settings": asdict(task)}))
    return "\n".join(lines)
