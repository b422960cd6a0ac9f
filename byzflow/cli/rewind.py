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

from byzflow.cli.outputs import print_note
from byzflow.common.text.json_text import json_text
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError, CheckpointError, sanitize_line

if TYPE_CHECKING:
    from byzflow.verdicts.files import RunFile
    from byzflow.verdicts.suspect_history import SuspectHistory


@click.command(name="rewind", short_help="Roll a server's run back to an earlier round.")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--round", "number", metavar="N", type=click.IntRange(0), help="Use the last kept round up to this one.")
@click.option(
    "--without", "sites", metavar="SITE", multiple=True,
    help="Use the last kept round before this site first counted, exclude the site, and list the files that still hold "
    "something of it. SITE is its name, its node id, or the id that it reports, such as client-id=3.",
)  # fmt: skip
@click.option("--to", "target", type=click.Path(path_type=Path), help="The new folder. Default: FOLDER-from-N.")
@click.option("--json", "as_json", is_flag=True, help="Print the result of --without as JSON.")
def command(folder: Path, number: int | None, sites: tuple[str, ...], target: Path | None, as_json: bool) -> None:
    """List a run's checkpoints and suspects. With --round or --without, create a new folder to resume from.

    FOLDER is the checkpoint of Robust in Flower, or of the server of `byzflow node`. The run needs keep_checkpoints.
    Stop the server first. Existing files are unchanged, and spent privacy budget is not restored.
    """
    from byzflow.checkpoints.run_folder import FEDERATION_FILE, FLOWER_FILE, list_kept_rounds

    if len(sites) > 1:
        raise ByzflowError(f"--without takes one site, got {len(sites)}: repeat the command on the new folder")
    site = sites[0] if sites else None
    if site is not None and number is not None:
        raise ByzflowError(f"--without chooses the round itself: remove --round {number}")
    if site is None and as_json:
        raise ByzflowError("--json prints the result of --without: add --without SITE")
    if target is not None and number is None and site is None:
        raise ByzflowError(f"--to {target} needs the round to roll back to: add --round N or --without SITE")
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
    if site is not None:
        _withdraw(checkpoints[0], site, target, as_json)
    elif number is None:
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
    from byzflow.upgrade.checkpoints import add_earlier_members, rebuild_suspect_history
    from byzflow.verdicts.suspect_history import SuspectHistory

    for file in (checkpoint, *reversed(list_kept_rounds(checkpoint).values())):
        with suppress(CheckpointError), as_checkpoint_error(file):
            saved = read_state_file(file)
            if NOTES in saved:
                history = read_suspect_history(saved)
                if history is not None and history.members_since == 1:
                    return history
                run = _read_run(saved[NOTES], checkpoint)
                return add_earlier_members(history or rebuild_suspect_history(saved, run, print_note), run)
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
    from byzflow.checkpoints.run_folder import list_kept_rounds

    kept = list_kept_rounds(checkpoint)
    if not min(kept) <= number < max(kept):
        raise ByzflowError(f"--round must be at least {min(kept)} and below {max(kept)}, the last one, got {number}")
    chosen = max(rounds for rounds in kept if rounds <= number)
    history = _read_history(checkpoint)
    folder = _make_folder(checkpoint, chosen, target, history)
    if chosen != number:
        click.echo(f"Round {number} was not kept, and {chosen} is the last one before it.")
    _print_rollback(checkpoint, folder, chosen, history)


def _make_folder(checkpoint: Path, chosen: int, target: Path | None, history: SuspectHistory) -> Path:
    from byzflow.checkpoints.rewind import rewind_run

    folder = Path(os.path.abspath(target or f"{checkpoint.parent}-from-{chosen}"))
    rewind_run(checkpoint, chosen, folder, history)
    return folder


def _print_rollback(checkpoint: Path, folder: Path, chosen: int, history: SuspectHistory) -> None:
    from byzflow.aggregation.state import load_state
    from byzflow.checkpoints.rewind import has_privacy
    from byzflow.checkpoints.run_folder import read_abandoned

    source = checkpoint.parent
    saved = load_state(folder / checkpoint.name)
    first, last = read_abandoned(saved)
    click.echo(f"{folder} resumes after round {chosen}, and abandons rounds {first} to {last}.")
    if has_privacy(saved):
        click.echo(f"Their privacy stays spent. Do not resume {source} again: it would not count the new rounds.")
    _print_warnings(history, chosen)
    _print_next_start(folder / checkpoint.name, history.list_exclusions())


def _withdraw(checkpoint: Path, query: str, target: Path | None, as_json: bool) -> None:
    from byzflow.checkpoints.rewind import find_run_checkpoints
    from byzflow.checkpoints.run_folder import list_kept_rounds
    from byzflow.cli.withdrawal import Footprint, select_nodes

    history = _read_history(checkpoint)
    nodes = select_nodes(history, query)
    history.excluded = list(dict.fromkeys([*history.excluded, *nodes]))
    footprint = Footprint(checkpoint, history, nodes)
    counted = footprint.counted_round
    clean_rounds = [number for number in list_kept_rounds(checkpoint) if counted is not None and number < counted]
    chosen = max(clean_rounds, default=0)
    folder = _make_folder(checkpoint, chosen, target, history) if clean_rounds else None
    files = footprint.list_files()
    for other in find_run_checkpoints(checkpoint, folder or checkpoint.parent):
        if other.parent != folder or footprint.first_round <= chosen:
            with suppress(CheckpointError):  # a damaged folder must not hide the new one
                files += Footprint(other, _read_history(other), nodes).list_files()
    paths = list(dict.fromkeys(map(str, files)))
    name = history.members[nodes[0]].name
    needs_new_run = counted is not None and not chosen
    if as_json:
        facts = {"site": name, "nodes": nodes, "counted_round": counted, "reason": footprint.reason, "files": paths}
        rollback = {"round": folder and chosen, "folder": folder and str(folder), "needs_new_run": needs_new_run}
        click.echo(json_text({**facts, **rollback, "exclude_nodes": history.list_exclusions()}))
        return
    click.echo(f"{sanitize_line(name)}: {footprint.reason}.")
    if needs_new_run:
        click.echo("No trained round is kept from before that, so only a new run removes the site.")
    click.echo("These files still hold something of the site, and so may logs and copies of the model:")
    for path in paths:
        click.echo(f"    {path}")
    if folder is not None:
        _print_rollback(checkpoint, folder, chosen, history)
    elif counted is None:
        _print_next_start(checkpoint, history.list_exclusions())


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
