"""Read a file of faults."""

from pathlib import Path

from byzflow.common.files.fault_file import Fault
from byzflow.records.reader import RecordFile


def read_faults(path: Path) -> list[Fault]:
    """Return the faults so far: a rank may still be writing one."""
    file = RecordFile(path)
    file.read_new()
    return file.faults
