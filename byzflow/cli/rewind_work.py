"""The work of `byzflow rewind`."""

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from byzflow.aggregation.state import as_checkpoint_error, get_previous_path, load_state, read_state_file
from byzflow.checkpoints import run_folder
from byzflow.checkpoints.outputs import read_outputs
from byzflow.checkpoints.rewind import Erase, find_run_checkpoints, has_privacy, rewind_run
from byzflow.checkpoints.run_folder import FEDERATION_FILE, FLOWER_FILE, NOTES, list_kept_rounds
from byzflow.checkpoints.upgrade import add_earlier_members, rebuild_suspect_history
from byzflow.cli.rewind_site import Footprint, select_nodes
from byzflow.cli.stdout import print_note
from byzflow.common.text.json_text import json_text
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError, CheckpointError, sanitize_line
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.recovery import describe_rollback, format_exclusion
from byzflow.verdicts.rounds import FLOWER, NODE
from byzflow.verdicts.suspect_history import SuspectHistory, find_common_clean_round


def _read_run(notes: Mapping[str, str], checkpoint: Path) -> RunFile | None:
    """Return the rounds that this run has written; None without a readable file, or if a later run wrote to it."""
    if not notes.get("rounds_file", "") or not Path(notes["rounds_file"]).is_file():
        return None
    try:
        run = RunFile(notes["rounds_file"])
        run.read_all()
    except ByzflowError:
        return None
    is_own = os.path.realpath(run.rounds[-1].kept_folder) == os.path.realpath(checkpoint.parent)
    return run if is_own else None


def _read_newest(checkpoint: Path, key: str = "rounds") -> dict[str, Any]:
    """Return the newest readable checkpoint with this key; {} without one."""
    for file in (checkpoint, get_previous_path(checkpoint), *reversed(list_kept_rounds(checkpoint).values())):
        with suppress(CheckpointError):
            if key in (saved := read_state_file(file)):
                return saved
    return {}


def _read_history(checkpoint: Path) -> SuspectHistory:
    """Return the suspects, members and exclusions of a folder. Its audit may have members that no checkpoint has."""
    saved = _read_newest(checkpoint, NOTES)
    if not saved:
        return SuspectHistory()
    with as_checkpoint_error(checkpoint):
        run = _read_run(saved[NOTES], checkpoint)
        history = run_folder.read_suspect_history(saved) or rebuild_suspect_history(saved, run, print_note)
        if history.members_since != 1:
            history = add_earlier_members(history, run)
        history.excluded = list(run_folder.read_exclusions(_read_newest(checkpoint))) or history.excluded
    if run is not None:
        for round in run.rounds:
            if round.number > history.last_round:
                names = {round.get_node_id(name): name for name in round.participants}
                history.add_members(round.number, names, set(map(round.get_node_id, round.list_senders())), {})
    return history


def print_rounds(checkpoint: Path) -> None:
    click.echo(f"{'round':>7}  {'saved at':25}  suspects")
    notes: Mapping[str, str] = {}
    for number, file in list_kept_rounds(checkpoint).items():
        try:
            with as_checkpoint_error(file):
                stored = read_state_file(file).get(NOTES, {})
                notes = {name: str(stored.get(name, "")) for name in ("time", "suspects", "rounds_file")}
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
    if run is not None and (verdict := run.judge()):
        states = {state: text for state, text in verdict.training.items() if state != "recovery"}
        click.echo(replace(verdict, training=states))
    if find_common_clean_round(history.select_current().values()) is None:
        click.echo("A fault begins some rounds before its sender is suspect. Next: choose a round, with --round N.")
    else:
        server = FLOWER if checkpoint.name == FLOWER_FILE else NODE
        click.echo(describe_rollback(history, str(checkpoint.parent), server))


def roll_back(checkpoint: Path, number: int, target: Path | None) -> None:
    kept = list_kept_rounds(checkpoint)
    if not min(kept) <= number < max(kept):
        raise ByzflowError(f"--round must be at least {min(kept)} and below {max(kept)}, the last one, got {number}")
    chosen = max(rounds for rounds in kept if rounds <= number)
    history = _read_history(checkpoint)
    folder = _make_folder(checkpoint, chosen, target, history)
    if chosen != number:
        click.echo(f"Round {number} was not kept, and {chosen} is the last one before it.")
    _print_rollback(checkpoint, folder, chosen, history)


def _make_folder(
    checkpoint: Path, chosen: int, target: Path | None, history: SuspectHistory, erase: Erase | None = None
) -> Path:
    folder = Path(os.path.abspath(target or f"{checkpoint.parent}-from-{chosen}"))
    rewind_run(checkpoint, chosen, folder, history, erase)
    return folder


def _print_rollback(checkpoint: Path, folder: Path, chosen: int, history: SuspectHistory) -> None:
    source = checkpoint.parent
    saved = load_state(folder / checkpoint.name)
    abandoned = run_folder.read_abandoned(saved)
    loss = f", and abandons rounds {abandoned[0]} to {abandoned[1]}" if abandoned else ""
    click.echo(f"{folder} resumes after round {chosen}{loss}.")
    if has_privacy(saved):
        click.echo(f"The run's privacy stays spent. Do not resume {source} again: it would not count the new rounds.")
    _print_warnings(history, chosen)
    _print_next_start(folder / checkpoint.name, history.list_exclusions())


def withdraw_sites(checkpoint: Path, queries: Sequence[str], target: Path | None, as_json: bool) -> None:
    folders = _drop_second_paths([checkpoint, *find_run_checkpoints(checkpoint, target or checkpoint.parent)])
    histories = {file: _read_history(file) for file in folders}
    history = histories[checkpoint]
    members = {node: member for other in reversed(histories.values()) for node, member in other.members.items()}
    sites = [select_nodes(members, query, history.last_round) for query in queries]
    names = {node: members[node].name for site in sites for node in site}
    own = Footprint(checkpoint, _read_newest(checkpoint), history, names)
    files = own.list_files()
    history.excluded = list(dict.fromkeys([*history.excluded, *names]))
    for file, other in list(histories.items())[1:]:
        files += _list_other_files(file, other, names)
        if file.parent not in read_outputs(checkpoint):  # since such an origin, a node may have been readmitted
            _adopt_exclusions(history, other, file.parent)
    paths = list(map(str, _drop_second_paths(files)))
    history.members = members
    chosen = own.clean_round
    folder = None if chosen is None else _make_folder(checkpoint, chosen, target, history, own.erase_records)
    name = ", ".join(dict.fromkeys(names[site[0]] for site in sites))
    counted = own.counted_round
    needs_new_run = counted is not None and not chosen
    if as_json:
        facts = {"site": name, "nodes": list(names), "counted_round": counted, "reason": own.reason, "files": paths}
        rollback = {"round": chosen, "folder": folder and str(folder), "needs_new_run": needs_new_run}
        click.echo(json_text({**facts, **rollback, "exclude_nodes": history.list_exclusions()}))
        return
    click.echo(f"{sanitize_line(name)}: {own.reason}.")
    if needs_new_run:
        click.echo("No trained round is kept from before that, so only a new run removes the site.")
    click.echo("Delete these files. Logs, reports, and your own copies of the model may also hold the site:")
    for path in paths:
        click.echo(f"    {path}")
    if folder is not None and chosen is not None:
        _print_rollback(checkpoint, folder, chosen, history)
    else:
        server = FLOWER if checkpoint.name == FLOWER_FILE else NODE
        click.echo(f"Next: start a new run in a new folder, with {format_exclusion(history.list_exclusions(), server)}")


def _drop_second_paths(files: list[Path]) -> list[Path]:
    """Return each file once, although a link such as "latest" may lead to its folder too."""
    first_paths: dict[Path, Path] = {}
    for file in files:
        first_paths.setdefault(file.parent.resolve() / file.name, file)
    return list(first_paths.values())


def _list_other_files(checkpoint: Path, history: SuspectHistory, names: Mapping[str, str]) -> list[Path]:
    """Return the files of another folder of the run, unless it has gone on without these nodes."""
    footprint = Footprint(checkpoint, _read_newest(checkpoint), history, names)
    files = footprint.list_files()
    if files and footprint.counted_round is None and names.keys() <= set(history.excluded):
        print_note(
            f"{checkpoint.parent} has trained without the site, but names it: repeat this command on that folder"
        )
        return []
    return files


def _adopt_exclusions(history: SuspectHistory, other: SuspectHistory, folder: Path) -> None:
    if lacking := [node for node in other.excluded if node not in history.list_exclusions()]:
        history.excluded += lacking
        print_note(
            f"{folder} excludes node {', '.join(lacking)}, so the new folder does too. If that site has withdrawn, "
            "repeat this command with a further --without for it"
        )


def _print_warnings(history: SuspectHistory, chosen: int) -> None:
    """Tell if the chosen round is not clean, or if the run cannot start with its exclusions."""
    for suspect in history.select_involved(chosen).values():
        verb = "already contains" if suspect.first_round <= chosen else "may contain"
        line = f"Warning: round {chosen} {verb} suspect updates of {sanitize_line(suspect.name)}."
        if suspect.clean_round is not None:
            line += f" To undo them, use --round {suspect.clean_round}."
        click.echo(line)
    lacking = 0 if history.max_excluded is None else len(history.list_exclusions()) - history.max_excluded
    if lacking > 0:
        click.echo(f"Warning: too few nodes are left for the aggregator. Connect {lacking} more first.")


def _print_next_start(checkpoint: Path, excluded: list[str]) -> None:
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
