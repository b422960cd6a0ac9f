"""The reports of a run in its checkpoints. The bytes that are written grow with the rounds, not with their square.

A checkpoint holds the latest reports. Earlier ones are appended to a file beside it, whose length and digest it keeps.
A checkpoint without that file still resumes: its earlier reports then have only their numbers. A damaged file is
kept under another name, and one that is cut short gives the reports that are whole.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from logging import getLogger
from pathlib import Path
from typing import Any

import msgspec

from byzflow.aggregation.history_file import EARLIER, HistoryFile
from byzflow.errors import CheckpointError
from byzflow.federation.round_report import RoundReport
from byzflow.peers.network.messages import NodeId

log = getLogger("byzflow")
MAX_HELD_REPORTS = 50
MAX_LOST_REPORTS = 1_000_000
Row = tuple[int, float, list[NodeId] | None, dict[str, float], list[tuple[NodeId, str]], str]
"""A stored report: round, seconds, connected nodes, metrics, events and problem."""


class StoredHistory:
    """Stores the reports of one run for the checkpoint at this path."""

    def __init__(self, checkpoint: Path) -> None:
        self._file = HistoryFile(checkpoint)

    def store_reports(self, history: Sequence[RoundReport]) -> dict[str, Any]:
        """Return the entries of a checkpoint for these reports. Raises NotWritten."""
        latest = _encode_reports(history, self._file.lines)
        if len(latest) > MAX_HELD_REPORTS:
            self._file.append_lines(latest)
            latest = []
        return {"history": f"[{','.join(latest)}]"} | self._file.describe()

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
        data, is_whole = self._file.read_part(earlier)
        path = self._file.path
        if is_whole:
            return [json.loads(line) for line in data.splitlines()]
        problem = f"{path} is missing or damaged"
        if earlier["rounds"] > MAX_LOST_REPORTS:
            raise CheckpointError(f"{problem}, and a run of over {MAX_LOST_REPORTS:,} rounds needs it: restore it")
        is_cut = len(data) < earlier["bytes"]  # else it may be the whole file of another run
        rows = _read_whole_rows(data)[: earlier["rounds"]] if is_cut else []
        lost = range(len(rows), earlier["rounds"])
        if not rows:
            log.warning("%s: the run continues, but has no metrics of its first %d rounds", problem, len(lost))
        elif lost:
            log.warning("%s is cut short, and lacks the metrics of rounds %d to %d", path, lost[0] + 1, lost.stop)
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
