"""Writes the reports of a run to a .csv or .jsonl file."""

import csv
import os
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from io import SEEK_END, FileIO, StringIO
from itertools import chain, islice, takewhile
from logging import getLogger
from pathlib import Path
from typing import Any

import msgspec

from byzflow.common.files import formats
from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import check_kind, copy_mode, cut_file
from byzflow.errors import SpecError
from byzflow.federation.round_report.record import RoundReport
from byzflow.peers.links import TRAFFIC
from byzflow.records.tables import WHOLE_LINE

log = getLogger("byzflow")
MAX_COLUMNS = 2000
COUNTS = ("connected", "rejected", "missing", "errors")


def flatten_report(report: RoundReport) -> dict[str, float]:
    """Return the round (from 1), seconds, metrics, and numbers of connected, rejected, missing and failed nodes.

    Virtual seconds and bytes are there if the run has them.
    """
    counts = {name: len(getattr(report, name)) for name in COUNTS}
    others = {name: value for name in ("virtual_seconds", *TRAFFIC) if (value := getattr(report, name)) is not None}
    return {"round": report.round + 1, "seconds": report.seconds, **counts, **others, **report.all_metrics()}


class RoundFile:
    """A per-round log: metrics in a .csv file, or full reports in a .jsonl file.

    RoundFile("metrics.csv", metrics=("accuracy", "loss"))

    `metrics` are the columns after round, seconds and the counts. A metric that a round does not have is left empty;
    in JSON, NaN and Inf are null. Then comes the time at which a round ended. With `extend`, each further metric gets a
    column after the time, when a round first has it. An existing file keeps the rounds of a resumed run, or its first
    `done` ones, and its columns if it has metrics. The rounds of another run stay as "metrics-earlier.csv". In JSON,
    the first line also holds the `settings`.
    Raises SpecError for a file that cannot be written, that holds something else, or whose name ends otherwise.
    """

    _extends_sites = False
    _file: FileIO

    def __init__(
        self,
        path: str | Path,
        metrics: Sequence[str] = ("accuracy", "loss"),
        done: int = 0,
        settings: Mapping[str, Any] | None = None,
        *,
        extend: bool = False,
    ) -> None:
        self.check(path)
        check_kind(path, "the rounds of a run")
        self._settings = dict(settings or {})
        self.path = Path(path)
        self._unwritten: deque[RoundReport] = deque()
        self._metrics, self._done, self._extend = metrics, done, extend
        self._is_open = False
        try:
            if not os.path.exists(path):
                self.path.touch()
            elif done and self.path.is_file():  # refuse it before a round is trained
                _read_rounds(self.path, done)
        except OSError as error:
            raise _make_write_error(self.path, error) from None

    def _open(self, done: int = 0, history: Sequence[RoundReport] = (), max_unsaved: int = 0) -> None:
        """Begin after the rounds of a checkpoint, and add those of its `history` that a killed run has not written.

        The file may be `max_unsaved` rounds ahead of that checkpoint. With more, it also stays as it is, beside it.
        """
        if self._is_open:
            return
        done, extend = max(done, self._done), self._extend
        table = self.path.suffix.lower() == ".csv"
        reports = [report for report in history if report.time]
        try:
            last_round = _cut_rounds(self.path, done, reports, max_unsaved if done else 0)
            self._file = self.path.open("ab", buffering=0)  # a buffer would keep what a full disk does not take
        except OSError as error:
            raise _make_write_error(self.path, error) from None
        self._is_open = True
        may_extend = extend and self.path.is_file()
        columns = ("round", "seconds", *COUNTS, *self._metrics, "time")
        if table and self._file.tell():  # other metrics may have made the file's columns
            with self.path.open(encoding="utf-8", newline="") as existing:
                rows = csv.DictReader(existing)
                columns = tuple(rows.fieldnames or ())
                extend = extend and not any(row.get("loss") or row.get("accuracy") for row in rows)
        self._extend = extend and self.path.is_file()
        self._extends_sites = may_extend and any(name.startswith("site/") for name in columns)
        self._columns = columns if table else None
        if table and not self._file.tell():
            try:
                self._append_line(",".join(columns))
            except OSError as error:
                raise _make_write_error(self.path, error) from None
        for report in reports:
            if report.round > last_round:
                self(report)

    @staticmethod
    def check(path: str | Path) -> None:
        """Raise SpecError for a name that ends in neither .csv nor .jsonl, without touching a file."""
        if Path(path).suffix.lower() not in (".csv", ".jsonl"):
            raise SpecError(f"{path} must end in .csv or .jsonl")

    def __call__(self, report: RoundReport) -> None:
        """Write the round at once, so that it is saved if the next round fails.

        On a full disk, a warning is logged, and the run goes on. The round is then written with a later one.
        """
        self._open()
        self._unwritten.append(report)
        had_failed = len(self._unwritten) > 1
        try:
            while self._unwritten:
                self._write_report(self._unwritten[0])
                self._unwritten.popleft()
        except OSError as error:
            if not had_failed:
                why = error.strerror or error
                log.warning("%s lacks round %d and later ones: %s; the run continues", self.path, report.round + 1, why)

    def _write_report(self, report: RoundReport) -> None:
        if self._columns is None:
            more = {"settings": self._settings} if self._settings and not self._file.tell() else {}
            line = msgspec.json.encode({"format": WHOLE_LINE, **report.as_dict(), **more}).decode()
        else:
            if self._extend:
                columns = set(self._columns)
                self._add_columns([name for name in report.all_metrics() if name not in columns])
            elif self._extends_sites:  # a site may have another name than in the run that began the file
                self._add_columns(self._list_columns_of_new_sites(report))
            row = StringIO(newline="")
            writer = csv.DictWriter(row, self._columns, extrasaction="ignore", lineterminator="")
            writer.writerow(flatten_report(report) | {"time": report.time})
            line = row.getvalue()
        self._append_line(line)

    def _list_columns_of_new_sites(self, report: RoundReport) -> list[str]:
        sites = {name.split("/")[1] for name in self._columns or () if name.startswith("site/")}
        return [name for name in report.all_metrics() if name.startswith("site/") and name.split("/")[1] not in sites]

    def _add_columns(self, names: Sequence[str]) -> None:
        """Replace the table by one with these further columns, up to MAX_COLUMNS. On a full disk it stays as it is."""
        assert self._columns is not None
        if not (names := names[: max(0, MAX_COLUMNS - len(self._columns))]):
            return
        path = self.path.resolve()
        wider = path.with_name(f".{path.name}.new")
        try:
            with path.open(encoding="utf-8", newline="") as old, wider.open("w", encoding="utf-8", newline="") as new:
                rows = (row + [""] * len(names) for row in islice(csv.reader(old), 1, None))
                csv.writer(new, lineterminator="\n").writerows(chain([[*self._columns, *names]], rows))
            copy_mode(path, wider)
            self._file.close()  # Windows replaces no open file
            try:
                wider.replace(path)
            finally:
                self._file = path.open("ab", buffering=0)
        except OSError as error:
            log.warning("%s lacks the column %s and further ones: %s", self.path, names[0], error.strerror or error)
            self._extend = self._extends_sites = False
            with suppress(OSError):
                wider.unlink()
        else:
            self._columns = (*self._columns, *names)

    def _append_line(self, line: str) -> None:
        """Append a whole line, or raise OSError and append nothing."""
        end, remaining = self._file.seek(0, SEEK_END), memoryview(f"{line}\n".encode())
        try:
            while remaining:
                remaining = remaining[self._file.write(remaining) :]
        except OSError:
            with suppress(OSError):
                self._file.truncate(end)
            raise

    def close(self) -> None:
        """Close the file. May be called twice."""
        if self._is_open:
            self._file.close()


def open_round_files(sinks: Iterable[object], done: int, history: Sequence[RoundReport], max_unsaved: int) -> None:
    """Open each `RoundFile` among these sinks for a run that has `done` rounds. Raises SpecError."""
    for sink in sinks:
        if isinstance(sink, RoundFile):
            sink._open(done, history, max_unsaved)


def _read_rounds(path: Path, done: int) -> tuple[list[bytes], list[tuple[int, float]]]:
    """Return the complete lines, and the round and seconds of those before `done`. Raises SpecError for other data."""
    parse = _parse_csv_line if path.suffix.lower() == ".csv" else _parse_json_line
    with path.open("rb") as file:
        lines = [line for line in file if line.endswith(b"\n")]
    try:
        return lines, list(takewhile(lambda entry: entry[0] < done, map(parse, lines))) if done else []
    except ValueError, LookupError, TypeError, msgspec.MsgspecError:
        raise SpecError(f"{path} holds something other than the rounds of a run: use another file") from None


def _cut_rounds(path: Path, done: int, reports: Sequence[RoundReport], max_unsaved: int) -> int:
    """Keep only the complete lines of this run's rounds before `done`. Return the last one's round, or -1."""
    if not is_regular_file(path):
        return -1
    lines, kept = _read_rounds(path, done)
    # The seconds identify a run. Those of a server's last round may differ, since its checkpoint comes first.
    seconds = {report.round: report.seconds for report in reports}
    matches = [seconds[round] == value for round, value in kept if round in seconds]
    if len(matches) > 1 and not any(matches):
        kept, max_unsaved = [], 0
    dropped = [line for line in lines[len(kept) :] if not line.startswith(b"round,")]
    cut_file(path, sum(map(len, lines[: len(kept)])), has_results=len(dropped) > max_unsaved)
    return kept[-1][0] if kept else -1


def _make_write_error(path: Path, error: OSError) -> SpecError:
    return SpecError(f"{path} cannot be written: {error.strerror or error}")


def _parse_csv_line(line: bytes) -> tuple[int, float]:
    """Return the round, from 0, and the seconds of a line of a table; -1 for the header."""
    round, seconds = line.split(b",")[:2]
    return (-1, 0.0) if round == b"round" else (int(round) - 1, float(seconds))


def _parse_json_line(line: bytes) -> tuple[int, float]:
    formats.check_line_version("metrics.file", line, formats.ROUNDS)
    record = msgspec.json.decode(line)
    return int(record["round"]), record.get("seconds", 0.0)
