"""The deployment example: TLS and authentication, a malicious SuperNode, a stranger, and one killed and restarted."""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from examples.flower_deployment import deploy
from tests.flower_home import CAN_FIND_PROCESSES, find_processes_with_env, stop_processes_with_env

SCRIPT = Path(deploy.__file__)
SEARCH_PATH = os.pathsep.join([os.environ["PATH"], "/usr/sbin"])
HAS_PROGRAMS = all(shutil.which(program, path=SEARCH_PATH) for program in ("nginx", "openssl", "ssh-keygen"))
IDS = {"mallory": 1, "ann": 2, "bob": 3}
LOG = ["round 1: mallory rejected: other keys", "round 1: bob rejected: no reply"]
# Flower notices a lost SuperNode after two of its intervals, of 30 s. The one that is killed gets the shortest allowed.
SHORT_HEARTBEATS = """
import os, sys

if "bob" in sys.orig_argv and "--superlink" in sys.orig_argv and not os.path.exists("bob.started"):
    open("bob.started", "w").close()
    import flwr.supernode.cli

    for name, module in list(sys.modules.items()):
        if name.startswith("flwr.") and "HEARTBEAT_DEFAULT_INTERVAL" in vars(module):
            module.HEARTBEAT_DEFAULT_INTERVAL = 10
"""


def test_the_checks_of_a_deployment_run() -> None:
    deploy.check(LOG, "finished:completed", IDS, came_back=False)
    with pytest.raises(deploy.Failed, match="the run is finished:failed"):
        deploy.check(LOG, "finished:failed", IDS, came_back=False)
    with pytest.raises(deploy.Failed, match=r"not name.*'mallory', node 1"):
        deploy.check(LOG[1:], "finished:completed", IDS, came_back=False)
    with pytest.raises(deploy.Failed, match="'bob', node 3, was killed"):
        deploy.check(LOG, "finished:completed", IDS, came_back=True)


@pytest.mark.slow
def test_a_deployment_needs_a_new_folder(tmp_path: Path) -> None:
    command = [sys.executable, str(SCRIPT), "--keep", str(tmp_path)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert (process.returncode, process.stdout) == (1, "")
    assert process.stderr == f"deploy: [Errno 17] File exists: '{tmp_path}'\n"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="looks in /proc for what is left running")
@pytest.mark.skipif(not HAS_PROGRAMS, reason="needs nginx, openssl and ssh-keygen")
def test_a_deployment_completes_names_the_attacker_and_cleans_up(tmp_path: Path) -> None:
    """With `--kill`, which does all that the script does without."""
    folder = tmp_path / "deployment"
    command = [sys.executable, str(SCRIPT), "--keep", str(folder), "--kill"]
    variable = f"FLWR_HOME={folder.resolve() / 'flwr'}"
    (tmp_path / "sitecustomize.py").write_text(SHORT_HEARTBEATS)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    try:
        process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=900)
        deadline = time.monotonic() + 300  # what the SuperLink started ends by itself when it sees that it is alone
        while find_processes_with_env(variable) and time.monotonic() < deadline:
            time.sleep(0.2)
        surviving_processes = find_processes_with_env(variable)
    finally:
        stop_processes_with_env(variable)
    assert process.returncode == 0, process.stdout + process.stderr
    assert surviving_processes == []
    assert re.search(r"finished:completed.*names the malicious client", process.stdout)
    # Why the stranger was refused is said by the SuperLink alone.
    assert "No SuperNode found with the given public key" in (folder / "superlink.log").read_text()
    assert "SuperNode ID" not in (folder / "stranger.log").read_text()
    assert process.stdout.count("$ kill -9 bob") == 1
    assert "$ flwr supernode register stranger.pub public" in process.stdout
