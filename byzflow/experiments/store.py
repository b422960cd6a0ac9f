"""The runs of a sweep and their figures, in one SQLite file with one writer; pandas, polars and DuckDB read it too."""

from __future__ import annotations

import json
import sqlite3
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from glob import escape
from pathlib import Path
from tempfile import mkdtemp
from threading import RLock
from typing import Any, Self, TypeVar

from byzflow import __version__
from byzflow.common import formats
from byzflow.config.config import Note
from byzflow.errors import DataError
from byzflow.experiments.identity import asked
from byzflow.experiments.plan import Planned

T = TypeVar("T")
WAIT, TRY = 60.0, 1.0  # seconds for which a locked file or a full disk is tried again, and those of one try
TABLES = f"""
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS run (id TEXT PRIMARY KEY, config TEXT NOT NULL, seconds REAL, error TEXT, version TEXT,
                                at TEXT DEFAULT CURRENT_TIMESTAMP);
CREATE TABLE IF NOT EXISTS metric (run TEXT REFERENCES run, round INT, name TEXT, value REAL,
                                   PRIMARY KEY (run, name, round)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS known (asked TEXT PRIMARY KEY, ids TEXT NOT NULL) WITHOUT ROWID;
PRAGMA user_version = {formats.SWEEP};
COMMIT;
"""
TAKE_IN = """
BEGIN IMMEDIATE;
DELETE FROM metric WHERE run IN (SELECT id FROM other.run);
INSERT OR REPLACE INTO run SELECT id, config, seconds, error, version, at FROM other.run;
INSERT INTO metric SELECT run, round, name, value FROM other.metric;
COMMIT;
"""
PASSING = {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_FULL}
STEPS = {
    sqlite3.SQLITE_BUSY: "close the program that has it open; if none has, its drive has no locks: copy it to another",
    sqlite3.SQLITE_FULL: "free some space",
    sqlite3.SQLITE_READONLY: "make it writable, or work on a copy",
    sqlite3.SQLITE_IOERR: "copy it to another drive",
    sqlite3.SQLITE_CANTOPEN: "look at the rights of its folder",
}
"""The next step after an error of SQLite. After others, the file is no database of a sweep."""
Value = tuple[int, str, float]
"""After which round, from 1, which metric had which value."""


@dataclass(frozen=True)
class Result:
    """The result of a run: its metrics and CPU seconds, or the error that made it fail."""

    metrics: Sequence[Value]
    seconds: float
    error: str = ""


Run = tuple[str, Mapping[str, Any], Result]
"""The id of a run, its configuration, and its result."""


class Store:
    """A file of runs, which stays as it is until a run is added.

    A file that another program has locked is tried again for WAIT seconds, which `note` tells. Finished runs that still
    cannot be written go to another file, and from there into this one as soon as that is possible.

    Raises DataError, with the next step, for a file that stays locked or that holds something else.
    """

    def __init__(self, path: Path, note: Note = warnings.warn) -> None:
        self.path, self._note, self._patience, self._lock = path, note, WAIT, RLock()
        self._unwritten: list[Run] = []
        self._others: list[Path] = []  # files that have runs of this process
        with self._told():
            self._file = sqlite3.connect(path, timeout=TRY, isolation_level="IMMEDIATE", check_same_thread=False)
        formats.check(path, self._read("PRAGMA user_version")[0][0], formats.SWEEP)
        if not self._has("run") and self._read("SELECT name FROM sqlite_master"):
            raise DataError(f"{path} holds no runs of byzflow: move it, or give the sweep's file another name")

    def begin(self, runs: Iterable[Planned]) -> None:
        """Prepare the file for new runs, and keep the ids of this plan, which a report otherwise needs torch to find.

        Raises DataError if the file cannot be written.
        """
        known = [(asked(run.config), " ".join(run.ids)) for run in runs]

        def write() -> None:
            _prepare(self._file)
            with self._file:
                self._file.execute("DELETE FROM known")
                self._file.executemany("INSERT OR REPLACE INTO known VALUES (?, ?)", known)

        with self._told():
            self._patiently(write)
        for other in waiting(self.path):
            self._take_in(other)

    def add(self, runs: Iterable[Run]) -> None:
        """Write runs: all or none of them. They replace runs of the same id. Any thread may call this."""
        with self._lock:
            self._unwritten += runs
            self._write()

    def ids(self) -> list[str]:
        """Return the ids of all runs in this file."""
        return [id for (id,) in self._read("SELECT id FROM run")] if self._has("run") else []

    def results(self) -> dict[str, Result]:
        """Return all runs by id."""
        values: dict[str, list[Value]] = {}
        if self._has("run"):
            for id, *value in self._read("SELECT run, round, name, value FROM metric"):
                values.setdefault(id, []).append(tuple(value))
        runs = self._read("SELECT id, seconds, error FROM run") if self._has("run") else ()
        found = {id: Result(values.get(id, []), seconds, error or "") for id, seconds, error in runs}
        for other in waiting(self.path):
            with Store(other, self._note) as more:
                found |= more.results()
        return found

    def name(self, runs: Iterable[Planned]) -> None:
        """Give these runs their ids, if the same code found them for the same configuration before."""
        known = dict(self._read("SELECT asked, ids FROM known")) if self._has("known") else {}
        for run in runs if known else ():
            if (ids := known.get(asked(run.config))) is not None:
                vars(run)["ids"] = tuple(ids.split())

    def versions(self) -> set[str]:
        """Return the versions of byzflow that made the runs."""
        return {version for (version,) in self._read("SELECT DISTINCT version FROM run")} if self._has("run") else set()

    def close(self) -> None:
        """Close the file, after a last try to write the runs that are elsewhere."""
        with self._lock:
            self._patience = WAIT
            if self._unwritten:
                self._write()
            for other in self._others:
                try:
                    self._take_in(other)
                except DataError as error:
                    move = "" if other in waiting(self.path) else f"move that file beside {self.path}, and "
                    self._note(f"{error}; the last runs are in {other}: {move}start the same command again")
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def _has(self, table: str) -> bool:
        return (table,) in self._read("SELECT name FROM sqlite_master")

    def _read(self, query: str) -> list[tuple[Any, ...]]:
        with self._lock, self._told():
            return self._patiently(lambda: self._file.execute(query).fetchall())

    @contextmanager
    def _told(self) -> Iterator[None]:
        """Raise errors of SQLite as a DataError."""
        try:
            yield
        except sqlite3.Error as error:
            raise DataError(_explained(self.path, error)) from None

    def _patiently(self, act: Callable[[], T]) -> T:
        """Return the result of a call. After an error that may pass, call again until the time is up."""
        end, told = time.monotonic() + self._patience, False
        while True:
            try:
                found = act()
            except sqlite3.Error as error:
                self._file.rollback()
                if _code(error) not in PASSING or time.monotonic() >= end:
                    self._patience = 0.0  # later calls do not wait for the same lock again
                    raise
                if not told:
                    self._note(f"{self.path}: {error}: trying again for {self._patience:.0f} seconds")
                told = True
                time.sleep(0.1)
            else:
                self._patience = WAIT
                return found

    def _write(self) -> None:
        """Write the runs that are left: into this file, or else into the first other one that takes them."""
        try:
            self._patiently(lambda: _insert(self._file, self._unwritten))
        except sqlite3.Error as error:
            for place in self._places():
                with suppress(sqlite3.Error), closing(sqlite3.connect(place)) as file:
                    _insert(file, self._unwritten)
                    break
            else:
                self._note(f"{_explained(self.path, error)}; {len(self._unwritten)} finished runs are in memory alone")
                return
            if place not in self._others:
                self._note(f"{self.path}: {error}: finished runs go to {place} for now")
                self._others.append(place)
        self._unwritten.clear()

    def _places(self) -> Iterator[Path]:
        """Yield other files for runs: those that have some, one beside this file, and one on the drive of /tmp."""
        yield from self._others
        yield self.path.with_name(f"{self.path.name}.waiting")
        with suppress(OSError):
            folder = Path(mkdtemp(prefix="byzflow-"))
            yield folder / f"{self.path.name}.waiting-{folder.name.rpartition('-')[2]}"

    def _take_in(self, other: Path) -> None:
        """Move the runs of another file here."""
        with Store(other, self._note) as store:
            filled = store._has("run")
        if filled:  # a full disk leaves an empty file
            with self._told():
                self._file.execute("ATTACH ? AS other", (str(other),))
                try:
                    self._patiently(lambda: self._file.executescript(TAKE_IN))
                finally:
                    self._file.execute("DETACH other")
        other.unlink()


def waiting(path: Path) -> list[Path]:
    """Return the files beside a database that have finished runs for it, because it could not be written."""
    return sorted(path.parent.glob(f"{escape(path.name)}.waiting*"))


def _prepare(file: sqlite3.Connection) -> None:
    """Make the tables, or those that an older format lacks."""
    if file.execute("PRAGMA user_version").fetchone() != (formats.SWEEP,):
        file.executescript(TABLES)


def _insert(file: sqlite3.Connection, runs: Iterable[Run]) -> None:
    _prepare(file)
    with file:
        for id, config, result in runs:
            told = json.dumps(config), result.seconds, result.error or None, __version__
            file.execute("DELETE FROM metric WHERE run = ?", (id,))
            columns = "id, config, seconds, error, version"
            file.execute(f"INSERT OR REPLACE INTO run ({columns}) VALUES (?, ?, ?, ?, ?)", (id, *told))
            file.executemany("INSERT INTO metric VALUES (?, ?, ?, ?)", [(id, *value) for value in result.metrics])


def _code(error: sqlite3.Error) -> int:
    """Return the primary code of an error."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _explained(path: Path, error: sqlite3.Error) -> str:
    """Return a line about a file that SQLite cannot use, with the next step."""
    step = STEPS.get(_code(error))
    return f"{path} holds no runs of byzflow: {error}" if step is None else f"{path}: {error}: {step}"
