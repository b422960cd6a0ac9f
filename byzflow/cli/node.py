"""`byzflow node`: run one node of a federation in which each node is a process, on one machine or on many."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections.abc import Coroutine, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from byzflow.cli import AGAIN, STOPPED
from byzflow.cli.deprecated import find_old_node_command
from byzflow.cli.node_log import RoundLines, node_log
from byzflow.common.json_text import json_text
from byzflow.common.metric_names import without_recalls
from byzflow.errors import CheckpointError, CutShort

if TYPE_CHECKING:
    from byzflow.federation.processes.node_process import NodeProcess

Result = TypeVar("Result")


class NodeCommand(click.Command):
    """Also takes the options of ByzPy's script, which earlier releases had: `--config`, `--role`, `--worker-id`."""

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Parse the arguments."""
        if (old := find_old_node_command(args)) is not None:
            found: click.Context = old.make_context(info_name, args, parent, **extra)
            return found
        return super().make_context(info_name, args, parent, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command that has parsed the arguments."""
        return super().invoke(ctx) if ctx.command is self else ctx.command.invoke(ctx)


@click.command(cls=NodeCommand, name="node", short_help="Be one process of a federation over TCP.")
@click.argument("file", type=click.Path())
@click.option("--id", "id", required=True, metavar="ID", help="Which node of the file: 0, 1, ..., or server.")
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Another value for a key of the file.")
@click.option("--resume", is_flag=True, help="Continue from the checkpoint, if there is one: federation.resume=true.")
@click.option("--keys", type=click.Path(path_type=Path), help="This node's folder of keys; needed beyond this machine.")
@click.option("--plain", is_flag=True, help="Go without encryption and authentication, with a warning.")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each round, and one at the end.")
def command(
    file: str, id: str, overrides: tuple[str, ...], resume: bool, keys: Path | None, plain: bool, as_json: bool
) -> None:
    """Run one node of the federation that FILE describes. `byzflow run` runs the same file in one process."""
    take_part(file, id, (*overrides, *(["federation.resume=true"] if resume else [])), keys, plain, as_json)


async def _until_stopped(process: NodeProcess, work: Coroutine[Any, Any, Result]) -> Result:
    """Run the work of a node. SIGTERM ends it with CutShort: a server after the running round, other nodes at once."""
    running, loop = asyncio.ensure_future(work), asyncio.get_running_loop()
    with suppress(RuntimeError):  # on Windows, and in a thread
        loop.add_signal_handler(signal.SIGTERM, lambda: loop.call_later(process.leave(), running.cancel))
    try:
        return await running
    except asyncio.CancelledError:
        if not process.leaving:
            raise
        raise CutShort("stopped by SIGTERM") from None


def take_part(
    file: str | Path, id: str, overrides: Sequence[str], keys: Path | None, plain: bool, as_json: bool
) -> None:
    """Run one node of the file to its end."""
    with node_log(id, err=as_json) as log:
        _take_part(file, id, overrides, keys, plain, as_json, log)


def _take_part(
    file: str | Path,
    id: str,
    overrides: Sequence[str],
    keys: Path | None,
    plain: bool,
    as_json: bool,
    log: logging.Logger,
) -> None:
    from byzflow.config import config, schemas
    from byzflow.config.deployment import deploy
    from byzflow.config.typed_file import at
    from byzflow.federation import monitors
    from byzflow.federation.processes.description_agreement import Agreement
    from byzflow.federation.processes.process_roles import process_of
    from byzflow.federation.round_report import RoundFile

    found = config.load(file, overrides, note=log.warning)
    with at(str(file)):
        deployment = deploy(found, schemas.graph(found))

    worth_a_line = RoundLines(deployment.total)

    def show(report: Any) -> None:
        if as_json:
            click.echo(json_text(report.as_dict()))
            return
        if not worth_a_line(report):
            return
        names = ", ".join(map(str, report.connected))
        line = report.line().replace(" connected", f" connected: {names}", 1)
        if len(report.digests) == 1:
            line += f" | all models equal: {next(iter(report.digests))[:12]}"
        log.log(logging.WARNING if report.problem or report.rejected or report.errors else logging.INFO, "%s", line)

    with ExitStack() as until_end:

        def open_file() -> None:  # not before the node listens: the file may be that of a process which does already
            if (path := process.file_of(found.metrics.file)) is not None:
                rounds = RoundFile(path, done=process.done, extend=True)
                process.sinks = (*process.sinks, until_end.enter_context(closing(rounds)))
            if found.metrics.monitors and process.keeps_figures:
                settings = dict(config.flat(found.as_dict()))
                watched = monitors.Monitors(found.metrics.monitors, settings, process.done)
                process.sinks = (*process.sinks, until_end.enter_context(watched))

        if found.metrics.file is not None:
            with at("metrics.file"):
                RoundFile.check(found.metrics.file)
        with at("metrics.monitors"):
            monitors.check(found.metrics.monitors)
        node = int(id) if id.isdecimal() else id
        tells: dict[str, Any] = {"say": log.info, "warn": log.warning, "sinks": [show], "on_open": open_file}
        process = process_of(deployment, node, keys=keys, plain=plain, **tells)
        try:
            if isinstance(process, Agreement):
                process = asyncio.run(_until_stopped(process, process.successor()))
            outcome = asyncio.run(_until_stopped(process, process.run()))
        except KeyboardInterrupt:
            log.info("stopped by the keyboard")
            sys.exit(STOPPED)
        except (CutShort, CheckpointError) as error:
            log.error("%s; start this node again to go on", error)
            sys.exit(AGAIN)
    if as_json:
        told = {"end": True, "rounds": outcome.rounds, "digest": outcome.digest, "metrics": outcome.metrics}
        click.echo(json_text(told))
    else:
        numbers = "".join(f", {name} {value:.4f}" for name, value in without_recalls(outcome.metrics).items())
        log.info("done after %d rounds%s; model %s", outcome.rounds, numbers, outcome.digest[:12])
