"""The work of `byzflow run`."""

import asyncio
import signal
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from typing import Any

import click
from rich.live import Live

from byzflow.cli import EXIT_INTERRUPTED, EXIT_RETRY
from byzflow.cli.run_view import render_live_view
from byzflow.cli.runtime.outputs import check_outputs, describe_failed_training
from byzflow.cli.runtime.run_summary import Summary, list_statuses, summarize_run
from byzflow.cli.stdout import print_note, print_result
from byzflow.common.dotted_keys import flatten_keys
from byzflow.common.last_evaluations import average_last_evaluations
from byzflow.common.text.console import Console
from byzflow.common.text.json_text import json_text
from byzflow.config import build, schemas
from byzflow.config.config import Config, collect_non_defaults, load
from byzflow.config.device import describe_choice, place_on_backend
from byzflow.config.linear_model import fetch_coefficients
from byzflow.config.resolved import Resolved
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import CutShort, InvalidRun, NotWritten, sanitize_line
from byzflow.federation.federation import Federation, get_kept_round, has_converged, save_unsaved_rounds
from byzflow.federation.monitors import Monitors, check_monitors
from byzflow.federation.result_text import get_kept_results
from byzflow.federation.round_report import History, RoundFile, open_round_files, record_kept_round
from byzflow.federation.rounds.schedule import SIMULATED
from byzflow.learning.linear.coefficients import Coefficients
from byzflow.registry import auto
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.round_log import RoundLog


def run_file(file: str, overrides: tuple[str, ...], as_json: bool, each_round: bool, resume: bool, check: bool) -> None:
    if resume:
        overrides = (*overrides, "federation.resume=true")
    settings = load(file, overrides, note=print_note)
    with prefix_errors(file):
        check_outputs(settings)
        schema = schemas.find_schema(settings)
        if schema.make in schemas.BUILT_IN:
            build.refuse_unused_server_share(settings, schemas.resolve_topology(settings))
        built = schema(settings) if schema.make in schemas.BUILT_IN or not check else None
        if settings.metrics.file is not None:
            with prefix_errors("metrics.file"):
                RoundFile.check(settings.metrics.file)
        with prefix_errors("metrics.monitors"):
            check_monitors(settings.metrics.monitors)
    if check:
        print_result(json_text(settings.as_dict()) if as_json else _describe_run(settings))
        return
    try:
        result = _run_federation(built, settings, as_json, each_round) if isinstance(built, Federation) else built
    except InvalidRun as error:
        print_note(str(error))
        raise click.exceptions.Exit(1) from None
    _print_result(result, as_json)
    if isinstance(built, Federation) and (failure := describe_failed_training(settings, built.history)):
        print_note(failure)
        raise click.exceptions.Exit(1)


def _run_federation(federation: Federation, config: Config, as_json: bool, each_round: bool) -> Any:
    placed, reserved = place_on_backend(config)
    if choice := "training on one GPU of the Ray cluster" if reserved else describe_choice(placed):
        print_note(choice)
    console = Console()
    as_lines = each_round or not console.is_terminal
    advice = "" if config.federation.checkpoint is None else "; continue with --resume"
    try:
        coefficients = asyncio.run(_train_and_show(federation, config, as_json, as_lines, each_round, console))
    except KeyboardInterrupt:
        print_note(f"interrupted by Ctrl-C after {len(federation.history)} rounds{advice}")
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None
    except CutShort as error:
        print_note(f"{sanitize_line(str(error))}{advice}")
        raise click.exceptions.Exit(EXIT_RETRY) from None
    except NotWritten as error:  # all rounds are done, so their result is shown
        print_note(sanitize_line(str(error)))
        _print_result(_summarize_federation(federation), as_json)
        raise click.exceptions.Exit(1) from None
    record_kept_round(federation.history, get_kept_round(federation))
    kept = get_kept_results(federation.history, get_kept_round(federation))
    mean = average_last_evaluations((report.metrics for report in federation.history), config.metrics.mean_of_last)
    return replace(_summarize_federation(federation), coefficients=coefficients, kept=kept, mean_of_last=mean)


def _summarize_federation(federation: Federation) -> Summary:
    return summarize_run(federation.history, [member.id for member in federation.members.values() if member.byzantine])


async def _train_and_show(
    federation: Federation, config: Config, as_json: bool, as_lines: bool, each_round: bool, console: Any
) -> Coefficients | None:
    """Run the rounds that are not done, and show each one. Return the coefficients of the model "linear"."""
    title = f"{config.federation.topology or config.federation.schema or 'star'}, {federation.aggregator}"
    live = None if as_json or as_lines else Live(console=console, auto_refresh=False)
    async with federation:
        rounds_done = len(federation.history)
        if federation.state.run.policy.rule:
            print_note(auto.describe_choice(federation.aggregator))
        if rounds_done:
            print_note(f"resumed from {config.federation.checkpoint}: {rounds_done} rounds are done")
        with ExitStack() as stack:
            if config.metrics.file is not None:
                columns = ["accuracy", "loss", *["virtual_seconds"] * federation.state.run.rounds.virtual]
                settings = collect_non_defaults(config) | {"aggregation.aggregator": str(federation.aggregator)}
                if config.nodes.byzantine and isinstance(config.attack.name, str):
                    settings["attack.name"] = config.attack.name
                file = RoundFile(config.metrics.file, columns, settings=settings, extend=True)
                sink = stack.enter_context(closing(file))
                open_round_files([sink], rounds_done, federation.history, config.federation.checkpoint_every)
                federation.sinks = (*federation.sinks, sink)
            if config.metrics.monitors:
                settings = dict(flatten_keys(config.as_dict()))
                monitors_sink = stack.enter_context(Monitors(config.metrics.monitors, settings, rounds_done))
                federation.sinks = (*federation.sinks, monitors_sink)
            if live is not None:
                stack.enter_context(live)
            stop, round_log = asyncio.Event(), RoundLog(earlier=federation.history)
            with suppress(RuntimeError):  # on Windows, and in a thread
                asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            async for report in build.run_rounds(federation, config):
                changes = round_log.add_round(convert_record(report))
                if live is not None:
                    view = render_live_view(
                        round_log.rounds, config.federation.rounds, title, list_statuses(federation)
                    )
                    live.update(view, refresh=True)
                elif as_json and each_round:
                    print_result(json_text(report.as_dict()))
                elif not as_json:
                    click.echo("\n".join([report.line(), *map(sanitize_line, changes)]))
                if report.metrics and has_converged(federation):
                    break
                if stop.is_set() and len(federation.history) < config.federation.rounds:
                    message = f"stopped by SIGTERM after {len(federation.history)} rounds"
                    try:
                        await federation.save()
                    except NotWritten as error:
                        raise CutShort(f"{message}; {error}") from None
                    raise CutShort(message)
            await save_unsaved_rounds(federation)
            if message := await federation.save_model():
                print_note(message)
        return await fetch_coefficients(config, federation)


def _print_result(result: Any, as_json: bool) -> None:
    """Print the result of a run: a summary, or the value that a third party's schema returned."""
    if isinstance(result, History):
        result = summarize_run(result)
    if as_json:
        print_result(json_text(result.as_dict() if isinstance(result, Summary) else {"result": _make_jsonable(result)}))
    elif isinstance(result, Summary):
        for line in result.lines():
            click.echo(line)
    else:
        click.echo(f"{result}")


def _make_jsonable(value: Any) -> Any:
    try:
        json_text(value)
    except TypeError, ValueError:
        return repr(value)
    return value


def _describe_attackers(config: Config, byzantine: Sequence[int]) -> str:
    """Return the number of Byzantine nodes, and the attacks of these nodes alone."""
    attack = config.attack.name
    if not byzantine:
        return "0 Byzantine"
    if not isinstance(attack, str):
        attack = ", ".join(f"node {node}: {attack.get(node, 'sign_flip')}" for node in byzantine)
    return f"{len(byzantine)} Byzantine ({attack})"


def _describe_run(config: Config) -> str:
    schema, graph = schemas.find_schema(config), config.federation.topology or "star"
    if schema.make in schemas.BUILT_IN:
        plan = graph = schemas.resolve_topology(config)
    else:
        plan = f"{schema.name} over {graph}"
    resolved = Resolved(config, graph)
    unreliable = [f"{key} {value}" for key in SIMULATED if (value := getattr(config.federation, key))]
    parts = [
        f"{plan}: {config.nodes.count} nodes, {_describe_attackers(config, resolved.byzantine)}",
        str(resolved.aggregator),
        f"{config.model.name} on {config.data.name}, {config.data.partition}",
        ", ".join([f"{config.federation.rounds} rounds", *unreliable]),
        *([] if config.training.device is None else [f"device {config.training.device}"]),
    ]
    return "; ".join(parts)
