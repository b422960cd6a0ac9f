"""The file beside a checkpoint that holds the lines of earlier rounds, so that no round writes them again.

Lines are only appended. A checkpoint keeps the length and the digest of the part that belongs to it.
"""

import hashlib
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from logging import getLogger
from pathlib import Path
from typing import Any

from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import open_private
from byzflow.errors import NotWritten

log = getLogger("byzflow")
EARLIER = "earlier_history"
"""The key of `HistoryFile.describe` in a checkpoint."""
MAX_HELD_ROUNDS = 50
MAX_HELD_BYTES = 1 << 18
"""A checkpoint holds the latest rounds itself, up to these limits."""


def get_history_path(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"{checkpoint.name}.history")


class HistoryFile:
    """The history of the checkpoint at this path. `lines` counts the lines that belong to the run."""

    def __init__(self, checkpoint: Path) -> None:
        self.path = get_history_path(checkpoint)
        self.lines = self._bytes = 0
        self._digest = hashlib.sha256()
        self._is_damaged = False

    def describe(self) -> dict[str, Any]:
        """Return the entry of a checkpoint that refers to the lines so far; {} without any."""
        if not self.lines:
            return {}
        return {EARLIER: {"rounds": self.lines, "bytes": self._bytes, "sha256": self._digest.hexdigest()}}

    def is_due(self, held_rounds: int, held_bytes: int) -> bool:
        """Return whether a checkpoint holds so much that its rounds move to this file."""
        return held_rounds > MAX_HELD_ROUNDS or held_bytes > MAX_HELD_BYTES

    def read_lines(self, earlier: Mapping[str, Any]) -> tuple[list[bytes], bool]:
        """Return the lines to which a checkpoint refers, and whether they are whole. New lines follow whole ones.

        A file that is cut short gives what it has. Other damage gives nothing, as it may be the file of another run.
        """
        try:
            data = self.path.read_bytes()[: earlier["bytes"]]
        except OSError:
            data = b""
        digest = hashlib.sha256(data)
        self._is_damaged = digest.hexdigest() != earlier["sha256"]
        if self._is_damaged:
            is_cut = len(data) < earlier["bytes"]
            return data.splitlines() if is_cut else [], False
        self.lines = data.count(b"\n")
        self._bytes = len(data)
        self._digest = digest
        return data.splitlines(), True

    def append_lines(self, lines: Sequence[str]) -> None:
        """Add lines, and wait until they are on the disk. Raises NotWritten."""
        data = "".join(f"{line}\n" for line in lines).encode()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            if self._is_damaged:
                self._keep_damaged_file()
            if not self._bytes:
                self.path.unlink(missing_ok=True)  # the checkpoint of an earlier run may have a link to it
            with open(self.path, "ab", opener=open_private) as file:
                file.truncate(self._bytes)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise NotWritten(f"no checkpoint was written, because {self.path} cannot be: {error}") from None
        self.lines += len(lines)
        self._bytes += len(data)
        self._digest.update(data)

    def _keep_damaged_file(self) -> None:
        with suppress(FileNotFoundError):
            kept = self.path.with_name(f"{self.path.name}.damaged")
            if path_exists(kept):
                kept = kept.with_name(f"{kept.name}-{time.time_ns()}")
            self.path.rename(kept)
            log.warning("the damaged %s is kept as %s", self.path, kept.name)
        self._is_damaged = False
