"""A checkpoint belongs to one run at a time. That run holds a lock, and removes what killed runs have left."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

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
