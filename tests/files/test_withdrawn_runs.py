"""Whichever write of a run has failed, a withdrawal lists all files that hold the site, or it refuses."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers import weekly_case

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform != "linux", reason="it forks a process that has imported torch")
@pytest.mark.parametrize("share", [0.1, weekly_case(1.0)])
@pytest.mark.parametrize("fault", ["kill", weekly_case("full disk"), "no room for a checkpoint"])
def test_no_file_holds_the_site_after_the_listed_ones_are_deleted(fault, share, tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    program = [sys.executable, "-P", Path(__file__).with_name("withdrawn_runs.py"), fault, tmp_path, str(share)]
    process = subprocess.run(program, capture_output=True, text=True)
    assert not process.returncode, process.stderr
    outcomes = list(map(json.loads, process.stdout.splitlines()))
    answers = [outcome for outcome in outcomes if "refusal" not in outcome]
    print(f"{len(outcomes)} runs, {len(answers)} answers")
    assert outcomes[0]["round"] == 2
    assert "run/global_model.safetensors" in outcomes[0]["before"]
    assert len(answers) > len(outcomes) / 2
    for outcome in outcomes:
        if "refusal" in outcome:
            assert re.search("is no site|has no kept rounds|was not found", outcome["refusal"])
        else:
            assert (outcome["after"], outcome["can resume"]) == ([], True)
