"""A file of rounds loses none to a full disk, and an oversized one is not read."""

import errno
import json
import os
import tracemalloc
from contextlib import closing
from unittest import mock

import pytest

from byzflow.errors import SpecError
from byzflow.federation import RoundReport
from byzflow.federation.round_report import RoundFile
from byzflow.records import reader, writer

REPORTS = [RoundReport(round, 0.1, (0, 1)) for round in range(4)]
FULL_DISK = OSError(errno.ENOSPC, "No space left on device")


def check_rounds_after_full_disk(path, write, fill_disk):
    write(REPORTS[0])
    with fill_disk:
        write(REPORTS[1])
        write(REPORTS[2])
    write(REPORTS[3])
    assert [json.loads(line)["round"] for line in path.read_text().splitlines()] == [0, 1, 2, 3]


def test_a_federation_writes_the_rounds_that_a_full_disk_refused(tmp_path):
    with closing(RoundFile(tmp_path / "rounds.jsonl")) as file:
        check_rounds_after_full_disk(file.path, file, mock.patch.object(file, "_append_line", side_effect=FULL_DISK))


def test_an_audit_gets_the_rounds_that_a_full_disk_refused(tmp_path):
    audit = writer.RecordWriter(tmp_path / "audit.jsonl")
    fill_disk = mock.patch.object(writer, "append_lines", side_effect=FULL_DISK)
    check_rounds_after_full_disk(audit.path, audit.write_record, fill_disk)


@pytest.mark.parametrize("method", ["read_all", "read_new"])
def test_an_oversized_file_is_refused_before_it_is_read(tmp_path, monkeypatch, method):
    monkeypatch.setattr(reader, "MAX_FILE_BYTES", 1 << 22)
    path = tmp_path / "audit.jsonl"
    path.touch()
    os.truncate(path, 1 << 23)
    tracemalloc.start()
    try:
        with pytest.raises(SpecError, match=r"audit\.jsonl has more than"):
            getattr(reader.RecordFile(path), method)()
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
