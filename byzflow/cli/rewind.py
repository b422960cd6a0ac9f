"""`byzflow rewind`: list the kept checkpoints of a server, or make a folder that resumes from one of them."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import click

from byzflow.errors import ByzflowError, CheckpointError, sanitize_line

if TYPE_CHECKING:
    from byzflow.verdicts.files import RunFile

FLOWER_FILE, NODE_FILE = "flower.safetensors", "federation.safetensors"


@click.command(name="rewind", short_help="Go back to an earlier round of a server's run.")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--round", "number", metavar="N", type=click.IntRange(0), help="Take the last kept round up to this one.")
@click.option("--to", "target", type=click.Path(path_type=Path), help="The new folder. Default: FOLDER-from-N.")
def command(folder: Path, number: int | None, target: Path | None) -> None:
    """List the kept rounds of a run beside its verdict. With --round, make a new folder that resumes from there.

    FOLDER is the checkpoint of Robust in Flower, or of the server of `byzflow node`. The run needs keep_checkpoints.
    Stop the server first. No old file changes, and spent privacy stays spent.
    """
    from byzflow.aggregation.kept_checkpoints import list_kept_rounds

    if target is not None and number is None:
        raise ByzflowError(f"--to {target} needs the round to go back to: add --round N")
    folder = Path(os.path.abspath(folder))
    checkpoints = [folder / name for name in (FLOWER_FILE, NODE_FILE) if list_kept_rounds(folder / name)]
    if not folder.is_dir():
        raise ByzflowError(f"the folder {folder} was not found: name the folder of the run's checkpoint")
    if not checkpoints:
        raise ByzflowError(
            f"{folder} has no kept rounds: a run needs keep_checkpoints=True in Robust, or federation.keep_checkpoints"
        )
    if len(checkpoints) > 1:
        raise ByzflowError(f"{folder} holds a run of Flower and one of byzflow node: move one of them away")
    if number is None:
        _print_rounds(checkpoints[0])
    else:
        _go_back(checkpoints[0], number, target)


def _read_notes(file: Path) -> Mapping[str, str]:
    from byzflow.aggregation.kept_checkpoints import NOTES
    from byzflow.aggregation.state import as_checkpoint_error, read_state_file

    with as_checkpoint_error(file):
        notes = read_state_file(file).get(NOTES, {})
        return {name: str(notes.get(name, "")) for name in ("time", "suspects", "rounds_file")}


def _read_run(notes: Mapping[str, str]) -> RunFile | None:
    """Return the rounds that the run has written; None without a readable file."""
    from byzflow.verdicts.files import RunFile

    if not notes.get("rounds_file", "") or not Path(notes["rounds_file"]).is_file():
        return None
    try:
        run = RunFile(notes["rounds_file"])
        run.read_all()
    except ByzflowError:
        return None
    return run


def _belongs_to(run: RunFile, checkpoint: Path) -> bool:
    """Return whether the last run of the file is that of this checkpoint. A later one may have written to it."""
    return os.path.realpath(run.rounds[-1].kept_folder) == os.path.realpath(checkpoint.parent)


def _print_rounds(checkpoint: Path) -> None:
    from byzflow.aggregation.kept_checkpoints import list_kept_rounds

    click.echo(f"{'round':>7}  {'saved at':25}  suspects")
    notes: Mapping[str, str] = {}
    for number, file in list_kept_rounds(checkpoint).items():
        try:
            notes = _read_notes(file)
        except CheckpointError as error:
            click.echo(f"{number:7}  damaged: {sanitize_line(str(error))}")
        else:
            click.echo(f"{number:7}  {sanitize_line(notes['time']):25}  {sanitize_line(notes['suspects']) or '-'}")
    if (run := _read_run(notes)) is not None and _belongs_to(run, checkpoint):
        click.echo(f"\n{run.judge()}")
    else:
        click.echo("\nAn attack begins some rounds before its sender is suspect. Next: choose a round, with --round N.")


def _go_back(checkpoint: Path, number: int, target: Path | None) -> None:
    from byzflow.aggregation.kept_checkpoints import has_privacy, list_kept_rounds, read_abandoned, rewind_run
    from byzflow.aggregation.state import load_state
    from byzflow.verdicts.recovery import format_exclusion

    kept, source = list_kept_rounds(checkpoint), checkpoint.parent
    if not min(kept) <= number < max(kept):
        raise ByzflowError(f"--round must be at least {min(kept)} and below {max(kept)}, the last one, got {number}")
    chosen = max(rounds for rounds in kept if rounds <= number)
    folder = Path(os.path.abspath(target or f"{source}-from-{chosen}"))
    rewind_run(checkpoint, chosen, folder)
    saved = load_state(folder / checkpoint.name)
    first, last = read_abandoned(saved)
    if chosen != number:
        click.echo(f"Round {number} was not kept, and {chosen} is the last one before it.")
    click.echo(f"{folder} resumes after round {chosen}, and abandons rounds {first} to {last}.")
    if has_privacy(saved):
        click.echo(f"Their privacy stays spent. Do not resume {source} again: it would not count the new rounds.")
    run = _read_run(_read_notes(kept[chosen]))
    exclusion = format_exclusion(run.rounds) if run is not None and _belongs_to(run, checkpoint) else ""
    if checkpoint.name == FLOWER_FILE:
        settings = ", ".join(filter(None, [f"checkpoint={json.dumps(str(folder), ensure_ascii=False)}", exclusion]))
    else:
        settings = f"--resume --set {shlex.quote(f'federation.checkpoint={folder}')} {exclusion}".strip()
    click.echo(f"Next: start the server again with {settings}")
