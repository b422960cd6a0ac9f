"""The file of faulty ranks, and its table in `byzflow audit`."""

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from byzflow.cli import group
from byzflow.common.files.fault_file import Fault, append_fault
from byzflow.records.reader import RecordFile

FAULT = Fault(
    time="2026-01-01T00:00:00+00:00", step=12, rank=3, host="nöde-7", device="cuda:1", kind="NaN", count=1,
    evidence="NaN in [red]its[/red] gradient\x1b[2J", advice="replace it",
)  # fmt: skip


@pytest.fixture
def fault_file(tmp_path):
    path = tmp_path / "faults.jsonl"
    for step, count in ((12, 1), (13, 2), (15, 4), (10, 1)):  # the last one after a restart
        append_fault(path, replace(FAULT, step=step, count=count))
    return path


def read_faults(path):
    file = RecordFile(path)
    file.read_all()
    return file.faults, file.cut_lines


def invoke_audit(*arguments):
    return CliRunner().invoke(group, ["audit", *map(str, arguments)])


def test_a_line_may_be_cut_anywhere_and_a_restarted_run_appends(tmp_path):
    path = tmp_path / "cut.jsonl"
    append_fault(path, FAULT)
    line = path.read_bytes()
    for end in range(1, len(line) - 1, 3):
        path.write_bytes(line + line[:end])
        assert read_faults(path) == ([FAULT], 1)
    append_fault(path, FAULT)
    assert read_faults(path) == ([FAULT, FAULT], 1)


def test_the_table_has_a_row_for_each_fault_and_text_stays_text(fault_file):
    output = invoke_audit(fault_file).output
    assert output.splitlines()[1].split() == ["3", "nöde-7", "cuda:1", "NaN", "12", "10", "5+"]
    assert "NaN in [red]its[/red] gradient?[2J\nNext: replace it" in output


def test_json_has_summaries_and_all_reports(fault_file):
    result = json.loads(invoke_audit(fault_file, "--json").output)
    assert [(fault["rank"], fault["count_at_least"]) for fault in result["faults"]] == [(3, 5)]
    assert [report["step"] for report in result["reports"]] == [12, 13, 15, 10]


@pytest.mark.parametrize(
    ("line", "words"),
    [('{"record":"fault","format":2}', "format 2"), ('{"record":"fault","step":-1}', "line 5"), ("text", "line 5")],
)
def test_an_invalid_line_is_refused(fault_file, line, words):
    fault_file.write_text(fault_file.read_text() + line + "\n")
    result = invoke_audit(fault_file)
    assert result.exit_code == 2
    assert words in result.output


@pytest.mark.parametrize("option", [("--run", 1), ("--plot", "a.png")])
def test_options_for_flower_are_refused(fault_file, option):
    result = invoke_audit(fault_file, *option)
    assert result.exit_code == 2
    assert option[0] in result.output


def test_a_missing_file_may_mean_a_run_without_faults(tmp_path):
    result = invoke_audit(tmp_path / "faults.jsonl")
    assert result.exit_code == 2
    assert "without faults" in result.output
    assert "without faults" not in invoke_audit(tmp_path / "audit.jsonl").output


@pytest.mark.slow
@pytest.mark.parametrize("command", ["audit", "report"])
def test_the_command_needs_neither_flower_nor_torch(fault_file, command):
    code = "import sys; sys.modules.update(flwr=None, torch=None, lightning=None); from byzflow.cli import main; main()"
    process = subprocess.run(
        [sys.executable, "-c", code, command, fault_file], capture_output=True, timeout=120, check=True
    )
    assert b"cuda:1" in process.stdout
