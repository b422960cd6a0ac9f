"""`byzflow rewind`: list the kept checkpoints of a server, or make a folder that resumes from one of them."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError, CheckpointError, sanitize_line

if TYPE_CHECKING:
    from byzflow.verdicts.files import RunFile
    from byzflow.verdicts.suspect_history import SuspectHistory


@click.command(name="rewind", short_help="Roll a server's run back to an earlier round.")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--round", "number", metavar="N", type=click.IntRange(0), help="Use the last kept round up to this one.")
@click.option("--to", "target", type=click.Path(path_type=Path), help="The new folder. Default: FOLDER-from-N.")
def command(folder: Path, number: int | None, target: Path | None) -> None:
    """List a run's checkpoints and suspects. With --round, roll back by creating a new folder to resume from.

    FOLDER is the checkpoint of Robust in Flower, or of the server of `byzflow node`. The run needs keep_checkpoints.
    Stop the server first. Existing files are unchanged, and spent privacy budget is not restored.
    """
    from byzflow.checkpoints.run_folder import FEDERATION_FILE, FLOWER_FILE, list_kept_rounds

    if target is not None and number is None:
        raise ByzflowError(f"--to {target} needs the round to roll back to: add --round N")
    folder = Path(os.path.abspath(folder))
    checkpoints = [folder / name for name in (FLOWER_FILE, FEDERATION_FILE) if list_kept_rounds(folder / name)]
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
        _roll_back(checkpoints[0], number, target)


def _read_notes(file: Path) -> Mapping[str, str]:
    from byzflow.aggregation.state import as_checkpoint_error, read_state_file
    from byzflow.checkpoints.run_folder import NOTES

    with as_checkpoint_error(file):
        notes = read_state_file(file).get(NOTES, {})
        return {name: str(notes.get(name, "")) for name in ("time", "suspects", "rounds_file")}


def _read_run(notes: Mapping[str, str], checkpoint: Path) -> RunFile | None:
    """Return the rounds that this run has written; None without a readable file, or if a later run wrote to it."""
    from byzflow.verdicts.files import RunFile

    if not notes.get("rounds_file", "") or not Path(notes["rounds_file"]).is_file():
        return None
    try:
        run = RunFile(notes["rounds_file"])
        run.read_all()
    except ByzflowError:
        return None
    is_own = os.path.realpath(run.rounds[-1].kept_folder) == os.path.realpath(checkpoint.parent)
    return run if is_own else None


def _read_history(checkpoint: Path) -> SuspectHistory:
    """Return the suspects and exclusions in the newest readable checkpoint with notes."""
    from byzflow.aggregation.state import as_checkpoint_error, read_state_file
    from byzflow.checkpoints.run_folder import NOTES, list_kept_rounds, read_suspect_history
    from byzflow.upgrade.checkpoints import rebuild_suspect_history
    from byzflow.verdicts.suspect_history import SuspectHistory

    for file in (checkpoint, *reversed(list_kept_rounds(checkpoint).values())):
        with suppress(CheckpointError), as_checkpoint_error(file):
            saved = read_state_file(file)
            if NOTES in saved:
                history = read_suspect_history(saved)
                return history or rebuild_suspect_history(saved, _read_run(saved[NOTES], checkpoint), click.echo)
    return SuspectHistory()


def _print_rounds(checkpoint: Path) -> None:
    from byzflow.checkpoints.run_folder import FLOWER_FILE, list_kept_rounds
    from byzflow.verdicts.recovery import describe_rollback
    from byzflow.verdicts.rounds import FLOWER, NODE
    from byzflow.verdicts.suspect_history import find_common_clean_round

    click.echo(f"{'round':>7}  {'saved at':25}  suspects")
    notes: Mapping[str, str] = {}
    for number, file in list_kept_rounds(checkpoint).items():
        try:
            notes = _read_notes(file)
        except CheckpointError as error:
            click.echo(f"{number:7}  damaged: {sanitize_line(str(error))}")
        else:
            click.echo(f"{number:7}  {sanitize_line(notes['time']):25}  {sanitize_line(notes['suspects']) or '-'}")
    click.echo()
    history = _read_history(checkpoint)
    for suspect in history.suspects.values():
        state = "cleared" if suspect.is_cleared else "suspect"
        clean_round = "unknown" if suspect.clean_round is None else suspect.clean_round
        click.echo(f"Last clean round of {sanitize_line(suspect.name)} ({state}): {clean_round}")
    run = _read_run(notes, checkpoint)
    verdict = None if run is None else run.judge()
    if verdict is not None:
        states = {state: text for state, text in verdict.training.items() if state != "recovery"}
        click.echo(replace(verdict, training=states))
    if find_common_clean_round(history.select_current().values()) is None:
        click.echo("A fault begins some rounds before its sender is suspect. Next: choose a round, with --round N.")
    else:
        server = FLOWER if checkpoint.name == FLOWER_FILE else NODE
        click.echo(describe_rollback(history, str(checkpoint.parent), server))


def _roll_back(checkpoint: Path, number: int, target: Path | None) -> None:
    from byzflow.aggregation.state import load_state
    from byzflow.checkpoints.rewind import has_privacy, rewind_run
    from byzflow.checkpoints.run_folder import list_kept_rounds, read_abandoned

    kept = list_kept_rounds(checkpoint)
    source = checkpoint.parent
    if not min(kept) <= number < max(kept):
        raise ByzflowError(f"--round must be at least {min(kept)} and below {max(kept)}, the last one, got {number}")
    chosen = max(rounds for rounds in kept if rounds <= number)
    folder = Path(os.path.abspath(target or f"{source}-from-{chosen}"))
    history = _read_history(checkpoint)
    rewind_run(checkpoint, chosen, folder, history)
    saved = load_state(folder / checkpoint.name)
    first, last = read_abandoned(saved)
    if chosen != number:
        click.echo(f"Round {number} was not kept, and {chosen} is the last one before it.")
    click.echo(f"{folder} resumes after round {chosen}, and abandons rounds {first} to {last}.")
    if has_privacy(saved):
        click.echo(f"Their privacy stays spent. Do not resume {source} again: it would not count the new rounds.")
    _print_warnings(history, chosen)
    _print_next_start(folder / checkpoint.name, history.list_exclusions())


def _print_warnings(history: SuspectHistory, chosen: int) -> None:
    """Tell if the chosen round is not clean, or if the run cannot start with its exclusions."""
    for suspect in history.select_involved(chosen).values():
        verb = "already contains" if suspect.first_round <= chosen else "may contain"
        line = f"Warning: round {chosen} {verb} suspect updates of {sanitize_line(suspect.name)}."
        if suspect.clean_round is not None:
            line += f" To undo them, use --round {suspect.clean_round}."
        click.echo(line)
    if history.max_excluded is not None:
        lacking = len(history.list_exclusions()) - history.max_excluded
        if lacking > 0:
            click.echo(f"Warning: too few nodes are left for the aggregator. Connect {lacking} more first.")


def _print_next_start(checkpoint: Path, excluded: list[str]) -> None:
    from byzflow.checkpoints.run_folder import FEDERATION_FILE
    from byzflow.verdicts.recovery import format_exclusion
    from byzflow.verdicts.rounds import FLOWER, NODE

    if checkpoint.name == FEDERATION_FILE:
        flags = "--resume --set " + quote_argument(f"federation.checkpoint={checkpoint.parent}")
        if excluded:
            flags += f" {format_exclusion(excluded, NODE)}"
        click.echo(f"Next: start the server again with {flags}")
        return
    folder = json.dumps(str(checkpoint.parent), ensure_ascii=False)
    arguments = f"checkpoint={folder}"
    keys = [f"robust-checkpoint={folder}"]
    if excluded:
        arguments += f", {format_exclusion(excluded, FLOWER)}"
        keys.append(f'robust-exclude-nodes="{",".join(excluded)}"')
    click.echo(f"Next: start the server again with {arguments}")
    click.echo(f"Or, for Robust.from_run_config: {' '.join(keys)}")
    # Flower's --run-config overrides only keys that this table has.
    click.echo("Flower accepts these keys only if pyproject.toml has them. Set them under [tool.flwr.app.config]:")
    for key in keys:
        click.echo(f"    {key}")
