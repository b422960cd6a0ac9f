"""A checkpoint belongs to one run at a time. That run holds a lock, and removes what killed runs have left."""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import ClassVar
from weakref import WeakValueDictionary

from byzflow.aggregation.state import get_scratch_folder
from byzflow.common.output_files import MAX_START_BYTES
from byzflow.errors import FederationError


class RunLock:
    """Lets no other run use this checkpoint, if there is one, until it is closed or its process is killed.

    A run may never be stopped, as when a notebook's cell runs again. So it can offer its lock between its rounds: the
    next run of the same process then takes it over, and this one cannot go on.
    """

    _offered: ClassVar[WeakValueDictionary[tuple[int, Path], RunLock]] = WeakValueDictionary()

    def __init__(self, file: Path | None) -> None:
        self._stack = ExitStack()
        self._file = file
        self._key: tuple[int, Path] | None = None  # while it is held
        self._is_taken = False

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def is_in_use(self) -> bool:
        return self._key is not None and self._key not in self._offered

    def acquire(self) -> None:
        """Raises FederationError if another run has the lock, or if the folder cannot be written."""
        file = self._file
        if file is None:
            return
        from filelock import FileLock, Timeout

        key = os.getpid(), file.resolve()
        if (earlier := self._offered.get(key)) is not None:
            earlier.close()
            earlier._is_taken = True
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            self._stack.enter_context(FileLock(file.with_name(f".{file.name}.lock"), timeout=0, thread_local=False))
        except Timeout:
            message = f"{file.parent} is in use by another run: stop that one, or use another folder"
            raise FederationError(message) from None
        except OSError as error:
            raise FederationError(f"{file.parent} cannot be locked: {error.strerror}; use another folder") from None
        self._key = key
        _remove_unfinished_saves(file)

    def offer(self) -> None:
        if self._key is not None:
            self._offered[self._key] = self

    def reclaim(self) -> None:
        """End an offer. Raises FederationError if another run has accepted it."""
        self.check_not_taken()
        if self._key is not None:
            self._offered.pop(self._key, None)

    def check_not_taken(self) -> None:
        if self._is_taken and self._file is not None:
            raise FederationError(f"a later run has taken over {self._file.parent}: go on with that one")

    def close(self) -> None:
        if self._key is not None:
            self._offered.pop(self._key, None)
        self._key = None
        self._stack.close()


def _remove_unfinished_saves(file: Path) -> None:
    shutil.rmtree(get_scratch_folder(file), ignore_errors=True)
    for stray in file.parent.glob(".tmp??????"):  # a stored folder may have those of safetensors itself
        with suppress(OSError):
            with stray.open("rb") as stream:
                is_checkpoint = b'"format":"byzflow checkpoint ' in stream.read(MAX_START_BYTES)
            if is_checkpoint:
                stray.unlink()
