"""The benchmark of data-parallel reductions runs from end to end and measures what it says."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.lightning.ddp import ROOT
from benchmarks.lightning.ddp_rank import PLAIN, contestants


@pytest.mark.weekly
@pytest.mark.slow
def test_it_runs(tmp_path: Path) -> None:
    d, file = 100_000, tmp_path / "ddp.json"
    command = [sys.executable, "-m", "benchmarks.lightning.ddp", "--d", str(d), "--ranks", "2", "--rounds", "1"]
    process = subprocess.run(
        [*command, "--json", str(file)], cwd=ROOT, capture_output=True, text=True, timeout=900, check=False
    )
    assert process.returncode == 0, process.stderr
    results = json.loads(file.read_text())["results"][0]["contestants"]
    assert set(results) == set(contestants(2))
    assert all(name.replace("|", "then") in process.stdout for name in results)
    for name in (PLAIN, "median", "arc | caf, trust='gather'"):
        assert results[name]["bytes"] == pytest.approx(4 * d, rel=0.05)  # 2(n - 1)/n of a gradient, and for n = 2 n - 1


@pytest.mark.weekly
@pytest.mark.slow
def test_the_time_of_the_host_is_measured() -> None:
    command = [sys.executable, "-m", "benchmarks.lightning.host_time", "--rounds", "1", "--steps", "1"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stderr
    rows = [line.strip("| ").split(" | ") for line in process.stdout.splitlines()[2:]]
    assert [row[:2] for row in rows] == [["buffers", "4"], ["transformer", "3"]]
    assert all(float(row[2]) > 0 and float(row[3]) > 0 for row in rows)
