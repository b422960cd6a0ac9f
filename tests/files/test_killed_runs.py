"""A run that is killed at any of its writes, and resumed, ends as an undisturbed one, and leaves the same files."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers import weekly_case

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform != "linux", reason="it forks a process that has imported torch")
@pytest.mark.parametrize("share", [0.1, weekly_case(1.0)])
@pytest.mark.parametrize("host", ["Robust", "RobustServer", "run", weekly_case("run best")])
def test_a_kill_at_a_write_changes_nothing(host, share, tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    program = [sys.executable, "-P", Path(__file__).with_name("killed_runs.py"), host, tmp_path, "0", str(share)]
    process = subprocess.run(program, capture_output=True, text=True)
    assert not process.returncode, process.stderr
    whole, *resumed = map(json.loads, process.stdout.splitlines())
    verdict = whole["results"][1]
    assert verdict["first_round"] == 1
    assert verdict["suspects"]
    assert len(resumed) >= 2
    for results in resumed:
        assert results == whole
