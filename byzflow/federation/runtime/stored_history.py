"""The reports of a run in its checkpoints. The bytes that are written grow with the rounds, not with their square.

A checkpoint holds the latest reports. Earlier ones are appended to a file beside it, whose length and digest it keeps.
A checkpoint without that file still resumes: its earlier reports then have only their numbers. A damaged file is
kept under another name, and one that is cut short gives the reports that are whole.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from logging import getLogger
from pathlib import Path
from typing import Any

import msgspec

from byzflow.errors import CheckpointError, NotWritten
from byzflow.federation.network.messages import NodeId
from byzflow.federation.round_report import RoundReport

log = getLogger("byzflow")
EARLIER = "earlier_history"
MAX_HELD_REPORTS = 50
MAX_LOST_REPORTS = 1_000_000
Row = tuple[int, float, list[NodeId] | None, dict[str, float], list[tuple[NodeId, str]], str]
"""A stored report: round, seconds, connected nodes, metrics, events and problem."""


def get_history_path(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"{checkpoint.name}.history")


class StoredHistory:
    """Stores the reports of one run for the checkpoint at this path."""

    def __init__(self, checkpoint: Path) -> None:
        self._path = get_history_path(checkpoint)
        self._rounds, self._bytes, self._digest = 0, 0, hashlib.sha256()
        self._is_damaged = False

    def store_reports(self, history: Sequence[RoundReport]) -> dict[str, Any]:
        """Return the entries of a checkpoint for these reports. Raises NotWritten."""
        latest = _encode_reports(history, self._rounds)
        if len(latest) > MAX_HELD_REPORTS:
            self._append_lines(latest)
            latest = []
        earlier = {"rounds": self._rounds, "bytes": self._bytes, "sha256": self._digest.hexdigest()}
        return {"history": f"[{','.join(latest)}]"} | ({EARLIER: earlier} if self._rounds else {})

    def _append_lines(self, lines: Sequence[str]) -> None:
        data = "".join(f"{line}\n" for line in lines).encode()
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            if self._is_damaged:
                self._keep_damaged_file()
            if not self._bytes:
                self._path.unlink(missing_ok=True)  # the checkpoint of an earlier run may have a link to it
            with self._path.open("ab") as file:
                file.truncate(self._bytes)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise NotWritten(f"no checkpoint was written, because {self._path} cannot be: {error}") from None
        self._rounds, self._bytes = self._rounds + len(lines), self._bytes + len(data)
        self._digest.update(data)

    def _keep_damaged_file(self) -> None:
        with suppress(FileNotFoundError):
            kept = self._path.with_name(f"{self._path.name}.damaged")
            if kept.exists():
                kept = kept.with_name(f"{kept.name}-{time.time_ns()}")
            self._path.rename(kept)
            log.warning("the damaged %s is kept as %s", self._path, kept.name)
        self._is_damaged = False

    def load_reports(self, saved: Mapping[str, Any]) -> list[RoundReport]:
        """Return all reports of a checkpoint, and go on behind them."""
        rows = [*(self._read_earlier_rows(saved[EARLIER]) if EARLIER in saved else ()), *json.loads(saved["history"])]
        reports = []
        nodes: tuple[NodeId, ...] = ()
        for round, seconds, connected, metrics, events, problem in rows:
            nodes = nodes if connected is None else tuple(connected)
            reports.append(RoundReport(round, seconds, nodes, metrics, events=dict(events), problem=problem))
        return reports

    def _read_earlier_rows(self, earlier: Mapping[str, Any]) -> list[Any]:
        try:
            data = self._path.read_bytes()[: earlier["bytes"]]
        except OSError:
            data = b""
        if (digest := hashlib.sha256(data)).hexdigest() == earlier["sha256"]:
            self._rounds, self._bytes, self._digest = data.count(b"\n"), len(data), digest
            return [json.loads(line) for line in data.splitlines()]
        problem = f"{self._path} is missing or damaged"
        if earlier["rounds"] > MAX_LOST_REPORTS:
            raise CheckpointError(f"{problem}, and a run of over {MAX_LOST_REPORTS:,} rounds needs it: restore it")
        self._is_damaged = True
        is_cut = len(data) < earlier["bytes"]  # else it may be the whole file of another run
        rows = _read_whole_rows(data)[: earlier["rounds"]] if is_cut else []
        lost = range(len(rows), earlier["rounds"])
        if not rows:
            log.warning("%s: the run goes on, but has no metrics of its first %d rounds", problem, len(lost))
        elif lost:
            log.warning("%s is cut short, and lacks the metrics of rounds %d to %d", self._path, lost[0] + 1, lost.stop)
        return rows + [[round, 0.0, None, {}, [], ""] for round in lost]


def _read_whole_rows(data: bytes) -> list[Any]:
    """Return the rows of a file of reports, up to the first invalid one."""
    rows: list[Any] = []
    with suppress(ValueError, msgspec.ValidationError, RecursionError):
        for number, line in enumerate(data.splitlines()):
            row = msgspec.convert(json.loads(line), Row)
            if row[0] != number:
                break
            rows.append(row)
    return rows


def _encode_reports(history: Sequence[RoundReport], start: int) -> list[str]:
    """Return the reports from `start` on as JSON. Each names the connected nodes if they changed."""
    lines = []
    for index in range(start, len(history)):
        now = history[index]
        nodes = None if index > start and history[index - 1].connected == now.connected else now.connected
        row = [now.round, now.seconds, nodes, dict(now.metrics), [*now.events.items()], now.problem]
        lines.append(json.dumps(row, separators=(",", ":")))
    return lines
