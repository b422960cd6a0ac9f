"""Commands replace only byzflow's own files, leave no half file, and print no control character of a file."""

import csv
import errno
import io
import json
import re
import signal
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import save_file

from byzflow.cli import group
from byzflow.common.files.fault_file import Fault, append_fault
from byzflow.common.files.output_files import check_kind, prepare_audit_file, replace_file
from byzflow.common.text.terminal import CleanStream
from byzflow.errors import ByzflowError, SpecError
from byzflow.federation.round_report import RoundFile
from byzflow.ledger import Ledger, check
from tests.flower.audit_files import append_audit, read_audits
from tests.released.releases import FOLDER as RELEASED

CONTROL_TEXT = "\x1b]0;title\x07\x9b2J\u202e[/odd]"
CLASSES = ("ill", "well", f"{CONTROL_TEXT}x")
TABLE = "age,outcome\n" + "".join(f"{20 + k * 7 % 61}.5,{CLASSES[k % 3]}\n" for k in range(120))
RUN_CONFIG = 'federation.rounds = 1\ndata = {name = "table.csv", label = "outcome", person = "row"}\n'
RUN_CONFIG += 'model.file = "m.safetensors"\n'
CONTROL_PATTERN = re.compile("[\x1b\x07\x9b\u202e]")


def invoke_cli(*arguments, **options):
    return CliRunner().invoke(group, arguments, catch_exceptions=False, color=True, **options)


def read_all_files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@contextmanager
def limit_file_size(size):
    """Let the system refuse the bytes of a file beyond this size, as a full disk does."""
    resource = pytest.importorskip("resource")
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        with patch.object(sys, "dont_write_bytecode", True):  # a lazy import would leave half a .pyc
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.fixture(autouse=True)
def project_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("table.csv").write_text(TABLE, encoding="utf-8")
    Path("run.toml").write_text(RUN_CONFIG)


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["metrics.file=table.csv"], "belongs to data.name"),
        (["metrics.file=other.csv"], "than the rounds"),
        (["metrics.file=other.jsonl"], "than the rounds"),
        (["model.file=other.safetensors"], "than a trained model"),
        (["model.file=c/federation.safetensors", "federation.checkpoint=c"], "belongs to federation.checkpoint"),
        (["metrics.file=l/server.jsonl", "federation.ledger=l"], "belongs to federation.ledger"),
    ],
)
@pytest.mark.parametrize(
    "command",
    [["run"], ["node", "--id", "server", "--set", "server.host=127.0.0.1", "--set", "server.bind_host=127.0.0.1"]],
)
def test_a_run_refuses_a_file_that_is_not_its_own(command, settings, message):
    if command[0] == "node" and "federation.ledger=l" in settings:
        message = "federation.ledger"
    Path("other.csv").write_text("round,winner\n1,Ann\n")
    Path("other.jsonl").write_text('{"round": 1, "winner": "Ann"}\n')
    save_file({"rounds": torch.ones(2)}, "other.safetensors", {"format": "pt"})
    before = read_all_files()
    result = invoke_cli(*command, "run.toml", *(f"--set={setting}" for setting in settings))
    assert result.exit_code == 2
    assert message in result.stderr
    assert read_all_files() == before


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "patterns"),
    [
        (
            "the rounds of a run",
            [
                "*/run/*.csv",
                "*/run/*.jsonl",
                "*/stored/rounds.*",
                "*/meanings/*/*rounds.jsonl",
                "*/meanings/*/run.jsonl",
                "*/meanings/*/server.jsonl",
                "*/meanings/*/exceeded.jsonl",
                "*/meanings/stored_fifth/sampled.jsonl",
            ],
        ),
        ("a trained model of byzflow", ["*/**/*model*.safetensors"]),
        ("a ledger", ["*/**/*ledger/*.jsonl"]),
        ("an audit", ["*/**/audit.jsonl", "*/meanings/*/flower.jsonl", "*/meanings/stored_unequal_sites/*.jsonl"]),
        (
            "faults of ranks",
            ["*/**/faults.jsonl", "*/meanings/stored_faults/*.jsonl", "*/meanings/slow_callbacks/*.jsonl"],
        ),
    ],
)
def test_files_of_the_releases_are_of_their_kind_alone(kind, patterns):
    bare_weights = set(RELEASED.glob("*/**/global_model.safetensors"))  # part of a checkpoint, so never replaced
    files = {file for pattern in patterns for file in RELEASED.glob(pattern)} - bare_weights
    assert files
    server_audits = set(
        RELEASED.glob("*/meanings/stored_server/audit.jsonl")
    )  # RobustServer writes the format of rounds
    files = files | server_audits if kind == "the rounds of a run" else files - server_audits
    for file in files:
        check_kind(file, kind)
    for other in {*RELEASED.glob("*/**/*.jsonl"), *RELEASED.glob("*/**/federation.safetensors"), *bare_weights} - files:
        with pytest.raises(SpecError):
            check_kind(other, kind)


@pytest.mark.medium
def test_a_failed_command_keeps_the_old_file():
    commands = [
        ("run", "run.toml", "--set", "metrics.file=rounds.csv"),
        ("predict", "m.safetensors", "table.csv", "-o", "out.csv", "--json"),
        ("predict", "m.safetensors", "table.csv", "-o", "out.csv"),
    ]
    assert [invoke_cli(*arguments).exit_code for arguments in commands * 2] == [0] * 6  # own output is replaced
    assert invoke_cli("describe", "run.toml", "-o", "d.toml").exit_code == 0
    Path("other.csv").write_text("row,name\n")
    before = read_all_files()
    assert "than predictions" in invoke_cli(*commands[2][:-1], "other.csv").stderr
    for arguments in (
        commands[2],
        (*commands[2][:-1], "new.csv"),
        ("describe", "run.toml", "-o", "d.toml", "--update"),
        ("new", "sweep", "s.toml"),
        ("new", "flower-app", "my-app"),
    ):
        with limit_file_size(100):
            result = invoke_cli(*arguments)
        assert result.exit_code == 2
        assert "File too large" in result.stderr
        assert read_all_files() == before


@pytest.mark.skipif(sys.platform == "win32", reason="links need privileges")
def test_a_replaced_file_keeps_its_link_and_its_permissions():
    Path("table.csv").chmod(0o600)
    Path("link").symlink_to("table.csv")
    replace_file(Path("link"), "new")
    assert Path("table.csv").read_text() == "new"
    assert Path("table.csv").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("length", [2, 1000])
def test_a_ledger_on_a_full_disk_keeps_whole_rounds(length):
    row = torch.ones(length)
    with Ledger("a.jsonl", "a", "inputs") as ledger:
        ledger.record(0, "mean", {"a": row}, row)
        with (
            limit_file_size(Path("a.jsonl").stat().st_size + 20),
            pytest.raises(ByzflowError, match="disk") as caught,
        ):
            ledger.record(1, "mean", {"a": 2 * row}, 2 * row)
        ledger.record(1, "mean", {"a": row}, row)
    assert isinstance(caught.value, OSError)
    assert caught.value.errno == errno.EFBIG
    assert check("a.jsonl", "inputs") == []
    assert not [*Path("inputs").glob(".*")]


def test_a_run_tells_a_full_disk_under_its_ledger():
    with limit_file_size(50):
        result = invoke_cli("run", "run.toml", "--set", "federation.ledger=l")
    assert result.exit_code == 2
    assert re.fullmatch(r"byzflow: .*the ledger .* cannot be written: .*disk.*", result.stderr.splitlines()[-1])
    assert "_WriteError" not in result.stderr


def test_records_leave_a_file_of_another_kind_alone():
    path = Path("notes.txt")
    path.write_text("first\nlast")
    fault = Fault(time="", step=0, rank=0, host="", device="", kind="", count=1, evidence="", advice="")
    for write in (lambda: Ledger(path, "a"), lambda: prepare_audit_file(path), lambda: append_fault(path, fault)):
        with pytest.raises((ByzflowError, FileExistsError), match="holds something"):
            write()
        assert path.read_text() == "first\nlast"


def test_an_audit_is_readable_after_a_full_disk():
    audit, path = read_audits(RELEASED / "0.2.0/flower/audit.jsonl")[0], prepare_audit_file("audit.jsonl")
    with limit_file_size(30), pytest.raises(OSError, match="too large"):
        append_audit(path, audit)
    append_audit(path, audit)
    assert len(read_audits(path)) == 1


@pytest.mark.medium
def test_commands_print_no_control_character_and_data_keep_their_meaning():
    commands = {
        "run": ("run", "run.toml"),
        "csv": ("predict", "m.safetensors", "table.csv"),
        "json": ("predict", "m.safetensors", "table.csv", "--json"),
        "file": ("predict", "m.safetensors", "table.csv", "-o", "out.csv"),
        "toml": ("describe", "run.toml"),
    }
    results = {name: invoke_cli(*arguments) for name, arguments in commands.items()}
    for name, result in results.items():
        assert result.exit_code == 0, result.stderr
        assert not CONTROL_PATTERN.search(result.stdout + result.stderr), name
    assert {*json.loads(results["json"].stdout)["classes"]} == {*CLASSES}
    assert {*tomllib.loads(results["toml"].stdout)["label"]["classes"]} == {*CLASSES}
    assert f"probability_{CONTROL_TEXT}x" in next(csv.reader(io.StringIO(Path("out.csv").read_text(encoding="utf-8"))))
    assert r"probability_\u001b]0;title\u0007" in results["csv"].stdout


def test_an_audit_has_its_own_colours_and_no_others():
    line = json.loads((RELEASED / "0.2.0/flower/audit.jsonl").read_text().splitlines()[0])
    Path("audit.jsonl").write_text(
        json.dumps(line | {"operator": CONTROL_TEXT, "kept_model": f"\x1b[5m{CONTROL_TEXT}"}) + "\n"
    )
    result = invoke_cli("audit", "audit.jsonl", env={"FORCE_COLOR": "1", "TERM": "xterm", "NO_COLOR": None})
    assert "[/odd]" in result.stdout
    assert "\x1b[1m" in result.stdout
    assert not CONTROL_PATTERN.search(re.sub("\x1b\\[(0|1|3|3[0-7])m", "", result.stdout))


@pytest.mark.medium
def test_sweeps_and_reports_print_no_control_character():
    Path("table.csv").rename(name := "t\x9b\u202e.csv")
    sweep = f'data.person = "row"\n[sweep.each]\n"data.name" = ["{name}"]\n"aggregation.aggregator" = ["mean"]\n'
    Path(file := "s\x9b.toml").write_text(f'federation.rounds = 1\ndata.label = "outcome"\n{sweep}', encoding="utf-8")
    reports = [("report", file, "--format", kind) for kind in ("md", "tex", "csv", "json", "html")]
    for arguments in (("sweep", file, "--on", "thread:", "--jobs", "1"), *reports):
        result = invoke_cli(*arguments)
        assert result.exit_code == 0, result.stderr
        assert not CONTROL_PATTERN.search(result.stdout + result.stderr), arguments


@pytest.mark.slow
def test_the_program_cleans_logs_warnings_and_tracebacks_and_a_file_gets_exact_cells():
    assert invoke_cli("run", "run.toml").exit_code == 0
    Path("own.py").write_text(
        f"import logging, warnings\nlogging.warning({CONTROL_TEXT!r})\nwarnings.warn({CONTROL_TEXT!r})\n"
        f"import atexit\n@atexit.register\ndef fail():\n    raise KeyboardInterrupt({CONTROL_TEXT!r})\n"
    )
    program = "import byzflow.cli as c; c.group.result_callback()(lambda _: __import__('own') and 0); c.main()"
    with Path("out.csv").open("w") as file:
        arguments = [sys.executable, "-c", program, "predict", "m.safetensors", "table.csv"]
        errors = subprocess.run(arguments, stdout=file, stderr=subprocess.PIPE, encoding="utf-8", check=True).stderr
    assert errors.count("[/odd]") >= 3
    assert not CONTROL_PATTERN.search(errors)
    assert f"probability_{CONTROL_TEXT}x" in Path("out.csv").read_text(encoding="utf-8")


def test_a_progress_bar_may_draw_its_line_again(capsys):
    CleanStream(sys.stdout).write("\r50 %\rhidden")
    assert capsys.readouterr().out == "\r50 %\\u000dhidden"


def test_a_file_of_rounds_refuses_a_table_in_python_too(tmp_path):
    (table := tmp_path / "patients.csv").write_text("age,disease\n63,no\n")
    with pytest.raises(SpecError, match=r"patients\.csv"):
        RoundFile(table)
    assert table.read_text() == "age,disease\n63,no\n"
