"""`byzflow run`: one federation from one file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from byzflow.common.json_text import json_text

if TYPE_CHECKING:
    from byzflow.cli.run_summary import Summary
    from byzflow.config.config import Config
    from byzflow.federation.federation import Federation


@click.command(name="run")
@click.argument("file", type=click.Path())
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Another value for a key of the file.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object.")
@click.option("--rounds", "each_round", is_flag=True, help="Print each round too, instead of the live view.")
@click.option("--resume", is_flag=True, help="Go on from the checkpoint, if there is one: federation.resume=true.")
@click.option("--check", is_flag=True, help="Check the file; run nothing.")
def command(file: str, overrides: tuple[str, ...], as_json: bool, each_round: bool, resume: bool, check: bool) -> None:
    """Run the federation of a TOML, YAML or JSON file.

    The exit code is 1 if an attack or a node failed, or if a round took no step: such a run proves nothing.
    """
    from byzflow.config import config, schemas
    from byzflow.config.typed_file import at
    from byzflow.errors import InvalidRun
    from byzflow.federation import monitors
    from byzflow.federation.federation import Federation
    from byzflow.federation.round_report import RoundFile

    if resume:
        overrides = (*overrides, "federation.resume=true")
    given = config.load(file, overrides, note=lambda text: click.echo(f"byzflow: {text}", err=True))
    with at(file):
        found = schemas.of(given)
        made = found(given) if found.make in schemas.BUILT_IN or not check else None
        if given.metrics.file is not None:
            with at("metrics.file"):
                RoundFile.check(given.metrics.file)
        with at("metrics.monitors"):
            monitors.check(given.metrics.monitors)
    if check:
        click.echo(json_text(given.as_dict()) if as_json else _told(given))
        return
    try:
        result = _run(made, given, as_json, each_round) if isinstance(made, Federation) else made
    except InvalidRun as error:
        click.echo(f"byzflow: {error}", err=True)
        raise click.exceptions.Exit(1) from None
    _show(result, as_json)


def _run(federation: Federation, given: Config, as_json: bool, each_round: bool) -> Any:
    """Run all rounds, show each one, and return the summary."""
    import asyncio

    from rich.console import Console

    from byzflow.cli import AGAIN, STOPPED
    from byzflow.errors import CutShort, NotWritten, plain_line

    console = Console()
    try:
        asyncio.run(_rounds(federation, given, as_json, each_round or not console.is_terminal, each_round, console))
    except KeyboardInterrupt:
        click.echo(f"byzflow: stopped by the keyboard after {len(federation.history)} rounds", err=True)
        raise click.exceptions.Exit(STOPPED) from None
    except CutShort as error:
        again = "" if given.federation.checkpoint is None else "; --resume goes on"
        click.echo(f"byzflow: {plain_line(str(error))}{again}", err=True)
        raise click.exceptions.Exit(AGAIN) from None
    except NotWritten as error:  # all rounds are done, so their result is shown
        click.echo(f"byzflow: {plain_line(str(error))}", err=True)
        _show(_summary(federation), as_json)
        raise click.exceptions.Exit(1) from None
    return _summary(federation)


def _summary(federation: Federation) -> Summary:
    """Return the result of all rounds."""
    from byzflow.cli.run_summary import summary

    byzantine = [member.id for member in federation.members.values() if member.byzantine]
    rounds = federation.state.run.rounds
    return summary(federation.history, byzantine, rounds.sizes or rounds.weights)


async def _rounds(
    federation: Federation, given: Config, as_json: bool, lines: bool, each_round: bool, console: Any
) -> None:
    """Run the rounds that are not done, and show each one."""
    import asyncio
    import signal
    from contextlib import ExitStack, closing, suppress

    from rich.live import Live

    from byzflow.cli.run_view import live_view
    from byzflow.config.build import rounds
    from byzflow.config.config import changed, flat
    from byzflow.errors import CutShort, NotWritten
    from byzflow.federation.monitors import Monitors
    from byzflow.federation.round_report import RoundFile

    title = f"{given.federation.topology or given.federation.schema or 'star'}, {federation.aggregator}"
    live = None if as_json or lines else Live(console=console, auto_refresh=False)
    async with federation:
        done = len(federation.history)
        if done:
            click.echo(f"byzflow: resumed from {given.federation.checkpoint}: {done} rounds are done", err=True)
        with ExitStack() as open_while:
            if given.metrics.file is not None:
                columns = ["accuracy", "loss", *["virtual_seconds"] * federation.state.run.rounds.virtual]
                settings = changed(given) | {"aggregation.aggregator": str(federation.aggregator)}
                if given.nodes.byzantine and isinstance(given.attack.name, str):
                    settings["attack.name"] = given.attack.name
                file = RoundFile(given.metrics.file, columns, done, settings, extend=True)
                sink = open_while.enter_context(closing(file))
                federation.sinks = (*federation.sinks, sink)
            if given.metrics.monitors:
                settings = dict(flat(given.as_dict()))
                watched = open_while.enter_context(Monitors(given.metrics.monitors, settings, done))
                federation.sinks = (*federation.sinks, watched)
            if live is not None:
                open_while.enter_context(live)
            stop = asyncio.Event()
            with suppress(RuntimeError):  # on Windows, and in a thread
                asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            async for report in rounds(federation, given):
                if live is not None:
                    live.update(live_view(federation, given.federation.rounds, title), refresh=True)
                elif as_json and each_round:
                    click.echo(json_text(report.as_dict()))
                elif not as_json:
                    click.echo(report.line())
                if stop.is_set() and len(federation.history) < given.federation.rounds:
                    told = f"stopped by SIGTERM after {len(federation.history)} rounds"
                    try:
                        await federation.save()
                    except NotWritten as error:
                        raise CutShort(f"{told}; {error}") from None
                    raise CutShort(told)
            if told := await federation.save_model():
                click.echo(f"byzflow: {told}", err=True)


def _show(result: Any, as_json: bool) -> None:
    """Print the result of a run: a summary, or the value that a third party's schema returned."""
    from byzflow.cli.run_summary import Summary, summary
    from byzflow.federation.round_report import History

    if isinstance(result, History):
        result = summary(result)
    if as_json:
        click.echo(json_text(result.as_dict() if isinstance(result, Summary) else {"result": _jsonable(result)}))
    elif isinstance(result, Summary):
        for line in result.lines():
            click.echo(line)
    else:
        click.echo(f"{result}")


def _jsonable(value: Any) -> Any:
    try:
        json_text(value)
    except (TypeError, ValueError):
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


def _told(given: Config) -> str:
    """Return one line that describes a run."""
    from byzflow.config import schemas
    from byzflow.config.resolved import Resolved
    from byzflow.federation.rounds.schedule import SIMULATED

    found, graph = schemas.of(given), given.federation.topology or "star"
    if found.make in schemas.BUILT_IN:
        plan = graph = schemas.graph(given)
    else:
        plan = f"{found.name} over {graph}"
    resolved = Resolved(given, graph)
    unreliable = [f"{key} {value}" for key in SIMULATED if (value := getattr(given.federation, key))]
    parts = [
        f"{plan}: {given.nodes.count} nodes, {_describe_attackers(given, resolved.byzantine)}",
        str(resolved.aggregator),
        f"{given.model.name} on {given.data.name}, {given.data.partition}",
        ", ".join([f"{given.federation.rounds} rounds", *unreliable]),
    ]
    return "; ".join(parts)
