"""Each entry point trains on a loader with workers, which start as Python's default has it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lightning.ranks import make_environment

pytestmark = [pytest.mark.slow, pytest.mark.weekly, pytest.mark.skipif(sys.platform != "linux", reason="it forks")]
WITH_POOL = ("client_app", "GossipTraining", "Federation", "VirtualWorkers", "RobustServer", "Robust")


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    folder = tmp_path_factory.mktemp("loader_workers")
    command = [sys.executable, "-P", Path(__file__).with_name("loader_workers.py"), folder]
    result = subprocess.run(command, cwd=folder, env=make_environment(), capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return json.loads((folder / "report.json").read_text())


@pytest.mark.parametrize("name", [*WITH_POOL, *(f"{name} on a pool" for name in WITH_POOL), "client_app with a seed"])
def test_an_entry_point_trains_with_loader_workers(report, name):
    assert report["outcomes"][name] == "trained", report["outcomes"][name]


def test_ranks_and_peers_train_with_loader_workers(report):
    assert report["exit codes"] == [0, 0]


def test_the_program_keeps_its_own_start_method(report):
    assert report["start method"] == "forkserver"
