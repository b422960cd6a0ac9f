"""Writes the reports of a run to a .csv or .jsonl file."""

from __future__ import annotations

import csv
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from io import SEEK_END, FileIO, StringIO
from itertools import chain, islice, takewhile
from logging import getLogger
from pathlib import Path
from typing import Any

import msgspec

from byzflow.common import formats
from byzflow.common.output_files import check_kind, copy_mode
from byzflow.errors import SpecError
from byzflow.federation.round_report.record import RoundReport
from byzflow.peers.links import TRAFFIC
from byzflow.verdicts.tables import WHOLE_LINE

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
    column after the time, when a round first has it. An existing file keeps its first `done` rounds, for a run that
    continues after them, and its columns if it has metrics. In JSON, the first line also holds the `settings`.
    Raises SpecError for a file that cannot be written, that holds something else, or whose name ends otherwise.
    """

    _extends_sites = False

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
        table = Path(path).suffix.lower() == ".csv"
        self.path, self._write_failed = Path(path), False
        self._file = _open_for_append(self.path, done, _parse_csv_round if table else _parse_json_round)
        may_extend = extend and self.path.is_file()
        columns = ("round", "seconds", *COUNTS, *metrics, "time")
        if table and self._file.tell():  # an earlier release, or other metrics, made the file's columns
            with Path(path).open(encoding="utf-8", newline="") as existing:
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

    @staticmethod
    def check(path: str | Path) -> None:
        """Raise SpecError for a name that ends in neither .csv nor .jsonl, without touching a file."""
        if Path(path).suffix.lower() not in (".csv", ".jsonl"):
            raise SpecError(f"{path} must end in .csv or .jsonl")

    def __call__(self, report: RoundReport) -> None:
        """Write the round at once, so that it is saved if the next round fails.

        On a full disk, the file lacks the round, a warning is logged, and the run goes on.
        """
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
        try:
            self._append_line(line)
        except OSError as error:
            if not self._write_failed:
                why = error.strerror or error
                log.warning("%s lacks round %d and later ones: %s; the run continues", self.path, report.round + 1, why)
            self._write_failed = True
        else:
            self._write_failed = False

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
        self._file.close()


def _open_for_append(path: Path, done: int, parse_round: Callable[[bytes], int]) -> FileIO:
    """Return the file, open for appending. It keeps only the complete lines of rounds before `done`."""
    try:
        if done and path.exists():
            with path.open("rb+") as file:
                lines = takewhile(lambda line: line.endswith(b"\n") and parse_round(line) < done, file)
                file.truncate(sum(map(len, lines)))
        return path.open("ab" if done else "wb", buffering=0)  # a buffer would keep what a full disk does not take
    except OSError as error:
        raise _make_write_error(path, error) from None
    except (ValueError, KeyError, TypeError, msgspec.MsgspecError):
        raise SpecError(f"{path} holds something other than the rounds of a run: use another file") from None


def _make_write_error(path: Path, error: OSError) -> SpecError:
    return SpecError(f"{path} cannot be written: {error.strerror or error}")


def _parse_csv_round(line: bytes) -> int:
    """Return the round, from 0, of a line of a table; -1 for the header."""
    first = line.partition(b",")[0]
    return -1 if first == b"round" else int(first) - 1


def _parse_json_round(line: bytes) -> int:
    formats.check_line_version("metrics.file", line, formats.ROUNDS)
    return int(msgspec.json.decode(line)["round"])
