"""The reports of a run in its checkpoints. The bytes that are written grow with the rounds, not with their square.

A checkpoint holds the latest reports. Earlier ones are appended to a file beside it, whose length and digest it keeps.
A checkpoint without that file still resumes: its earlier reports then have only their numbers. A damaged file is
kept under another name, and one that is cut short gives the reports that are whole.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from logging import getLogger
from typing import Any

import msgspec

from byzflow.checkpoints.history_file import EARLIER, HistoryFile
from byzflow.errors import CheckpointError
from byzflow.federation.round_report import RoundReport
from byzflow.peers.network.messages import NodeId

log = getLogger("byzflow")
MAX_LOST_REPORTS = 1_000_000
Row = tuple[int, float, list[NodeId] | None, dict[str, float], list[tuple[NodeId, str]], str]
"""A stored report: round, seconds, connected nodes, metrics, events and problem. Its other fields follow, by name."""
ROW_FIELDS = ("round", "seconds", "connected", "metrics", "events", "problem")
DEFAULTS = {name: value for name, value in vars(RoundReport(0, 0.0, ())).items() if name not in ROW_FIELDS}


class StoredHistory:
    """Stores the reports of one run for the checkpoint with this history."""

    def __init__(self, file: HistoryFile) -> None:
        self._file = file
        self._held: list[str] = []  # the reports that the file lacks

    def store_reports(self, history: Sequence[RoundReport], running: RoundReport | None = None) -> dict[str, Any]:
        """Return the entries of a checkpoint for these reports, and one that is not complete. Raises NotWritten."""
        self._held += _encode_reports(history, self._file.lines + len(self._held))
        if self._file.is_due(len(self._held), sum(map(len, self._held))):
            self._file.append_lines(self._held)
            self._held = []
        latest = self._held if running is None else self._held + _encode_reports([running], 0)
        return {"history": f"[{','.join(latest)}]"} | self._file.describe()

    def load_reports(self, saved: Mapping[str, Any]) -> list[RoundReport]:
        """Return all reports of a checkpoint, and go on behind them."""
        rows = self._read_earlier_rows(saved[EARLIER]) if EARLIER in saved else []
        reports = []
        nodes: tuple[NodeId, ...] = ()
        for round, seconds, connected, metrics, events, problem, *more in rows + json.loads(saved.get("history", "[]")):
            nodes = nodes if connected is None else tuple(connected)
            details = _decode_details(*more) if more else {}
            reports.append(RoundReport(round, seconds, nodes, metrics, events=dict(events), problem=problem, **details))
        return reports

    def _read_earlier_rows(self, earlier: Mapping[str, Any]) -> list[Any]:
        lines, is_whole = self._file.read_lines(earlier)
        path = self._file.path
        if is_whole:
            return [json.loads(line) for line in lines]
        problem = f"{path} is missing or damaged"
        if earlier["rounds"] > MAX_LOST_REPORTS:
            raise CheckpointError(f"{problem}, and a run of over {MAX_LOST_REPORTS:,} rounds needs it: restore it")
        rows = _read_whole_rows(lines)[: earlier["rounds"]]
        lost = range(len(rows), earlier["rounds"])
        if not rows:
            log.warning("%s: the run continues, but has no metrics of its first %d rounds", problem, len(lost))
        elif lost:
            log.warning("%s is cut short, and lacks the metrics of rounds %d to %d", path, lost[0] + 1, lost.stop)
        return rows + make_empty_rows(lost)


def make_empty_rows(rounds: range) -> list[Row]:
    """Return stored reports that have only their numbers."""
    return [(round, 0.0, None, {}, [], "") for round in rounds]


def _read_whole_rows(lines: Sequence[bytes]) -> list[Any]:
    """Return the rows of a file of reports, up to the first invalid one."""
    rows: list[Any] = []
    with suppress(ValueError, TypeError, LookupError, msgspec.ValidationError, RecursionError):
        for number, line in enumerate(lines):
            row = json.loads(line)
            if msgspec.convert(row[: len(ROW_FIELDS)], Row)[0] != number:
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
        lines.append(json.dumps([*row, _encode_details(now)], separators=(",", ":")))
    return lines


def _encode_details(report: RoundReport) -> dict[str, Any]:
    details = {name: getattr(report, name) for name in DEFAULTS if getattr(report, name) != DEFAULTS[name]}
    return {name: value if name == "basis" else _encode_value(value) for name, value in details.items()}


def _decode_details(details: Mapping[str, Any]) -> dict[str, Any]:
    known = {name: value for name, value in details.items() if name in DEFAULTS}
    return {name: value if name == "basis" else _decode_value(value) for name, value in known.items()}


def _encode_value(value: Any) -> Any:
    """Return a table as pairs, because JSON would turn the ids of nodes into texts."""
    if isinstance(value, Mapping):
        return {"pairs": [(key, _encode_value(entry)) for key, entry in value.items()]}
    return value


def _decode_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _decode_value(entry) for key, entry in value["pairs"]}
    return tuple(value) if isinstance(value, list) else value
