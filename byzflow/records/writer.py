"""The `audit_file` of a `RobustServer` or a peer: a line for each round, each round once also after a resume."""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import fields
from logging import getLogger
from pathlib import Path

from byzflow.common.files.output_files import append_bytes, cut_file
from byzflow.common.text.json_text import json_text
from byzflow.errors import ByzflowError
from byzflow.records.reader import Record, RecordFile
from byzflow.records.record import UNSTORED_FIELDS, RoundRecord
from byzflow.records.tables import Line, shorten_line

log = getLogger("byzflow")
KEYS = [field.name for field in fields(RoundRecord) if field.name not in UNSTORED_FIELDS]


class RecordWriter:
    """Appends records to a file. `size` is that of the file after the last round, which a saved state keeps."""

    _unwritten: tuple[bytes, ...] = ()  # the lines that a full disk has refused

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size = self._measure_file()
        self._is_resumed = False
        self._last_line: Line = {}  # if the next line may omit what this one has

    def resume(self, size: int | None) -> None:
        """Go on from a state for which the file had this size. It may have grown since."""
        self.size = size
        self._is_resumed = True
        self._last_line = {}
        self._unwritten = ()

    def read_records(self) -> list[Record]:
        """Return the last run in the first `size` bytes; [] if another file has this name by now."""
        file = RecordFile(self.path)
        try:
            file.read_new(self.size or 0)
        except ByzflowError:
            return []
        return file.runs[-1] if file.runs else []

    def write_record(self, record: RoundRecord) -> None:
        """Append a round. A full disk must not end the training: the round is then written with a later one."""
        whole = {key: getattr(record, key) for key in KEYS}
        text = json_text(shorten_line(self._last_line, whole, record.connected))
        if self._is_resumed and self.size is not None:
            self._drop_repeated_rounds(self.size, record.round)
        elif not record.round:
            self._drop_equal_round(text)
        self._is_resumed = False
        self._last_line = {}  # also after an interrupt
        lines = (*self._unwritten, f"{text}\n".encode())
        self._unwritten = ()
        try:
            append_lines(self.path, lines)
        except OSError as error:
            log.warning("the audit of round %d is not written: %s", record.round + 1, error)
            self._unwritten = lines
        else:
            self._last_line = whole
        self.size = self._measure_file()

    def _measure_file(self) -> int | None:
        return self.path.stat().st_size if self.path.is_file() else None

    def _drop_equal_round(self, text: str) -> None:
        """Remove the last line if only its times differ from this one: its run was killed before it saved any state."""
        times = {"seconds": 0, "time": ""}
        size = self._measure_file()
        if not size:
            return
        with suppress(OSError, ValueError, TypeError, LookupError):
            with self.path.open("rb") as file:
                file.seek(max(0, size - 2 * len(text.encode())))
                last = file.readlines()[-1]
            if json.loads(last) | times == json.loads(text) | times:
                cut_file(self.path, size - len(last), has_results=False)

    def _drop_repeated_rounds(self, size: int, done: int) -> None:
        """Remove the rounds after a state, unless another run follows. More than one stay in a copy of the file."""
        try:
            with self.path.open("rb") as file:
                file.seek(size)
                rounds = [json.loads(line)["round"] for line in file]
            if rounds and rounds == list(range(done, done + len(rounds))):
                cut_file(self.path, size, has_results=len(rounds) > 1)
        except ValueError, TypeError, LookupError:  # another file has this name by now
            return
        except OSError as error:
            log.warning("the audit may repeat a round: %s", error)


def append_lines(path: Path, lines: Sequence[bytes]) -> None:
    """Append all of these lines, or raise OSError and append none."""
    with path.open("ab", buffering=0) as file:
        append_bytes(file, b"".join(lines))
