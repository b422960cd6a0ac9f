"""The work of `byzflow rewind`. For `--without`: the nodes of a site, the round from which it counts, and its files."""

from __future__ import annotations

import glob
import json
import math
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from byzflow.aggregation.state import as_checkpoint_error, load_state, read_state_file
from byzflow.checkpoints import run_folder
from byzflow.checkpoints.global_model import GLOBAL_MODEL_FILE
from byzflow.checkpoints.rewind import find_run_checkpoints, has_privacy, rewind_run
from byzflow.checkpoints.run_folder import FEDERATION_FILE, FLOWER_FILE, NOTES, list_kept_rounds
from byzflow.cli.outputs import print_note
from byzflow.common.text.json_text import json_text
from byzflow.common.text.name_lists import join_names
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError, CheckpointError, SpecError, sanitize_line
from byzflow.federation.runtime.checkpoint import DATA_DIGEST
from byzflow.upgrade.checkpoints import add_earlier_members, rebuild_suspect_history
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.identities import MAX_LISTED_SITES, list_spellings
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


def _read_history(checkpoint: Path) -> SuspectHistory:
    """Return the suspects and exclusions in the newest readable checkpoint with notes."""
    for file in (checkpoint, *reversed(list_kept_rounds(checkpoint).values())):
        with suppress(CheckpointError), as_checkpoint_error(file):
            saved = read_state_file(file)
            if NOTES in saved:
                history = run_folder.read_suspect_history(saved)
                if history is not None and history.members_since == 1:
                    return history
                run = _read_run(saved[NOTES], checkpoint)
                return add_earlier_members(history or rebuild_suspect_history(saved, run, print_note), run)
    return SuspectHistory()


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


def _make_folder(checkpoint: Path, chosen: int, target: Path | None, history: SuspectHistory) -> Path:
    folder = Path(os.path.abspath(target or f"{checkpoint.parent}-from-{chosen}"))
    rewind_run(checkpoint, chosen, folder, history)
    return folder


def _print_rollback(checkpoint: Path, folder: Path, chosen: int, history: SuspectHistory) -> None:
    source = checkpoint.parent
    saved = load_state(folder / checkpoint.name)
    first, last = run_folder.read_abandoned(saved)
    click.echo(f"{folder} resumes after round {chosen}, and abandons rounds {first} to {last}.")
    if has_privacy(saved):
        click.echo(f"Their privacy stays spent. Do not resume {source} again: it would not count the new rounds.")
    _print_warnings(history, chosen)
    _print_next_start(folder / checkpoint.name, history.list_exclusions())


def withdraw_site(checkpoint: Path, query: str, target: Path | None, as_json: bool) -> None:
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


def select_nodes(history: SuspectHistory, query: str) -> list[str]:
    """Return the node ids of a site. Raises SpecError for an unknown one.

    A client that restarts gets a new id. So nodes at other times with the same name or self-reported id count too.
    """
    members = history.members
    node_id = query.removeprefix("node ").removeprefix("node-")
    nodes = [node for node, member in members.items() if query == member.name or node == node_id]
    if query and not nodes:
        nodes = [node for node, member in members.items() if query in list_spellings(member.reported_id)]
    if not nodes:
        names = join_names(dict.fromkeys(member.name for member in members.values()), MAX_LISTED_SITES)
        step = f"pass one of {names}" if names else "restore the audit file of this older run, or pass --round N"
        raise SpecError(sanitize_line(f"--without {query!r} is no site that the checkpoint records: {step}", 1000))
    own = members[nodes[0]]
    for node, member in members.items():
        is_namesake = member.name == own.name or (own.reported_id and member.reported_id == own.reported_id)
        overlaps = member.first_round <= own.last_round and own.first_round <= member.last_round
        if is_namesake and not overlaps and node not in nodes:
            nodes.append(node)
    return nodes


class Footprint:
    """What the folder of a checkpoint holds of these nodes. A round without a record counts as if it had used them.

    `counted_round` is the first round whose model or state has anything of them: 0 for the schema, None for no round.
    From `first_round` on, the checkpoints name them.
    """

    def __init__(self, checkpoint: Path, history: SuspectHistory, nodes: Collection[str]) -> None:
        self._checkpoint = checkpoint
        saved = load_state(checkpoint)
        members = [history.members[node] for node in nodes if node in history.members]
        reasons = {}
        with as_checkpoint_error(checkpoint):
            self._notes = dict(saved.get(NOTES, {}))
            last_round = max([int(saved["rounds"]), *list_kept_rounds(checkpoint)])
            if _has_inferred_scales(saved.get("settings", {})) and set(nodes).difference(history.outside_schema):
                reasons[0] = "its column summaries have set the model's schema and scales, before round 1"
        if history.last_round < last_round:
            reasons[history.last_round + 1] = f"no readable checkpoint records round {history.last_round + 1}"
        if last_round and history.members_since != 1:
            reasons[1] = "the checkpoint does not record who took part in the first rounds"
        for member in members:
            if member.counted_round is not None:
                reasons[member.counted_round] = f"it first counted in round {member.counted_round}"
        self.counted_round = min(reasons, default=None)
        self.reason = reasons[min(reasons)] if reasons else "none of its updates counted, so no rollback is needed"
        self.first_round = min([*reasons, *(member.first_round for member in members)], default=math.inf)

    def list_files(self) -> list[Path]:
        """Return the files with their updates or effects, or with records such as their scores and errors."""
        if self.first_round == math.inf:
            return []
        checkpoint = self._checkpoint
        files = sorted(checkpoint.parent.glob(f"{checkpoint.name}*"))
        files += [file for number, file in list_kept_rounds(checkpoint).items() if number >= self.first_round]
        outputs = [self._notes.get("rounds_file")]
        if self.counted_round is not None:
            outputs += [checkpoint.with_name(GLOBAL_MODEL_FILE), self._notes.get("model_file")]
        for file in map(Path, filter(None, outputs)):
            files += [file, file.with_suffix(".html")]  # as `byzflow report` names its page
            files += sorted(file.parent.glob(f"{glob.escape(file.stem)}-abandoned-*{file.suffix}"))
        return [file for file in files if file.is_file()]


def _has_inferred_scales(settings: Mapping[str, Any]) -> bool:
    """Return whether the inputs of a federation's model are scaled by the sites' data. Each setting is a `repr`."""
    name = settings.get("data.name", "")
    has_files = bool(name) and ":" not in name and name != repr(settings.get(DATA_DIGEST))
    return settings.get("data.standardize") == "True" or (has_files and settings.get("data.description") == "None")
