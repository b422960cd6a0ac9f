"""A checkpoint belongs to one run at a time. That run holds a lock, and removes what killed runs have left."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import ClassVar
from weakref import WeakValueDictionary

from byzflow.common.output_files import MAX_START_BYTES
from byzflow.errors import FederationError


@contextmanager
def lock_checkpoint(file: Path | None) -> Iterator[None]:
    """Let no other run use this checkpoint, if there is one. A killed process releases the lock.

    Raises FederationError if another run has it, or if the folder cannot be written.
    """
    if file is None:
        yield
        return
    from filelock import FileLock, Timeout

    lock = FileLock(file.with_name(f".{file.name}.lock"), timeout=0, thread_local=False)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        lock.acquire()
    except Timeout:
        raise FederationError(f"{file.parent} is in use by another run: stop that one, or use another folder") from None
    except OSError as error:
        raise FederationError(f"{file.parent} cannot be locked: {error.strerror}; use another folder") from None
    try:
        _remove_unfinished_saves(file)
        yield
    finally:
        lock.release()


class RunLock:
    """The lock of a run that may never be stopped, as when a notebook's cell runs again.

    Once it is offered, the next run of the same process takes it over, and this one cannot go on.
    """

    _offered: ClassVar[WeakValueDictionary[tuple[int, Path], RunLock]] = WeakValueDictionary()

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._key: tuple[int, Path] | None = None  # while it is held
        self._taken_file: Path | None = None

    @property
    def is_in_use(self) -> bool:
        return self._key is not None and self._key not in self._offered

    def acquire(self, file: Path | None) -> None:
        """Raises FederationError as `lock_checkpoint`."""
        if file is None:
            return
        key = os.getpid(), file.resolve()
        if (earlier := self._offered.get(key)) is not None:
            earlier.close()
            earlier._taken_file = file
        self._stack.enter_context(lock_checkpoint(file))
        self._key = key

    def offer(self) -> None:
        if self._key is not None:
            self._offered[self._key] = self

    def reclaim(self) -> None:
        """End an offer. Raises FederationError if another run has accepted it."""
        self.check_not_taken()
        if self._key is not None:
            self._offered.pop(self._key, None)

    def check_not_taken(self) -> None:
        if self._taken_file is not None:
            raise FederationError(f"a later run has taken over {self._taken_file.parent}: go on with that one")

    def close(self) -> None:
        if self._key is not None:
            self._offered.pop(self._key, None)
        self._key = None
        self._stack.close()


def check_same_settings(file: Path, stored: Mapping[str, str], settings: Mapping[str, str], rounds_key: str) -> None:
    """Raise FederationError if the finished run in this checkpoint had other values of the settings that both name."""
    changed = [key for key in settings if stored.get(key, settings[key]) != settings[key]]
    if changed:
        changes = "; ".join(f"{key} was {stored[key]:.80}, and is {settings[key]:.80}" for key in changed)
        raise FederationError(
            f"{file.parent} holds a finished run with other settings ({changes}): use another folder, or raise "
            f"{rounds_key} to train on"
        )


def get_scratch_folder(file: Path) -> Path:
    """Return the folder for all temporary files of a save. safetensors gives its own a random name."""
    return file.with_name(f".{file.name}.saving")


@contextmanager
def open_scratch_folder(file: Path) -> Iterator[Path]:
    """Make that folder, in place of the one of a killed process, and remove it afterwards. Raises OSError."""
    folder = get_scratch_folder(file)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _remove_unfinished_saves(file: Path) -> None:
    shutil.rmtree(get_scratch_folder(file), ignore_errors=True)
    for stray in file.parent.glob(".tmp??????"):  # a stored folder may have those of safetensors itself
        with suppress(OSError):
            with stray.open("rb") as stream:
                is_checkpoint = b'"format":"byzflow checkpoint ' in stream.read(MAX_START_BYTES)
            if is_checkpoint:
                stray.unlink()
