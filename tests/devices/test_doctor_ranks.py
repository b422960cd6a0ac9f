"""`byzflow doctor --device --ranks`. With `make test-device DEVICE=cuda`, its ranks run on real GPUs."""

import json
import subprocess
import sys

import pytest
import torch
from click.testing import CliRunner

from byzflow.cli import doctor_ranks, group
from byzflow.common import devices
from tests.second_device import DEVICE, SIMULATED_DEVICE


def run_doctor(device="cpu"):
    result = CliRunner().invoke(group, ["doctor", "--device", device, "--ranks", "3", "--json"])
    return result.exit_code, {check["name"]: check for check in json.loads(result.stdout)["checks"]}


@pytest.fixture
def started_processes(monkeypatch):
    """The processes that the test starts. All must have ended after it."""
    started, start = [], subprocess.Popen.__init__

    def record_start(process, *args, **kwargs):
        start(process, *args, **kwargs)
        started.append(process)

    monkeypatch.setattr(subprocess.Popen, "__init__", record_start)
    yield started
    assert len(started) >= 3
    assert None not in [process.returncode for process in started]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--ranks 3", "give a device too"),
        ("--device cpu --ranks 2", "from 3 to 16, got 2"),
        ("--device cpu --ranks 17", "from 3 to 16, got 17"),
        ("--device cuda:99 --ranks 3", "finds no device cuda:99"),
        ("--device auto:99 --ranks 3", "is the CPU here"),
    ],
)
def test_wrong_input_is_one_line(arguments, words):
    result = CliRunner().invoke(group, ["doctor", *arguments.split()])
    assert result.exit_code == 2
    (line,) = result.stderr.splitlines()
    assert words in line


@pytest.mark.parametrize(
    ("name", "gpus", "has_nccl", "backend", "numbers"),
    [
        ("cuda", 4, True, "nccl", [0, 1, 2]),
        ("auto", 3, True, "nccl", [0, 1, 2]),
        ("cuda", 3, False, "gloo", [0, 1, 2]),
        ("cuda", 2, True, "gloo", [0, 1, 0]),
        ("cuda:1", 4, True, "gloo", [1, 1, 1]),
    ],
)
def test_nccl_needs_a_gpu_for_each_rank(name, gpus, has_nccl, backend, numbers, monkeypatch):
    for module in (devices, doctor_ranks):
        monkeypatch.setattr(module, "list_gpus", lambda: [torch.device("cuda", index) for index in range(gpus)])
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: has_nccl)
    assert doctor_ranks.place_ranks(name, 3) == (backend, [f"cuda:{number}" for number in numbers])


@pytest.mark.slow
@pytest.mark.skipif(
    DEVICE.partition(":")[0] not in ("cpu", "cuda", SIMULATED_DEVICE), reason="DDP does not run on this device"
)
def test_three_ranks_are_healthy(started_processes):
    code, checks = run_doctor("cpu" if DEVICE == SIMULATED_DEVICE else DEVICE)
    assert code == 0, checks
    assert {check["state"] for check in checks.values()} == {"ok"}
    assert "differ from it by" in checks["plain DDP"]["detail"]
    assert checks["replay"]["detail"].startswith("all ranks agree in ")
    for name in ("products", "convolutions", "normalizations", "attention", "activations"):
        assert checks[name]["detail"].count("found") == 2
    for name in ("NaN", "reversed gradient"):
        assert checks[name]["detail"].endswith("the replicas are equal; with plain DDP it does not fall")
    for name in ("with BatchNorm", "without BatchNorm"):
        assert "ms a step, plain DDP" in checks[name]["detail"]


@pytest.mark.slow
def test_the_time_limit_ends_all_ranks(started_processes, monkeypatch):
    monkeypatch.setattr(doctor_ranks, "TIME_LIMIT_S", 0)
    code, checks = run_doctor()
    assert code == 1
    assert "no end within 0 s" in checks["processes"]["detail"]


@pytest.mark.slow
def test_a_rank_that_dies_is_named_and_ends_the_others(started_processes, monkeypatch, tmp_path):
    program = "import sys\nif sys.argv[3] != '1': sys.stdin.read()\nsys.exit('no driver in /secret/lib')"
    (tmp_path / "dying_rank.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(doctor_ranks, "PROGRAM", "dying_rank")
    code, checks = run_doctor()
    assert code == 1
    assert checks["processes"]["detail"] == "rank 1 ended with code 1: no driver in PATH"


@pytest.mark.slow
def test_a_rank_ends_when_the_command_is_gone(tmp_path):
    """The rank would wait for a second one. Its input is at its end, as after the command was killed."""
    command = [sys.executable, "-m", doctor_ranks.PROGRAM, str(tmp_path), "gloo", "0", "cpu", "cpu"]
    process = subprocess.run(command, input=b"", capture_output=True, timeout=120)
    assert (process.returncode, process.stdout) == (1, b"")
    assert b"Traceback" not in process.stderr
