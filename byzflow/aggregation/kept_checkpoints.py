"""The earlier checkpoints of a server, and a new folder that resumes from one of them.

They lie in a folder beside the newest checkpoint. Each is a second name of the file that its round wrote.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

from byzflow.aggregation.history_file import EARLIER, get_history_path
from byzflow.aggregation.state import as_checkpoint_error, load_state, read_state_file, save_state
from byzflow.common.output_files import link_or_copy, replace_file
from byzflow.common.run_folder import open_scratch_folder
from byzflow.common.system import sync_folder
from byzflow.errors import CheckpointError, NotWritten
from byzflow.upgrade.servers import infer_trained_more
from byzflow.verdicts.suspect_history import SuspectHistory

# A rollback so loses at most a quarter more rounds than it must.
KEPT_PER_DOUBLING = 4
NOTES, ABANDONED, ACCOUNTANT = "notes", "abandoned", "accountant"
"""Keys of a checkpoint: `make_notes`, the first and last round that a new folder has left behind, and spent privacy."""
# The rounds that rollbacks have discarded have spent privacy too.
DISCARDED = "discarded_rounds"
SUSPECT_HISTORY = "suspect_history"


def get_kept_folder(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"{checkpoint.name}.kept")


def list_kept_rounds(checkpoint: Path) -> dict[int, Path]:
    """Return the files by their number of finished rounds, the earliest first."""
    files = get_kept_folder(checkpoint).glob("*.safetensors")
    return dict(sorted((int(file.stem), file) for file in files if re.fullmatch("[0-9]+", file.stem)))


def make_notes(
    suspects: Iterable[str], rounds_file: str | Path | None, history: SuspectHistory | None = None
) -> dict[str, Any]:
    """Return the entry of a checkpoint for `byzflow rewind`. `rounds_file` gives the run's verdict."""
    time = datetime.now(UTC).isoformat(timespec="seconds")
    file = "" if rounds_file is None else str(Path(rounds_file).absolute())
    notes = {"time": time, "suspects": ", ".join(suspects), "rounds_file": file}
    if history is not None:
        notes[SUSPECT_HISTORY] = history.to_json()
    return {NOTES: notes}


def read_suspect_history(saved: Mapping[str, Any]) -> SuspectHistory | None:
    """Return the history in the notes of a checkpoint; None if it has none."""
    text = saved.get(NOTES, {}).get(SUSPECT_HISTORY)
    return None if text is None else SuspectHistory.from_json(text)


def select_outdated_rounds(rounds: Collection[int], newest: int) -> list[int]:
    """Return the rounds to drop. The last 8 stay, then each second of 8 more, each fourth of 16 more, and so on."""
    outdated, before = [], -1
    for number in sorted(rounds):
        level = max(0, (max(0, newest - number) // KEPT_PER_DOUBLING).bit_length() - 1)
        span_start = number >> level << level
        if before >= span_start:
            outdated.append(number)
        else:
            before = number
    return outdated


def keep_checkpoint(checkpoint: Path, rounds: int) -> None:
    """Keep the checkpoint that was just written, and drop outdated ones. Raises NotWritten."""
    folder = get_kept_folder(checkpoint)
    try:
        folder.mkdir(exist_ok=True)
        with open_scratch_folder(checkpoint) as scratch:
            link_or_copy(checkpoint, temporary := scratch / checkpoint.name)
            temporary.replace(folder / f"{rounds:06}.safetensors")
        kept = list_kept_rounds(checkpoint)
        for number in select_outdated_rounds(kept, rounds):
            kept[number].unlink()
    except OSError as error:
        raise NotWritten(f"round {rounds} is saved, but not kept in {folder}: {error.strerror}") from None


def keep_resumed_checkpoint(checkpoint: Path, rounds: int) -> None:
    """Keep the checkpoint if its run was killed before it could. The next round reports a full disk."""
    if rounds not in list_kept_rounds(checkpoint):
        with suppress(CheckpointError):
            if read_state_file(checkpoint)["rounds"] == rounds:  # else the run resumes from the one before it
                keep_checkpoint(checkpoint, rounds)


def move_kept_of_earlier_run(checkpoint: Path) -> None:
    """Rename the kept checkpoints if a run starts anew, so that two runs never mix. Raises NotWritten."""
    if last := max(list_kept_rounds(checkpoint), default=0):
        folder = get_kept_folder(checkpoint)
        try:
            folder.rename(find_free_name(folder.with_name(f"{checkpoint.name}.after-{last}-rounds.kept")))
        except OSError as error:
            raise NotWritten(f"{folder} belongs to an earlier run: {error.strerror}; move it away") from None


def find_free_name(path: Path) -> Path:
    """Return the path, or if it exists, the first free one with a number."""
    numbered = (path.with_stem(f"{path.stem}-{number}") for number in count(2))
    return next(name for name in numbered if not os.path.lexists(name)) if os.path.lexists(path) else path


def read_abandoned(saved: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the first and the last abandoned round, if `rewind_run` wrote this checkpoint; else ()."""
    return (int(saved[ABANDONED]["first"]), int(saved[ABANDONED]["last"])) if ABANDONED in saved else ()


def has_privacy(saved: Mapping[str, Any]) -> bool:
    return bool(saved.get(ACCOUNTANT) or _find_own_accountants(saved))


def rewind_run(checkpoint: Path, rounds: int, folder: Path, suspects: SuspectHistory | None = None) -> None:
    """Make a folder that resumes after a kept round, with the privacy that the whole run has spent.

    `suspects` is the history of the whole run. The new folder keeps what still holds of it.
    No existing file changes, and the folder appears as a whole or not at all. Raises CheckpointError.
    """
    if os.path.lexists(folder) and (not folder.is_dir() or any(folder.iterdir())):
        raise CheckpointError(f"{folder} exists already: name a new folder with --to")
    kept = list_kept_rounds(checkpoint)
    saved, newest = read_state_file(kept[rounds]), load_state(checkpoint)
    with as_checkpoint_error(checkpoint):
        if has_privacy(newest):
            _check_newest_budget(checkpoint, folder)
            saved[ACCOUNTANT] = newest.get(ACCOUNTANT)
            for (layer, name), accountant in _find_own_accountants(newest).items():
                saved["strategy"][layer][name] = accountant
        saved[ABANDONED] = {"first": rounds + 1, "last": max([int(newest["rounds"]), *read_abandoned(newest)])}
        if DISCARDED in newest:
            saved[DISCARDED] = _count_trained_rounds(newest) - rounds
        if suspects is not None:
            earlier = read_suspect_history(saved) or SuspectHistory()
            earlier.suspects |= suspects.select_involved(rounds)
            earlier.excluded = suspects.list_exclusions()
            saved.setdefault(NOTES, {})[SUSPECT_HISTORY] = earlier.to_json()
        history_bytes = int(saved[EARLIER]["bytes"]) if EARLIER in saved else 0
    unfinished = folder.with_name(f".{folder.name}.rewinding")  # a fixed name: it replaces that of a killed process
    file = unfinished / checkpoint.name
    try:
        shutil.rmtree(unfinished, ignore_errors=True)
        get_kept_folder(file).mkdir(parents=True)
        for number in kept:
            if number <= rounds:
                link_or_copy(kept[number], get_kept_folder(file) / kept[number].name)
        if history_bytes and (history := get_history_path(checkpoint)).exists():
            start = history.read_bytes()[:history_bytes]
            replace_file(get_history_path(file), start, is_private=True)  # no link: the new run appends
        save_state(file, saved)
        with suppress(FileNotFoundError):
            folder.rmdir()
        unfinished.rename(folder)
    except (OSError, NotWritten) as error:
        raise NotWritten(f"{folder} was not made, and {checkpoint.parent} is unchanged: {error}") from None
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    sync_folder(folder.parent)


def _find_own_accountants(saved: Mapping[str, Any]) -> dict[tuple[str, str], Any]:
    """Return the saved attributes of a Flower app's own strategies that are named as accountants."""
    layers = saved.get("strategy", {}).items()
    return {(layer, name): value for layer, values in layers for name, value in values.items() if ACCOUNTANT in name}


def _check_newest_budget(checkpoint: Path, target: Path) -> None:
    """Raise CheckpointError if the checkpoint lacks spent privacy: it is damaged, or a folder beside it went on."""
    try:
        newest = read_state_file(checkpoint)
    except CheckpointError as error:
        raise CheckpointError(f"{error}; an earlier one would count too little epsilon: restore this file") from None
    first = next(iter(list_kept_rounds(checkpoint).values()))  # all folders of a run share it
    for parent in {checkpoint.parent.parent, target.parent}:
        for other in parent.glob(f"*/{checkpoint.name}"):
            twin = get_kept_folder(other) / first.name
            with suppress(OSError):  # another run, or the folder of another user
                if filecmp.cmp(first, twin, shallow=False) and _has_trained_more(load_state(other), newest):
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
