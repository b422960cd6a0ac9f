"""`byzflow watch`: the live view of a run, from the file that it writes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from time import process_time
from typing import TYPE_CHECKING

import click

from byzflow.cli.stdout import print_note
from byzflow.common.text.json_text import json_text
from byzflow.errors import ByzflowError

if TYPE_CHECKING:
    from rich.console import Console

    from byzflow.verdicts.files import RunFile

POLL_INTERVAL_S = 0.5
MAX_BUSY_SHARE = 0.05  # of one core, which the run itself may need
PACE_LINES = 2


@click.command(name="watch", short_help="Monitor a running job.")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="Print the verdict as a line of JSON whenever the file grows.")
def command(file: Path, as_json: bool) -> None:
    """Monitor the participants and verdict of a running job, until Ctrl-C.

    FILE is Flower's audit_file, a federation's metrics.file (.jsonl), or Lightning's faults.jsonl. It need not exist
    yet. A stall is reported when a round takes five times longer than usual. A run with many rounds is shown less
    often, so that judging it takes at most 5% of a core.
    """
    from byzflow.common.text.console import Console
    from byzflow.verdicts.files import RunFile

    run, console = RunFile(file), Console(highlight=False)
    if not file.parent.is_dir():
        raise ByzflowError(f"the folder {file.parent} was not found: check the path of {file.name}")
    if not file.exists():
        print_note(f"waiting for {file}")
    with suppress(KeyboardInterrupt):
        if console.is_terminal and not as_json:
            _show_live_view(run, console)
        else:
            _print_verdicts(run, as_json)


def _follow_file(run: RunFile) -> Iterator[bool]:
    """Yield whether the file has changed, again and again, until the user ends the program.

    A verdict needs all rounds, because a late one can withdraw an early accusation. So the pauses grow with the time
    that it takes, and the rounds of a pause are judged together.
    """
    while True:
        has_changed = run.read_new()
        start = process_time()
        yield has_changed
        time.sleep(max(POLL_INTERVAL_S, (process_time() - start) / MAX_BUSY_SHARE))


def _show_live_view(run: RunFile, console: Console) -> None:
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    from byzflow.cli.run_view import render_run_file
    from byzflow.verdicts.pace import describe_pace

    view, shown_pace = None, ""
    with Live(console=console, auto_refresh=False) as live:
        for has_changed in _follow_file(run):
            pace, is_overdue = describe_pace(run.rounds, datetime.now(UTC).timestamp())
            footer = [Text(pace, "yellow" if is_overdue else "dim")] if pace else []
            if has_changed:
                view = render_run_file(run, console, PACE_LINES if pace else 0)
            if view is not None and (has_changed or pace != shown_pace):
                live.update(Group(view, *footer), refresh=True)
            shown_pace = pace


def _print_verdicts(run: RunFile, as_json: bool) -> None:
    """Print the verdict after each change of the file, and one line on stderr when the next round is overdue."""
    from byzflow.verdicts.pace import describe_pace

    was_overdue = False
    for has_changed in _follow_file(run):
        if has_changed and (verdict := run.judge()) is not None:
            click.echo(json_text(verdict.as_dict()) if as_json else f"{verdict}\n")
        pace, is_overdue = describe_pace(run.rounds, datetime.now(UTC).timestamp())
        if is_overdue and not was_overdue:
            print_note(pace)
        was_overdue = is_overdue
