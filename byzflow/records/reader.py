"""The reader of all files that a run writes, also while they grow: rounds, the audit of Flower, or faults of ranks."""

import json
import math
import warnings
from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import Any

import msgspec

from byzflow.common.files import formats, text_files
from byzflow.common.files.fault_file import LINE_START, Fault
from byzflow.common.files.output_files import is_complete_line, is_torn_line
from byzflow.errors import SpecError
from byzflow.records.record import RoundRecord
from byzflow.records.round_audit import RoundAudit
from byzflow.records.tables import Line, restore_line, share_tables

MAX_FILE_BYTES = 1 << 31
KINDS = "the rounds of metrics.file (.jsonl), a Flower audit, or faults.jsonl"
Record = RoundRecord | RoundAudit


class Runs(list[list[Record]]):
    """The records of each run, in order. A round that a restart repeats counts once.

    A new run begins with the first round of the one before, or earlier. After a rollback, it shares the earlier rounds.
    """

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.has_new_start = False
        """Whether any later run is no rollback."""
        self._first = self._last = 0  # the rounds of training of the latest run
        for record in records:
            self.add_record(record)

    def add_record(self, record: Record) -> None:
        number = _get_number(record)
        is_training = not _is_evaluation(record)
        if not self or (is_training and number <= self._first):
            self.has_new_start |= bool(self) and not record.abandoned
            self.append([])
            self._first = 0
        elif is_training and record.abandoned and number <= self._last:
            self.append(list(self[-1]))
        if is_training:
            self._first = self._first or number
            self._last = number
        elif number < self._last:  # a rollback evaluates its round again
            return
        run = self[-1]
        while run and _get_number(run[-1]) >= number and (is_training or _is_evaluation(run[-1])):
            run.pop()
        run.append(record)


class RecordFile:
    """The `runs` or the `faults` of a file. `settings` are those of a federation's last run."""

    def __init__(self, path: str | PathLike[str]) -> None:
        self.path = Path(path)
        if self.path.suffix.lower() == ".csv":
            raise SpecError(f"{path} has no weights of single nodes: let metrics.file end in .jsonl")
        self._clear()

    def _clear(self) -> None:
        self.runs = Runs()
        self.faults: list[Fault] = []
        self.settings: dict[str, Any] = {}
        self.cut_lines = 0
        """The lines that a crash or a full disk has cut."""
        self._offset = self._num_lines = 0
        self._tail = b""  # if the last bytes that were read have changed, a restart has written the file again
        self._last_text = ""
        self._last_line: Line = {}  # of training, with whole tables
        self._last_record: Record | None = None

    def read_all(self) -> None:
        """Read a file that no longer grows. Raises SpecError for an invalid one, and for one without a record."""
        *lines, last = text_files.read_file_text(self.path, MAX_FILE_BYTES).rstrip("\n").split("\n")
        self.add_lines(lines)
        if last.startswith("{") and not is_complete_line(last) and not is_torn_line(last, self._last_text):
            self.cut_lines += 1
        else:
            self.add_lines([last])
        if not self.runs and not self.faults:
            problem = "holds only a cut line" if self.cut_lines else "is empty"
            raise SpecError(f"{self.path} {problem}: no round has ended")

    def read_new(self, max_bytes: int = MAX_FILE_BYTES) -> bool:
        """Read the whole lines that are new, and return whether anything changed. A missing file counts as empty."""
        offset = self._offset
        try:
            text_files.check_file_size(self.path, self.path.stat().st_size, MAX_FILE_BYTES)
            with self.path.open("rb") as file:
                file.seek(offset - len(self._tail))
                if is_replaced := file.read(len(self._tail)) != self._tail:
                    self._clear()
                    file.seek(0)
                while (line := file.readline(max_bytes - self._offset)).endswith(b"\n"):
                    self.add_lines([line.decode("utf-8-sig", "replace")])
                    self._offset += len(line)
                    last_start = self._tail.rfind(b"\n", 0, -1) + 1
                    self._tail = self._tail[last_start:] + line  # an audit completes one of its last two lines
        except FileNotFoundError:
            return False
        except OSError as error:
            raise SpecError(f"{self.path} cannot be read: {error.strerror}") from None
        return is_replaced or self._offset != offset

    def add_lines(self, lines: Iterable[str]) -> None:
        """Read the next lines. Raises SpecError, with its number, for an invalid one."""
        for text in lines:
            self._num_lines += 1
            if text.strip():
                self._add_text(text, f"{self.path}, line {self._num_lines}")
                self._last_text = text

    def _add_text(self, text: str, source: str) -> None:
        if LINE_START.startswith(text.strip()[: len(LINE_START)]) and not is_complete_line(text):
            self.cut_lines += 1  # faults go on behind it
        elif is_torn_line(text, self._last_text):
            warnings.warn(f"{source} is skipped, because its rewrite stopped midway", stacklevel=5)
        else:
            try:
                self._add_line(msgspec.convert(json.loads(text), dict[str, Any]), source)
            except SpecError:
                raise
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
                reason = error.msg if isinstance(error, json.JSONDecodeError) else error
                raise SpecError(f"{source} is malformed ({reason}): expected {KINDS}") from None

    def _add_line(self, line: Line, source: str) -> None:
        version = line.get("format", 0)
        if "record" in line:
            formats.check_version(source, version, formats.FAULTS)
            self.faults.append(msgspec.convert(line, Fault))
            return
        if "inputs" in line:
            raise SpecError(f"{self.path} is a ledger, which byzflow ledger reads: expected {KINDS}")
        formats.check_version(source, version, formats.AUDIT if "step" in line else formats.ROUNDS)
        line = restore_line(self._last_line, line)
        record = RoundAudit.of_dict(line) if "step" in line else _parse_round(line)
        if not _is_evaluation(record):
            self._last_line = line
            self._last_record = record = share_tables(self._last_record, record)
        self.runs.add_record(record)
        if len(self.runs[-1]) == 1:
            self.settings = msgspec.convert(line.get("settings", {}), dict[str, Any])


def _parse_round(line: Line) -> RoundRecord:
    sites = {node: _restore_nan(metrics) for node, metrics in line.get("sites", {}).items()}
    metrics = _restore_nan(line.get("metrics", {}))
    fields = {"seconds": 0.0, "connected": (), **line, "metrics": metrics, "sites": sites}
    return msgspec.convert(fields, RoundRecord, strict=False)  # a NumPy number is written as a text


def _restore_nan(metrics: object) -> dict[str, float]:
    """Return the metrics with NaN for None, which stands for it in JSON."""
    values = msgspec.convert(metrics, dict[str, float | None])
    return {name: math.nan if value is None else value for name, value in values.items()}


def _get_number(record: Record) -> int:
    return record.server_round if isinstance(record, RoundAudit) else record.round + 1


def _is_evaluation(record: Record) -> bool:
    return isinstance(record, RoundAudit) and record.step != "train"
