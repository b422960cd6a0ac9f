"""Write and read audit files, as the tests need them."""

from dataclasses import replace
from pathlib import Path

from byzflow.records.reader import RecordFile
from byzflow.records.writer import append_lines
from byzflow_flower import RoundAudit
from byzflow_flower.audit.file import encode_audit


def append_audit(path: Path, audit: RoundAudit) -> None:
    append_lines(path, [encode_audit(audit)])


def read_runs(path: Path) -> list[list[RoundAudit]]:
    file = RecordFile(path)
    file.read_all()
    return file.runs


def read_audits(path: Path) -> list[RoundAudit]:
    """Return the last run. A line omits the suspicion of absent nodes, which is added here as `Robust.audit` has it."""
    audits, suspicion = [], {}
    for audit in read_runs(path)[-1]:
        if audit.step == "train":
            suspicion = {**suspicion, **audit.suspicion}
            audit = replace(audit, suspicion=suspicion)
        audits.append(audit)
    return audits
