"""`byzflow sweep`: all runs of a file, for a table or a figure."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf, nan
from pathlib import Path
from string import ascii_letters
from threading import Event, Thread
from time import monotonic
from typing import TYPE_CHECKING, Any

import click

from byzflow.cli import EXIT_INTERRUPTED
from byzflow.cli.stdout import get_stdout, json_option, print_note, print_result, reserve_stdout
from byzflow.common.files.lookup import path_exists
from byzflow.common.last_evaluations import average_last_evaluations
from byzflow.common.text.json_text import json_text
from byzflow.errors import SpecError

if TYPE_CHECKING:
    from byzflow.experiments.plan import Plan, PlannedRun
    from byzflow.experiments.store import Result

MAX_PARTS_PROBED = 16  # their files show how the sweep was divided
FIRST_PAUSE_S, MAX_PAUSE_S = 5.0, 60.0  # seconds between lines of progress in a log; each pause is twice the last one
RAY_OPTIONS = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}
"""Resources for which Ray has an option of their own."""
BYTE_UNITS = {"": 1, "B": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("KMGT", 1)
    for suffix, base in (("", 1000), ("B", 1000), ("I", 1024), ("IB", 1024))
}
MIN_MEMORY_BYTES = 10**6  # no run needs less, so the user meant another unit

WORKER_OPTIONS = (
    click.option("--jobs", type=click.IntRange(1), help="Parallel runs. [default: one per available core]"),
    click.option("--on", default="process:", show_default=True, help="Workers: process:, ray: or tcp://host:port."),
    click.option(
        "--need",
        "needs",
        multiple=True,
        metavar="NAME=AMOUNT",
        help="Ray resources per run, such as CPU=2, memory=4GB.",
    ),
    click.option("--keys", type=click.Path(path_type=Path), help="TLS key folder for tcp:// workers."),
    click.option("--plain", is_flag=True, help="Disable encryption and authentication, with a warning."),
)


def add_worker_options(function: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that choose its workers. `parse_worker_options` checks them."""
    for option in reversed(WORKER_OPTIONS):
        function = option(function)
    return function


def parse_worker_options(on: str, needs: Sequence[str], keys: Path | None, plain: bool) -> dict[str, Any]:
    """Return the options of the workers' backend. Raises UsageError for one that belongs to another backend."""
    from byzflow.actors.schemes import resolve

    if (keys or plain) and not on.startswith("tcp:"):
        raise click.UsageError(f"{'--keys' if keys else '--plain'} belongs to --on tcp://host:port, got --on {on}")
    if needs and not on.startswith("ray:"):
        raise click.UsageError(f"--need belongs to --on ray:, got --on {on}")
    if on.startswith("tcp:"):
        return {"keys": keys, "plain": plain}
    if not needs:
        return {}
    options = _parse_ray_resources(needs)
    resolve(on, **options)  # raises for amounts that Ray refuses, and starts nothing
    return options


@click.command(name="sweep", short_help="Run a grid of experiments.")
@click.argument("file")
@click.option(
    "--set",
    "overrides",
    multiple=True,
    metavar="KEY=VALUE",
    help="Override a config key. Lists are swept only for keys that FILE already sweeps.",
)
@add_worker_options
@click.option("--part", metavar="K/N", help="Run shard K of N (zero-based), with its own database.")
@click.option("--check", is_flag=True, help="Validate the file and count its runs.")
@click.option("--again", is_flag=True, help="Repeat finished runs too.")
@json_option("Print a JSON object for each run as it ends.")
def command(
    file: str,
    overrides: tuple[str, ...],
    jobs: int | None,
    on: str,
    needs: tuple[str, ...],
    keys: Path | None,
    plain: bool,
    part: str | None,
    check: bool,
    again: bool,
    as_json: bool,
) -> None:
    """Run the grid of experiments in FILE, skipping finished runs.

    FILE is a config file with a [sweep] table, or a preset name. Results are stored in a database next to FILE (for
    presets, in the current folder). Repeat the command to resume. The exit code is 1 if any run failed.
    """

    from byzflow.experiments.corrections import describe_corrected_runs
    from byzflow.experiments.fairness import describe_differences, describe_failing_attacks
    from byzflow.experiments.plan import read_plan
    from byzflow.experiments.report import build_tables, format_markdown, get_database_path
    from byzflow.experiments.store import Store
    from byzflow.experiments.upgrade import match_for_training, select_stored_part

    options = parse_worker_options(on, needs, keys, plain)
    plan = read_plan(file, overrides, print_note)
    plan.check(builds=False)
    if not any(override.startswith("aggregation.") for override in overrides):  # these may select baselines of the file
        plan.refuse_unused_server_share()
    part_index, parts = _parse_part(part)
    trained, auto_rules = _read_parts(file, part_index, parts) if part else ({}, {})
    path = get_database_path(file, f".{part_index}-of-{parts}" if part else "")
    results: dict[str, Result] = {}
    if path_exists(path):
        with Store(path, print_note) as store:
            results = store.read_results()
            auto_rules |= store.read_auto_rules()
    stored_ids = {*results}.union(*trained.values())
    stored = match_for_training(_expand_auto(plan, auto_rules), file, overrides, stored_ids, again)
    plan, results = stored.plan, stored.rename(results)
    runs = select_stored_part(plan, part_index, parts, trained) if trained else None
    if runs is None:
        runs = plan.select_part(part_index, parts)
    pending, status = _find_pending_runs(runs, results, path, again)
    if pending:  # finished runs need no data that today's checks accept
        plan.check()
    click.echo(status, get_stdout() if check else sys.stderr)
    print_note(*stored.notes)
    if not again:
        print_note(*describe_corrected_runs(runs, results))
    print_note(*describe_failing_attacks(pending))
    differences = describe_differences(plan)
    prints_tables = not as_json and not part
    if check or pending or not prints_tables:  # before the time is spent
        print_note(*differences)
    if check:
        return
    failed = _train_pending_runs(plan, pending, results, path, on, jobs, options, as_json)
    if prints_tables:
        click.echo(format_markdown(plan, build_tables(plan, results), notes=differences))
    if pending and prints_tables:
        print_note(_suggest_report_command(file, overrides))
    for error, count in failed.items():
        print_note(f"{count} run{'s' * (count != 1)} failed: {error}")
    if failed:
        raise click.exceptions.Exit(1)


def _read_parts(file: str, part_index: int, parts: int) -> tuple[dict[int, list[str]], dict[str, str]]:
    """Return the ids of the stored runs of each part, and the rules for which "auto" stands there."""
    from byzflow.experiments.report import get_database_path
    from byzflow.experiments.store import Store

    trained = {}
    auto_rules: dict[str, str] = {}
    for number in {part_index, *range(min(parts, MAX_PARTS_PROBED))}:
        if path_exists(part_path := get_database_path(file, f".{number}-of-{parts}")):
            with Store(part_path, print_note) as store:
                trained[number] = store.ids()
                auto_rules |= store.read_auto_rules()
    return trained, auto_rules


def _expand_auto(plan: Plan, auto_rules: dict[str, str]) -> Plan:
    """Return the plan with the rules for "auto" with which its sweep began, and print them."""
    from byzflow.registry.auto import ADVISED, describe_choice

    plan = plan.expand_auto(auto_rules)
    for kind, rule in dict.fromkeys((run.auto.kind, run.auto.rule) for run in plan.runs if run.auto is not None):
        print_note(describe_choice(rule) + ("" if rule == ADVISED[kind] else ", as when this sweep began"))
    return plan


def _find_pending_runs(
    runs: Sequence[PlannedRun], results: Mapping[str, Result], path: Path, again: bool
) -> tuple[list[PlannedRun], str]:
    """Return the runs to train, and a line with their number and duration."""
    stored = {run.id: results[run.id] for run in runs if run.id in results}
    pending = [run for run in runs if again or run.id not in stored or stored[run.id].error]
    times = [result.seconds for result in stored.values()]
    status = f"{len(runs)} run{'s' * (len(runs) != 1)}, {len(runs) - len(pending)} done in {path}"
    if times and pending:
        status += f"; the others take about {_format_duration(len(pending) * sum(times) / len(times))} of one core"
    return pending, status


def _train_pending_runs(
    plan: Plan,
    pending: list[PlannedRun],
    results: dict[str, Result],
    path: Path,
    on: str,
    jobs: int | None,
    options: dict[str, Any],
    as_json: bool,
) -> dict[str, int]:
    """Train the runs, and add them to `results` and the database. Return the number of failed runs by error."""
    from byzflow.experiments.store import Store, find_overflow_files
    from byzflow.experiments.trainer import run_sweep

    failed: dict[str, int] = {}

    def record_result(run: PlannedRun, result: Result) -> None:
        count_run()
        results[run.id] = result
        if result.error:
            failed[result.error] = failed.get(result.error, 0) + 1
        if as_json:
            print_result(_format_result_json(run, result))

    if pending or find_overflow_files(path):
        # Ray and the user's code may print; standard output is for results alone.
        with (
            Store(path, print_note) as store,
            show_progress(len(pending), print_note) as count_run,
            reserve_stdout(),
        ):
            store.begin(plan.runs)
            try:
                asyncio.run(run_sweep(pending, store, on, jobs, record_result, options, note=print_note))
            except KeyboardInterrupt:
                print_note("stopped; the same command goes on")
                raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    return failed


def _suggest_report_command(file: str, overrides: Sequence[str]) -> str:
    words = ["byzflow", "report", file, *(word for override in overrides for word in ("--set", override))]
    return f"for a page, a figure or a table for a paper: {shlex.join(words)} --format html (or pdf, booktabs)"


def _parse_part(text: str | None) -> tuple[int, int]:

    index, _, parts = (text or "0/1").partition("/")
    if not (index.isdecimal() and parts.isdecimal() and int(index) < int(parts)):
        raise SpecError(f"--part must be K/N with K from 0 to N - 1, such as 3/16, got {text}")
    return int(index), int(parts)


def _parse_ray_resources(needs: Sequence[str]) -> dict[str, Any]:
    """Return the options of a Ray task that takes these amounts, each given as NAME=AMOUNT."""
    amounts: dict[str, float] = {}
    for need in needs:
        name, _, text = (part.strip() for part in need.partition("="))
        name = next((option for option in RAY_OPTIONS if option.lower() == name.lower()), name)
        amount = _parse_amount(text, BYTE_UNITS if name == "memory" else {"": 1})
        if not name or not 0 < amount < inf:
            example = "memory=4GB" if name == "memory" else "CPU=2"
            raise click.UsageError(f"--need is NAME=AMOUNT with an amount above 0, such as {example}, got {need}")
        if name in amounts:
            raise click.UsageError(f"--need names {name} twice: keep one")
        if name == "memory" and amount < MIN_MEMORY_BYTES:
            raise click.UsageError(f"--need memory counts bytes, got {need}: add a unit, such as memory=4GB")
        amounts[name] = amount
    options = {RAY_OPTIONS[name]: amounts.pop(name) for name in RAY_OPTIONS if name in amounts}
    return options | {"resources": amounts}


def _parse_amount(text: str, units: Mapping[str, int]) -> float:
    """Return a number with one of these units, or NaN."""
    number = text.rstrip(ascii_letters)
    try:
        return float(number) * units[text[len(number) :].upper()]
    except ValueError, KeyError:
        return nan


@contextmanager
def show_progress(total: int, note: Callable[[str], None]) -> Iterator[Callable[[], None]]:
    """Show a bar on stderr, or lines if that is not a terminal. Yield the function that counts one run."""
    from rich import progress

    from byzflow.common.text.console import Console

    console = Console(stderr=True)
    if not console.is_interactive:
        with _log_progress(total, note) as count_run:
            yield count_run
        return
    # Runs that train together end together, so the count can stand still for long.
    columns = (progress.SpinnerColumn(), progress.BarColumn(), progress.MofNCompleteColumn())
    times = ("elapsed:", progress.TimeElapsedColumn(), " remaining:", progress.TimeRemainingColumn())
    with progress.Progress(*columns, *times, console=console, transient=True) as bar:
        task = bar.add_task("", total=None)  # the bar pulses until the first run ends
        yield lambda: bar.update(task, total=total, advance=1)


@contextmanager
def _log_progress(total: int, note: Callable[[str], None]) -> Iterator[Callable[[], None]]:
    """Note the progress from time to time, and at the end. Yield the function that counts one run."""

    start, ended, stop = monotonic(), 0, Event()

    def count_run() -> None:
        nonlocal ended
        ended += 1

    def report_progress() -> None:
        note(f"{ended} of {total} run{'s' * (total != 1)} ended after {_format_duration(monotonic() - start)}")

    def report_periodically() -> None:
        pause = FIRST_PAUSE_S
        while not stop.wait(pause):
            report_progress()
            pause = min(2 * pause, MAX_PAUSE_S)

    thread = Thread(target=report_periodically, daemon=True)
    thread.start()
    try:
        yield count_run
    finally:
        stop.set()
        thread.join()
    if total:
        report_progress()


def _format_result_json(run: PlannedRun, result: Result) -> str:
    last = {name: value for _, name, value in sorted(result.metrics, key=lambda entry: entry[0])}
    entries = {"id": run.id, **run.point, **last, "error": result.error or None}
    by_round: dict[int, dict[str, float]] = {}
    for round, name, value in result.metrics:
        by_round.setdefault(round, {})[name] = nan if value is None else value
    mean = average_last_evaluations(map(by_round.__getitem__, sorted(by_round)), run.config.metrics.mean_of_last)
    if mean is not None:
        entries["mean_of_last"] = mean
    return json_text(entries)


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
