"""The files of one run: its newest checkpoint, the one before it, their history, and the kept earlier rounds.

The kept rounds lie in a folder beside the newest checkpoint. Each is a second name of the file that its round wrote.
"""

import re
import secrets
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import chain, count
from pathlib import Path
from typing import Any

from byzflow.aggregation import state as files
from byzflow.checkpoints.exclusions import EXCLUDED
from byzflow.checkpoints.history_file import HistoryFile, get_history_path
from byzflow.checkpoints.lock import RunLock, identify_version
from byzflow.checkpoints.outputs import record_outputs
from byzflow.checkpoints.upgrade import infer_exclusions, upgrade_checkpoint
from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import link_or_copy
from byzflow.errors import CheckpointError, FederationError, NewerFormat, NotWritten
from byzflow.verdicts.suspect_history import SuspectHistory

FLOWER_FILE, FEDERATION_FILE = "flower.safetensors", "federation.safetensors"
# A rollback so loses at most a quarter more rounds than it must.
KEPT_PER_DOUBLING = 4
NOTES, ABANDONED, ACCOUNTANT = "notes", "abandoned", "accountant"
"""Keys of a checkpoint: `make_notes`, the first and last round that a new folder has left behind, and spent privacy."""
# The rounds that rollbacks have discarded have spent privacy too.
DISCARDED = "discarded_rounds"
SUSPECT_HISTORY = "suspect_history"
Warn = Callable[[str], None]


class WarnOnce:
    """Lets the training go on after a file was not written. It warns once, and again only after a success."""

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._has_failed = False

    @contextmanager
    def catch(self, kind: type[CheckpointError] = NotWritten) -> Iterator[None]:
        try:
            yield
        except kind as error:
            if not self._has_failed:
                self._warn(f"{error}; training continues")
            self._has_failed = True
        else:
            self._has_failed = False


class RunFolder:
    """The folder of the checkpoint `file`. With `keeps_rounds`, earlier checkpoints stay for `byzflow rewind`.

    A host calls `load` if it resumes. While it holds the `lock`, it calls `begin`, and then `save` after its rounds.
    """

    def __init__(self, file: Path, warn: Warn, keeps_rounds: bool = False) -> None:
        self.file = file
        self.keeps_rounds = keeps_rounds
        self.lock = RunLock(file, warn)
        self.history = HistoryFile(file)
        self.resumed_rounds = 0
        self.abandoned: tuple[int, ...] = ()
        self.suspects = SuspectHistory()
        self.outputs: list[str | Path] = []
        """The other files and folders that this start writes, for `byzflow rewind --without`."""
        self._warn = warn
        self._loaded_version: object = None
        self._keep_failure = WarnOnce(warn)
        self._writing = threading.Lock()  # the thread of a cancelled task may still write

    def load(self, upgrade: Callable[[Any], Mapping[str, Any]], is_private: bool = False) -> Mapping[str, Any]:
        """Return the checkpoint to resume from, after `upgrade` has given it today's keys. Raises CheckpointError."""
        version = identify_version(self.file)
        saved = load_without_fallback(self.file) if is_private else files.load_state(self.file)
        with files.as_checkpoint_error(self.file):
            upgraded = upgrade(saved)
            self.resumed_rounds = int(upgraded["rounds"])
            self.abandoned = read_abandoned(upgraded)
            self.suspects = read_suspect_history(upgraded) or SuspectHistory()
        self._loaded_version = version
        return upgraded

    def begin(self) -> bool:
        """Keep what the next save would replace. Return whether to save round 0. Raises FederationError.

        A folder that keeps its rounds needs round 0: an attack may begin at once, and a new run would forget the spent
        privacy.
        """
        with suppress(CheckpointError):  # each save tries again
            self._record_outputs()
        if self._loaded_version is None:
            self._keep_earlier_checkpoint()
            self._move_earlier_rounds()
            return self.keeps_rounds
        if self._loaded_version != identify_version(self.file):  # a node loads before it has the lock
            raise FederationError(f"another run has written {self.file} while this one started: start this one again")
        if self.keeps_rounds and self.resumed_rounds not in list_kept_rounds(self.file):  # it was killed just before
            with suppress(CheckpointError):  # the next round reports a full disk
                if files.read_state_file(self.file)["rounds"] == self.resumed_rounds:  # and not the one before it
                    self._keep_round(self.resumed_rounds)
        return False

    def save(self, content: Mapping[str, Any], store_history: Callable[[], Mapping[str, Any]] = dict) -> None:
        """Write the history, then the checkpoint with the entries that `store_history` returns, and then keep it.

        Raises NotWritten, or CheckpointError for a value that no file can hold. A round that is only not kept warns.
        """
        with self._writing:
            self._record_outputs()
            files.save_state(self.file, {**content, **store_history()})
            if self.keeps_rounds:
                with self._keep_failure.catch():
                    self._keep_round(content["rounds"])

    def _record_outputs(self) -> None:
        if self.outputs:
            try:
                record_outputs(self.file, self.outputs)
            except (OSError, CheckpointError) as error:
                raise NotWritten(f"no checkpoint was written to {self.file}: {error}") from None
            self.outputs = []

    def _keep_round(self, rounds: int) -> None:
        folder = get_kept_folder(self.file)
        try:
            folder.mkdir(exist_ok=True)
            with files.open_scratch_folder(self.file) as scratch:
                link_or_copy(self.file, temporary := scratch / self.file.name)
                temporary.replace(folder / f"{rounds:06}.safetensors")
            kept = list_kept_rounds(self.file)
            for number in select_outdated_rounds(kept, rounds):
                kept[number].unlink()
        except OSError as error:
            raise NotWritten(f"round {rounds} is saved, but not kept in {folder}: {error.strerror}") from None

    def _keep_earlier_checkpoint(self) -> None:
        """Give the checkpoint of an earlier run a second name. Flower has none, since it always resumes."""
        file = self.file
        if not files.has_checkpoint(file):
            return
        kept = file.with_name(f"{file.name}.unreadable")
        with suppress(CheckpointError), files.as_checkpoint_error(file):
            rounds = int(upgrade_checkpoint(files.load_state(file))["rounds"])
            kept = file.with_name(f"{file.name}.after-{rounds}-rounds")
        source = file if path_exists(file) else files.get_previous_path(file)
        if not (kept.exists() and kept.samefile(source)):
            kept = find_free_name(kept)
        try:
            link_or_copy(source, kept)
            link_or_copy(self.history.path, get_history_path(kept))
        except OSError as error:
            raise FederationError(f"{file} holds an earlier run, which cannot be kept: {error}; move it away") from None
        self._warn(
            f"without --resume, this run starts at round 1 and replaces {file}. To go on with the earlier run, "
            f"resume with federation.checkpoint = {str(kept)!r}"
        )

    def _move_earlier_rounds(self) -> None:
        """Rename the kept rounds of an earlier run, so that two runs never mix."""
        if last := max(list_kept_rounds(self.file), default=0):
            folder = get_kept_folder(self.file)
            try:
                folder.rename(find_free_name(folder.with_name(f"{self.file.name}.after-{last}-rounds.kept")))
            except OSError as error:
                raise NotWritten(f"{folder} belongs to an earlier run: {error.strerror}; move it away") from None


def load_without_fallback(checkpoint: Path) -> dict[str, Any]:
    """Return the checkpoint of a private run, and never the one before it, which lacks the epsilon of a round."""
    try:
        return files.read_state_file(checkpoint)
    except NewerFormat:
        raise
    except CheckpointError as error:
        raise CheckpointError(f"{error}; an earlier one would count too little epsilon: restore this file") from None


def list_changed_settings(stored: Mapping[str, str], settings: Mapping[str, str]) -> dict[str, str]:
    """Return the change of each setting that both name, as a text."""
    changed = [key for key in settings if stored.get(key, settings[key]) != settings[key]]
    return {key: f"{key} was {stored[key]:.80}, and is {settings[key]:.80}" for key in changed}


def check_same_settings(file: Path, stored: Mapping[str, str], settings: Mapping[str, str], rounds_key: str) -> None:
    """Raise FederationError if the finished run in this checkpoint had other settings.

    Without a `rounds_key`, more rounds would not make it train on.
    """
    if changes := list_changed_settings(stored, settings):
        advice = f", or raise {rounds_key} to train on" if rounds_key else ""
        raise FederationError(
            f"{file.parent} holds a finished run with other settings ({'; '.join(changes.values())}): use another "
            f"folder{advice}"
        )


def get_kept_folder(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"{checkpoint.name}.kept")


def list_kept_rounds(checkpoint: Path) -> dict[int, Path]:
    """Return the files by their number of finished rounds, the earliest first."""
    files = get_kept_folder(checkpoint).glob("*.safetensors")
    return dict(sorted((int(file.stem), file) for file in files if re.fullmatch("[0-9]+", file.stem)))


def make_notes(suspects: Iterable[str], rounds_file: str | Path | None, history: SuspectHistory) -> dict[str, Any]:
    """Return the entry of a checkpoint for `byzflow rewind`. `rounds_file` gives the run's verdict."""
    time = datetime.now(UTC).isoformat(timespec="seconds")
    file = "" if rounds_file is None else str(Path(rounds_file).absolute())
    notes = {"time": time, "suspects": ", ".join(suspects), "rounds_file": file, SUSPECT_HISTORY: history.to_json()}
    return {NOTES: notes | {"nonce": secrets.token_hex(8)}}  # the first kept round identifies its run


def read_suspect_history(saved: Mapping[str, Any]) -> SuspectHistory | None:
    """Return the history in the notes of a checkpoint; None if it has none."""
    text = saved.get(NOTES, {}).get(SUSPECT_HISTORY)
    return None if text is None else SuspectHistory.from_json(text)


def read_exclusions(saved: Mapping[str, Any]) -> dict[str, str]:
    """Return the result of `describe_exclusions` in a checkpoint."""
    if EXCLUDED in saved:
        return dict(saved[EXCLUDED])
    return dict.fromkeys(infer_exclusions(saved, read_suspect_history(saved)), "")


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


def find_free_name(path: Path) -> Path:
    """Return the path, or if it exists, the first free one with a number."""
    numbered = (path.with_stem(f"{path.stem}-{number}") for number in count(2))
    return next(name for name in chain([path], numbered) if not path_exists(name, follow_symlinks=False))


def read_abandoned(saved: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the first and the last abandoned round, if `rewind_run` wrote this checkpoint; else ()."""
    return (int(saved[ABANDONED]["first"]), int(saved[ABANDONED]["last"])) if ABANDONED in saved else ()
