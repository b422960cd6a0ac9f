"""The audit as JSON lines, one per round: written during the run, read by `byzflow audit`.

Importing this file imports neither flwr nor torch.
"""

from __future__ import annotations

import json
import math
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from byzflow.common import formats, text_files
from byzflow.common.output_files import append_bytes, cut_file, is_complete_line, is_torn_line
from byzflow.errors import ByzflowError
from byzflow.verdicts.tables import Record, SharedTable, restore_line, share_tables, shorten_line
from byzflow_flower.audit.reputation import update_scores
from byzflow_flower.audit.round_audit import RoundAudit

SPARE_BYTES = 2048  # for the final model's loss and its dozen metrics
MAX_FILE_BYTES = 2**31


def drop_unchanged_suspicion(audit: RoundAudit) -> RoundAudit:
    """Return the audit without the suspicion of absent nodes, which an earlier line has. `read_audits` restores it."""
    present = _list_present(audit)
    return replace(audit, suspicion={node: audit.suspicion[node] for node in present if node in audit.suspicion})


def share_audit(before: RoundAudit | None, audit: RoundAudit) -> RoundAudit:
    """Return a round of training whose tables share their memory with the one before, if the run has many nodes."""
    if before is None or not isinstance(audit.suspicion, SharedTable):
        return audit
    tables: dict[str, Any] = share_tables(vars(before), vars(audit))
    return replace(audit, **tables)


def _list_present(audit: RoundAudit) -> list[int]:
    return sorted({*audit.weights, *audit.distances, *(rejection.node_id for rejection in audit.rejected)})


def encode_audit(audit: RoundAudit, before: RoundAudit | None = None, is_final: bool = False) -> bytes:
    """Return a line. `before` is the file's last round of training, if the line may omit what that has.

    A final line ends in spaces, so that `replace_basis` moves no byte that a reader of the open file has passed.
    """
    last_line = {} if before is None else drop_unchanged_suspicion(before).as_dict()
    line = shorten_line(last_line, audit.as_dict(), list(map(str, _list_present(audit))))
    data = _encode_line(line)
    return _encode_line(line, len(data) + SPARE_BYTES) if is_final else data


def append_lines(path: Path, lines: Sequence[bytes]) -> None:
    with path.open("ab", buffering=0) as file:
        append_bytes(file, b"".join(lines))


def restore_file(path: Path, saved: Sequence[bytes], is_rewound: bool) -> bytes:
    """Let the file end with the lines of a checkpoint, each once, and return the last one. Raises OSError.

    The resumed run repeats all that follows them. The rounds that a rollback has abandoned stay, as do other runs.
    """
    places = {_identify_line(line): place for place, line in enumerate(saved)}
    lines = path.read_bytes().splitlines(keepends=True) if path.is_file() else []
    later: list[bytes] = []
    while lines and _identify_line(lines[-1]) not in places:
        later.append(lines.pop())
    later_rounds = [number for step, number, _ in map(_identify_line, later) if step == "train"]
    if not lines or (not is_rewound and min(later_rounds, default=math.inf) <= _identify_line(lines[-1])[1]):
        append_lines(path, saved)
        return saved[-1]
    if later and not is_rewound:
        cut_file(path, sum(map(len, lines)), has_results=bool(later_rounds))
    missing = saved[places[_identify_line(lines[-1])] + 1 :]
    append_lines(path, missing)
    return missing[-1] if missing else lines[-1]


def _identify_line(line: bytes) -> tuple[str, int, str]:
    """Return the step, the round, and the facts that `replace_basis` leaves."""
    try:
        record = json.loads(line)
        return str(record["step"]), int(record["round"]), str([record.get("time"), record["nodes"]])
    except (ValueError, TypeError, LookupError, RecursionError):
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


def _encode_line(record: Record, min_bytes: int = 0) -> bytes:
    return json.dumps(record, allow_nan=False).encode().ljust(min_bytes - 1) + b"\n"


def read_audits(path: str | Path) -> list[RoundAudit]:
    """Return all rounds of the file, in order.

    A last line that a crash has cut off is ignored. Raises ByzflowError, with the line, for an invalid file.
    """
    *lines, last = text_files.read_file_text(path, MAX_FILE_BYTES).split("\n")
    if is_complete_line(last):
        lines.append(last)
    audits = parse_audits(lines, path)
    if not audits:
        raise ByzflowError(f"{path} holds no round of an audit")
    return audits


def parse_audits(lines: Sequence[str], path: object) -> list[RoundAudit]:
    """Return the rounds in these lines of a file. Raises ByzflowError."""
    audits = []
    before: RoundAudit | None = None
    last_line: Record = {}
    for number, (previous, line) in enumerate(pairwise(["", *lines]), 1):
        if not line.strip():
            continue
        if is_torn_line(line, previous):
            warnings.warn(f"{path}, line {number} is skipped, because its rewrite stopped midway", stacklevel=3)
            continue
        formats.check_line_version(f"{path}, line {number}", line, formats.AUDIT)
        try:
            record = restore_line(last_line, json.loads(line))
            audit = RoundAudit.of_dict(record)
        except (KeyError, TypeError, ValueError, AttributeError, msgspec.ValidationError, RecursionError):
            raise ByzflowError(f"{path}, line {number} is not a valid audit round, as audit_file= writes") from None
        if audit.step == "train":
            last_line = record
            audit = before = _restore_suspicion(before, audit)
        audits.append(audit)
    return audits


def _restore_suspicion(before: RoundAudit | None, audit: RoundAudit) -> RoundAudit:
    """Return a round of training with the suspicion of every node of its run so far."""
    earlier: Mapping[int, float] = {}
    if before is not None and before.server_round < audit.server_round:
        earlier = before.suspicion
    return share_audit(before, replace(audit, suspicion=update_scores(earlier, audit.suspicion)))


def split_runs(audits: Sequence[RoundAudit]) -> list[list[RoundAudit]]:
    """Return the rounds of each run, as `byzflow report` reads them. A round that a restart repeats counts once.

    A new run begins with the first round of the one before, or earlier. After a rollback, it shares the earlier rounds.
    """
    runs: list[list[RoundAudit]] = []
    first = last = 0  # the rounds of training of the latest run
    for audit in audits:
        number = audit.server_round
        is_training = audit.step == "train"
        if not runs or (is_training and number <= first):
            runs.append([])
            first = 0
        elif is_training and audit.abandoned and number <= last:
            runs.append(list(runs[-1]))
        if is_training:
            first, last = first or number, number
        elif number < last:  # a rollback evaluates its round again
            continue
        run = runs[-1]
        while run and run[-1].server_round >= number and (is_training or run[-1].step != "train"):
            run.pop()
        run.append(audit)
    return runs
