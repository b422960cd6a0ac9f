"""Files that byzflow writes. It replaces only its own output, keeps earlier results, and leaves no half line."""

import errno
import filecmp
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from itertools import count
from logging import getLogger
from mmap import ACCESS_READ, mmap
from pathlib import Path
from stat import S_IMODE
from typing import BinaryIO

from byzflow.common.files.lookup import is_regular_file, path_exists
from byzflow.errors import SpecError

log = getLogger("byzflow")
MAX_START_BYTES = 1 << 24
# This also matches a file that a crash has cut within its first key.
EMPTY = rb'\A\s*(\{"?\w*"?:? ?\d*,?)?\Z'
PATTERN_BY_KIND = {
    "the rounds of a run": rb'\A(round,seconds,|\{("format": ?\d+, ?)?"round": ?\d+(, ?"seconds"|\}))',
    "a trained model of byzflow": rb'(?s)\A.{8}\{[^\0]*?"rounds":"\d+"',
    "predictions": rb'\A((row|file),(.*,)?prediction\b|\{"classes":)',
    "a ledger": rb'(?m)^\{"node":',
    "an audit": rb'\A\{"format": \d+, |"step": ?"',
    "faults of ranks": rb'"record": ?"fault|\A\{"record":"?\w*\Z',
    "a page of byzflow": rb'\A<!doctype html><html lang="en"><meta charset="utf-8"><(meta name|title)',
}
"""Each pattern is found near the start of the files of its kind."""


def check_kind(path: str | Path, kind: str) -> None:
    """Raise SpecError if the path is a file that holds something else than this kind of byzflow's output."""
    if is_regular_file(path):  # a pipe can be read only once
        with suppress(OSError):  # the writer reports a file that cannot be opened
            with Path(path).open("rb") as file:
                start = file.read(MAX_START_BYTES)
            if not re.match(EMPTY, start) and not re.search(PATTERN_BY_KIND[kind], start):
                raise SpecError(f"{path} holds something other than {kind}: use another name")


def open_private(path: str, flags: int) -> int:
    """An `opener` for `open`: only its owner can read a new file."""
    return os.open(path, flags, 0o600)


def replace_file(path: Path, content: str | bytes, temporary_name: str = "", is_private: bool = False) -> None:
    """Write a whole file, or raise OSError and keep the old one. Links, permissions, pipes and devices stay."""
    data = content.replace("\n", os.linesep).encode() if isinstance(content, str) else content
    if path_exists(path) and not (is_regular_file(path) and os.access(path, os.W_OK)):
        path.write_bytes(data)  # raises for a file that is read-only
        return
    path = path.resolve()
    temporary = path.with_name(temporary_name or f".{path.name}.new")  # it replaces the file of a killed process
    with replace_through(temporary, path), open(temporary, "wb", opener=open_private if is_private else None) as file:
        if path_exists(path):
            copy_mode(path, temporary)
        file.write(data)


@contextmanager
def replace_through(temporary: Path, path: Path) -> Iterator[Path]:
    """Let the block write `temporary`, and rename it to `path` once it is on the disk. After an error, remove it."""
    temporary.unlink(missing_ok=True)
    try:
        yield temporary
        with temporary.open("rb+", buffering=0) as file:  # Windows syncs only what may be written
            append_bytes(file, b"")
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def link_or_copy(path: Path, name: Path) -> bool:
    """Give a file a second name, in place of any file of that name. Return False if there is no file at `path`."""
    name.unlink(missing_ok=True)
    try:
        name.hardlink_to(path)
    except FileNotFoundError:
        return False
    except OSError:  # a file system without links
        return _copy_file(path, name)
    return True


def _copy_file(path: Path, name: Path) -> bool:
    """Copy a file with its permissions, or leave no copy. Return False if there is no file at `path`."""
    if not path_exists(path):  # a system may refuse a link before it looks for the file
        return False
    try:
        with path.open("rb") as source, name.open("wb") as target:
            copy_mode(path, name)  # first, because a checkpoint is private
            shutil.copyfileobj(source, target)
    except OSError:
        name.unlink(missing_ok=True)
        raise
    return True


def keep_earlier_result(path: Path) -> Path:
    """Give a file a second name, such as model-earlier.safetensors, before it is replaced. Raises OSError.

    Both names may share their bytes, so the caller must not change the file in place.
    """
    names = (path.with_stem(f"{path.stem}-earlier{'' if number == 1 else f'-{number}'}") for number in count(1))
    kept = next(name for name in names if not path_exists(name, follow_symlinks=False) or _has_same_bytes(path, name))
    if not kept.exists():
        link_or_copy(path.resolve(), kept)
    log.warning("the earlier %s is kept as %s", path, kept.name)
    return kept


def _has_same_bytes(path: Path, other: Path) -> bool:
    return other.is_file() and filecmp.cmp(path, other, shallow=False)


def cut_file(path: Path, size: int, has_results: bool) -> None:
    """Shorten a file of rounds to this size. If the rest `has_results`, the whole file stays beside it."""
    if has_results:
        keep_earlier_result(path)
        with path.open("rb") as file:
            start = file.read(size)
        replace_file(path, start)
    else:
        os.truncate(path, size)


def set_mode(path: Path, mode: int) -> None:
    """Set the permissions of a file. A drive that refuses it, such as a Windows share, has its own for all files."""
    with suppress(OSError):
        path.chmod(S_IMODE(mode))


def copy_mode(source: Path, target: Path) -> None:
    set_mode(target, source.stat().st_mode)


def append_bytes(file: FileIO, data: bytes) -> None:
    """Add all bytes to a file without a buffer, and wait until they are on the disk. Or raise OSError, and add none."""
    end, remaining = os.fstat(file.fileno()).st_size, memoryview(data)
    try:
        while remaining:
            remaining = remaining[file.write(remaining) :]
        os.fsync(file.fileno())
    except OSError as error:
        if error.errno != errno.EINVAL:  # a device has no disk to wait for
            with suppress(OSError):
                file.truncate(end)
            raise


def prepare_audit_file(file: str | Path, kind: str = "an audit") -> Path:
    """Return the absolute path of a file to which a run can append its rounds. Raises SpecError otherwise."""
    path = Path(file).absolute()
    check_kind(path, kind)
    try:
        with path.open("ab+") as stream:
            end_last_line(stream)
    except OSError as error:
        raise SpecError(f"cannot write the audit to {path}: {error.strerror}") from None
    return path


def prepare_rounds_file(file: str | Path) -> Path:
    """Do the same for the argument `audit_file` of a server or a peer."""
    if Path(file).suffix.lower() != ".jsonl":
        raise SpecError(f"audit_file must end in .jsonl, got {Path(file).name}")
    return prepare_audit_file(file, "the rounds of a run")


def end_last_line(file: BinaryIO) -> None:
    """Let the next line begin on its own: a file may end without a line end, or with half a line after a crash."""
    size = file.seek(0, os.SEEK_END)
    if not size:
        return
    with mmap(file.fileno(), 0, access=ACCESS_READ) as text:
        start = text.rfind(b"\n") + 1
        last = text[start:]
    if last and is_complete_line(last):
        file.write(b"\n")
    elif last:
        file.truncate(start)


def is_torn_line(line: str, previous: str) -> bool:
    """Return whether an audit's final round, which is padded, or the evaluation behind it was rewritten in part."""
    is_evaluation = '"step": "train"' not in line
    is_final = line.rstrip("\r\n").endswith("  ") or '"final_metrics"' in (previous if is_evaluation else line)
    return is_final and not is_complete_line(line)


def is_complete_line(line: str | bytes) -> bool:
    try:
        return isinstance(json.loads(line), dict)
    except ValueError, RecursionError:
        return False
