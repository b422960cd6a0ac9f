"""The audit as JSON lines, one per round, as a run writes and resumes it."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import append_bytes, cut_file
from byzflow.records.round_audit import RoundAudit, list_participants
from byzflow.records.tables import Line, shorten_line

SPARE_BYTES = 2048  # for the final model's loss and its dozen metrics


def drop_unchanged_suspicion(audit: RoundAudit) -> RoundAudit:
    """Return the audit without the suspicion of absent nodes, which an earlier line has."""
    present = sorted(list_participants(audit))
    return replace(audit, suspicion={node: audit.suspicion[node] for node in present if node in audit.suspicion})


def encode_audit(audit: RoundAudit, before: RoundAudit | None = None, is_final: bool = False) -> bytes:
    """Return a line. `before` is the file's last round of training, if the line may omit what that has.

    A final line ends in spaces, so that `replace_basis` moves no byte that a reader of the open file has passed.
    """
    last_line = {} if before is None else drop_unchanged_suspicion(before).as_dict()
    line = shorten_line(last_line, audit.as_dict(), list(map(str, list_participants(audit))))
    data = _encode_line(line)
    return _encode_line(line, len(data) + SPARE_BYTES) if is_final else data


def prepare_resume(path: Path, saved: Sequence[bytes], is_rewound: bool) -> tuple[Sequence[bytes], bytes]:
    """Return the lines of a checkpoint that the file lacks, and its last line once it has them. Raises OSError.

    All that follows those lines is cut, because the resumed run repeats it. The rounds that a rollback has abandoned
    stay, as do other runs.
    """
    places = {_identify_line(line): place for place, line in enumerate(saved)}
    lines = path.read_bytes().splitlines(keepends=True) if is_regular_file(path) else []
    later: list[bytes] = []
    while lines and _identify_line(lines[-1]) not in places:
        later.append(lines.pop())
    later_rounds = [number for step, number, _ in map(_identify_line, later) if step == "train"]
    if not lines or (not is_rewound and min(later_rounds, default=math.inf) <= _identify_line(lines[-1])[1]):
        return saved, saved[-1]
    if later and not is_rewound:
        cut_file(path, sum(map(len, lines)), has_results=bool(later_rounds))
    missing = saved[places[_identify_line(lines[-1])] + 1 :]
    return missing, missing[-1] if missing else lines[-1]


def _identify_line(line: bytes) -> tuple[str, int, str]:
    """Return the step, the round, and the facts that `replace_basis` leaves."""
    try:
        record = json.loads(line)
        return str(record["step"]), int(record["round"]), str([record.get("time"), record["nodes"]])
    except ValueError, TypeError, LookupError, RecursionError:
        return "", 0, ""


def replace_basis(path: Path, line: bytes, basis: Mapping[str, Any]) -> None:
    """Give a line that is in the file more of its basis, in place: the app may hold the file open."""
    record = json.loads(line)
    basis = {**record.get("basis", {}), **basis}
    if record.get("basis", {}) != basis and path.is_file():
        earlier, old_line, later = path.read_bytes().rpartition(line)
        if old_line:
            with path.open("r+b", buffering=0) as file:
                file.seek(len(earlier))
                append_bytes(file, _encode_line(record | {"basis": basis}, len(line)) + later)


def _encode_line(record: Line, min_bytes: int = 0) -> bytes:
    return json.dumps(record, allow_nan=False).encode().ljust(min_bytes - 1) + b"\n"
