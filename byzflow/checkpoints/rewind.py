"""A new folder that resumes from a kept round of a run."""

import filecmp
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from byzflow.aggregation.state import as_checkpoint_error, has_checkpoint, load_state, read_state_file, save_state
from byzflow.checkpoints.exclusions import EXCLUDED, describe_exclusions
from byzflow.checkpoints.global_model import GLOBAL_MODEL_FILE, encode_global_model
from byzflow.checkpoints.history_file import EARLIER, get_history_path
from byzflow.checkpoints.outputs import read_outputs, record_outputs
from byzflow.checkpoints.run_folder import (
    ABANDONED,
    ACCOUNTANT,
    DISCARDED,
    FLOWER_FILE,
    NOTES,
    SUSPECT_HISTORY,
    get_kept_folder,
    list_kept_rounds,
    load_without_fallback,
    read_abandoned,
    read_exclusions,
    read_suspect_history,
)
from byzflow.checkpoints.upgrade import infer_trained_more
from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import link_or_copy, replace_file
from byzflow.common.system import sync_folder
from byzflow.errors import CheckpointError, NotWritten
from byzflow.verdicts.suspect_history import SuspectHistory

Erase = Callable[[dict[str, Any]], bool]
"""Removes the records of withdrawn sites from a checkpoint, in place. Returns whether it had any."""


def has_privacy(saved: Mapping[str, Any]) -> bool:
    return bool(saved.get(ACCOUNTANT) or _find_own_accountants(saved))


def rewind_run(
    checkpoint: Path, rounds: int, folder: Path, suspects: SuspectHistory, erase: Erase | None = None
) -> None:
    """Make a folder that resumes after a kept round, or the last one, with the privacy that the run has spent.

    `suspects` is the history of the whole run. The new folder keeps what still holds of it.
    No existing file changes, and the folder appears as a whole or not at all. Raises CheckpointError.
    """
    kept = list_kept_rounds(checkpoint)
    saved = read_state_file(kept[rounds]) if rounds in kept else load_state(checkpoint)
    newest = load_state(checkpoint)
    with as_checkpoint_error(checkpoint):
        if has_privacy(newest):
            saved[ACCOUNTANT] = newest.get(ACCOUNTANT)
            for (layer, name), accountant in _find_own_accountants(newest).items():
                saved["strategy"][layer][name] = accountant
        last = max([int(newest["rounds"]), *read_abandoned(newest)])
        if last > rounds:
            saved[ABANDONED] = {"first": rounds + 1, "last": last}
        if DISCARDED in newest:
            saved[DISCARDED] = _count_trained_rounds(newest) - rounds
        earlier = read_suspect_history(saved) or SuspectHistory()
        earlier.suspects |= suspects.select_involved(rounds)
        earlier.excluded = suspects.list_exclusions()
        earlier.outside_schema = suspects.outside_schema
        saved.setdefault(NOTES, {})[SUSPECT_HISTORY] = earlier.to_json()
        names = {node: member.name for node, member in suspects.members.items()}
        saved[EXCLUDED] = describe_exclusions(earlier.excluded, names) | read_exclusions(newest)
        if erase is not None:
            erase(saved)
    write_folder(checkpoint, saved, folder, rounds, erase)


def write_folder(
    checkpoint: Path, saved: Mapping[str, Any], folder: Path, last_kept: int, erase: Erase | None = None
) -> None:
    """Make a folder of this checkpoint's run that resumes from `saved`, and has its kept rounds up to `last_kept`."""
    if os.path.lexists(folder) and (not folder.is_dir() or any(folder.iterdir())):
        raise CheckpointError(f"{folder} exists already: name a new folder with --to, or to= in Python")
    kept = list_kept_rounds(checkpoint)
    with as_checkpoint_error(checkpoint):
        if kept and has_privacy(saved):
            _check_newest_budget(checkpoint, folder)
        history_bytes = int(saved[EARLIER]["bytes"]) if EARLIER in saved else 0
    unfinished = folder.with_name(f".{folder.name}.rewinding")  # a fixed name: it replaces that of a killed process
    file = unfinished / checkpoint.name
    try:
        shutil.rmtree(unfinished, ignore_errors=True)
        get_kept_folder(file).mkdir(parents=True)
        for number in kept:
            if number <= last_kept:
                _copy_kept_round(kept[number], get_kept_folder(file) / kept[number].name, erase)
        record_outputs(file, [*read_outputs(checkpoint), checkpoint.parent])
        if history_bytes and path_exists(history := get_history_path(checkpoint)):
            start = history.read_bytes()[:history_bytes]
            replace_file(get_history_path(file), start, is_private=True)  # no link: the new run appends
        save_state(file, saved)
        if file.name == FLOWER_FILE:
            replace_file(unfinished / GLOBAL_MODEL_FILE, encode_global_model(saved["model"]))
        with suppress(FileNotFoundError):
            folder.rmdir()
        unfinished.rename(folder)
    except (OSError, NotWritten) as error:
        raise NotWritten(f"{folder} was not made, and {checkpoint.parent} is unchanged: {error}") from None
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    sync_folder(folder.parent)


def _copy_kept_round(source: Path, target: Path, erase: Erase | None) -> None:
    if erase is not None:
        try:
            with as_checkpoint_error(source):
                saved = read_state_file(source)
                has_changed = erase(saved)
        except CheckpointError:  # nobody knows what it holds, and no rollback can use it
            return
        if has_changed:
            save_state(target, saved)
            return
    link_or_copy(source, target)


def _find_own_accountants(saved: Mapping[str, Any]) -> dict[tuple[str, str], Any]:
    """Return the saved attributes of a Flower app's own strategies that are named as accountants."""
    layers = saved.get("strategy", {}).items()
    return {(layer, name): value for layer, values in layers for name, value in values.items() if ACCOUNTANT in name}


def find_run_checkpoints(checkpoint: Path, target: Path) -> Iterator[Path]:
    """Yield the checkpoint's path in each folder of this run beside this one, the target, or one that it came from."""
    first = next(iter(list_kept_rounds(checkpoint).values()))  # all folders of a run share it
    for parent in sorted({path.parent for path in (checkpoint.parent, target, *read_outputs(checkpoint))}):
        for kept_folder in sorted(parent.glob(f"*/{first.parent.name}")):
            with suppress(OSError):  # another run, or the folder of another user
                if filecmp.cmp(first, kept_folder / first.name, shallow=False):
                    yield kept_folder.with_name(checkpoint.name)


def _check_newest_budget(checkpoint: Path, target: Path) -> None:
    """Raise CheckpointError if the checkpoint lacks spent privacy: it is damaged, or a folder beside it went on."""
    newest = load_without_fallback(checkpoint)
    for other in find_run_checkpoints(checkpoint, target):
        if has_checkpoint(other) and _has_trained_more(load_state(other), newest):
            raise CheckpointError(
                f"{other.parent} continues this run, and has spent more privacy: go back from that folder"
            )


def _count_trained_rounds(saved: Mapping[str, Any]) -> int:
    return int(saved["rounds"]) + int(saved[DISCARDED])


def _has_trained_more(other: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
    """Compare two checkpoints of one run by their content. A copy of a folder has other file times."""
    if DISCARDED in other and DISCARDED in own:
        return _count_trained_rounds(other) > _count_trained_rounds(own)
    return infer_trained_more(other, own)
