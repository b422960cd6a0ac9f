"""The benchmark of transports runs from end to end, and counts what it says."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.speed.transport.__main__ import CONTESTANTS, SIZES, figures, goals, table
from benchmarks.speed.transport.echo import ROOT


@pytest.mark.weekly
@pytest.mark.slow
def test_it_runs(tmp_path: Path) -> None:
    file, names = tmp_path / "out.json", ["byzflow thread:", "byzflow tcp:, link alone, plain"]
    command = [
        sys.executable,
        "-m",
        "benchmarks.speed.transport",
        "--rounds",
        "1",
        "--json",
        str(file),
        "--only",
        *names,
    ]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stderr
    results = json.loads(file.read_text())["results"]
    assert list(results) == names
    assert all(results[name][size]["us"] > 0 for name in names for size in SIZES)
    assert all(name in process.stdout for name in names)


def test_bytes_count_both_ways() -> None:
    results = figures({"40 MB": {"wall": [0.08, 0.08, 0.08], "cpu": [0.04, 0.04, 0.04]}})["40 MB"]
    assert results["gb_s"] == pytest.approx(1.0)
    assert results["cpu_s_gb"] == pytest.approx(0.5)
    assert results["spread_us"] == 0


def test_who_is_absent_has_a_row() -> None:
    name = "pyzmq, CURVE"
    assert "absent: get it" in table({name: {"absent": "get it"}})
    assert "4.6x" not in goals({name: {"absent": "get it"}})


def test_every_peer_says_how_to_get_it() -> None:
    for contestant in CONTESTANTS.values():
        if contestant.needs:
            assert "pip install" in contestant.needs


@pytest.mark.weekly
@pytest.mark.slow
def test_the_benchmark_of_calls_runs() -> None:
    command = [sys.executable, "-m", "benchmarks.speed.transport.calls", "--rounds", "1"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stderr
    assert "10,000 steps" in process.stdout
