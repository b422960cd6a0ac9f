"""`byzflow benchmark`: an aggregator or an attack on 18 federations, beside the known ones."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from byzflow.cli import EXIT_INTERRUPTED
from byzflow.cli.sweep import add_worker_options, parse_worker_options, show_progress
from byzflow.common.json_text import json_text
from byzflow.errors import DataError, SpecError, suggest_names

if TYPE_CHECKING:
    from byzflow.benchmark.cells import Cell
    from byzflow.benchmark.results import Results
    from byzflow.benchmark.training import Accuracy

PICTURE_SUFFIXES = (".png", ".pdf", ".svg")
FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(name="benchmark", short_help="Measure an aggregator or an attack on 18 federations.")
@click.argument("aggregators", nargs=-1)
@click.option("--attack", "attacks", multiple=True, metavar="ATTACK", help="Also measure this attack.")
@click.option(
    "--federations",
    "selections",
    multiple=True,
    metavar="NAME",
    help="all, choice, unused, near-third, or one such as digits-10. [default: all]",
)
@click.option("--database", type=FILE, default="benchmark.db", show_default=True, help="File of finished runs.")
@add_worker_options
@click.option("--again", is_flag=True, help="Also train the runs that are done.")
@click.option("--picture", type=FILE, help="Draw price against protection into this file.")
@click.option("--json", "as_json", is_flag=True, help="Print the accuracy of each run, in place of tables.")
def command(
    aggregators: tuple[str, ...],
    attacks: tuple[str, ...],
    selections: tuple[str, ...],
    database: Path,
    jobs: int | None,
    on: str,
    needs: tuple[str, ...],
    keys: Path | None,
    plain: bool,
    again: bool,
    picture: Path | None,
    as_json: bool,
) -> None:
    """Train AGGREGATORS in peace and under ten attacks, and print them beside the known ones.

    Without arguments, it prints the known results. Start the same command again after a break: it trains the runs
    that are left. The exit code is 1 if a run failed.
    """
    from byzflow.benchmark import cells, tables
    from byzflow.benchmark.results import KNOWN_FILE, drop_incomplete_federations, read_results

    options = parse_worker_options(on, needs, keys, plain)
    if picture is not None:
        _check_picture(picture)
    names = _select_federations(selections)
    rules = list(dict.fromkeys([*tables.COMPARED, *aggregators]))
    wanted = cells.plan_cells(aggregators, names) + cells.plan_attack_cells(rules, names, attacks)
    _check_enough_sites(wanted, aggregators, attacks)
    results = read_results(KNOWN_FILE)
    wanted = [cell for cell in dict.fromkeys(wanted) if again or not cells.is_known(cell, results)]
    if wanted and not on.startswith(("ray:", "tcp:")):  # other machines have their own data
        names = _drop_missing_data(names, selections)
        wanted = [cell for cell in wanted if cell.federation in names]
    for cell in wanted:  # if it fails, no known figure may stand for it
        results.get(cell.rule, {}).get(cell.federation, {}).pop(cell.case, None)
    errors: Counter[str] = Counter()
    if wanted:
        finished, errors = _train_cells(wanted, database, again, on, jobs, options)
        cells.add_cells(results, finished)
    if as_json:
        click.echo(_format_json(results, names))
    else:
        click.echo(tables.format_report(drop_incomplete_federations(results), names, aggregators, attacks))
    if picture is not None:
        tables.draw_picture(drop_incomplete_federations(results), names, picture)
    for error, count in errors.items():
        _note(f"{count} runs failed: {error}")
    if errors:
        raise click.exceptions.Exit(1)


def _note(text: str) -> None:
    click.echo(f"byzflow: {text}", err=True)


def _check_picture(file: Path) -> None:
    if file.suffix.lower() not in PICTURE_SUFFIXES:
        raise SpecError(f"--picture must end in {', '.join(PICTURE_SUFFIXES)}, got {file}")
    if not file.parent.is_dir():
        raise SpecError(f"--picture: there is no folder {file.parent}")
    if find_spec("matplotlib") is None:
        raise SpecError('--picture needs matplotlib: pip install "byzflow[benchmark]"')


def _select_federations(selections: Sequence[str]) -> list[str]:
    from byzflow.benchmark.tables import PARTS

    choices = PARTS | {name: [name] for name in PARTS["all"]}
    names = []
    for selection in selections or ["all"]:
        if selection not in choices:
            raise SpecError(f"--federations: there is no {selection!r}; {suggest_names(selection, choices)}")
        names += choices[selection]
    return list(dict.fromkeys(names))


def _check_enough_sites(cells: Sequence[Cell], aggregators: Sequence[str], attacks: Sequence[str]) -> None:
    planned = {cell.rule for cell in cells} | {cell.case for cell in cells}
    for operator in (*aggregators, *attacks):
        if operator not in planned:
            raise SpecError(f"{operator} needs more sites than these federations have: choose others by --federations")


def _drop_missing_data(names: Sequence[str], selections: Sequence[str]) -> list[str]:
    """Return the federations whose data are here. Raises DataError if none is left, or one that was named is not."""
    from byzflow.benchmark.cells import find_missing_data

    missing = find_missing_data(names)
    present = [name for name in names if not any(name in group for group in missing.values())]
    for reason, group in missing.items():
        if not present or set(group) & set(selections):
            raise DataError(reason)
        _note(f"all tables leave out {', '.join(group)}, because {reason}")
    return present


def _train_cells(
    cells: Sequence[Cell], database: Path, again: bool, on: str, jobs: int | None, options: Mapping[str, Any]
) -> tuple[dict[Cell, list[Accuracy]], Counter[str]]:
    """Return the accuracies of these cells, from the database or trained now, and the number of runs by error."""
    from byzflow.benchmark.cells import read_finished_cells, run_cells
    from byzflow.benchmark.tasks import SEEDS
    from byzflow.experiments.store import Store

    errors: Counter[str] = Counter()

    def record_result(cell: Cell, accuracies: list[Accuracy], error: str) -> None:
        for _ in SEEDS:
            count_run()
        if error:
            errors[error] += len(SEEDS)
        else:
            finished[cell] = accuracies

    # Ray and a plugin may print; standard output is for results alone.
    with Store(database, _note) as store, redirect_stdout(sys.stderr):
        finished = {} if again else read_finished_cells(store, cells)
        pending = [cell for cell in cells if cell not in finished]
        _note(f"{len(cells) * len(SEEDS)} runs, {len(finished) * len(SEEDS)} done in {database}")
        if pending:
            store.begin([])
        with show_progress(len(pending) * len(SEEDS), _note) as count_run:
            try:
                asyncio.run(run_cells(pending, store, record_result, on, jobs, options))
            except KeyboardInterrupt:
                _note("stopped; the same command goes on")
                raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    return finished, errors


def _format_json(results: Results, names: Sequence[str]) -> str:
    """Return a line for each run."""
    from byzflow.benchmark.tasks import PEACE, SEEDS

    lines = []
    for rule, by_name in results.items():
        for name in names:
            for case, accuracies in by_name.get(name, {}).items():
                attack = None if case == PEACE else case
                for seed, accuracy in zip(SEEDS, accuracies, strict=True):
                    settings = {"aggregator": rule, "federation": name, "attack": attack, "seed": seed}
                    lines.append(json_text(settings | accuracy._asdict()))
    return "\n".join(lines)
