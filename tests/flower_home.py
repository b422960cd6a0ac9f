"""A temporary home folder for Flower and Ray, and the cleanup of the processes that they leave running."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.metadata_mock import MetadataMock
from tests.ports import free_port

CAN_FIND_PROCESSES = Path("/proc/self/environ").exists()  # what Flower left running is found in /proc


def find_processes_with_env(variable: str) -> list[int]:
    """The processes in whose environment this assignment is: what Flower and Ray started for one test."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if variable.encode() in (process / "environ").read_bytes().split(b"\0"):
                pids.append(int(process.name))
        except OSError:  # it ended meanwhile, or is another user's
            continue
    return pids


def stop_processes_with_env(variable: str) -> list[int]:
    """End these processes, gently at first; Flower has no command that stops its local SuperLink."""
    for signal_, timeout_s in ((signal.SIGTERM, 60), (signal.SIGKILL, 60)):
        for process in find_processes_with_env(variable):
            with suppress(ProcessLookupError):  # it ended with its parent
                os.kill(process, signal_)
        deadline = time.monotonic() + timeout_s
        while find_processes_with_env(variable) and time.monotonic() < deadline:
            time.sleep(0.1)
    return find_processes_with_env(variable)


@contextmanager
def open_flower_home() -> Iterator[dict[str, str]]:
    """An environment for `flwr`: offline, ports of its own. The folder's path is short, for Ray's sockets lie in it.

    The block fails if a process has asked a cloud's metadata address, or if Ray has started without the mock.
    """
    home = Path(tempfile.mkdtemp(prefix="bz"))
    metadata = MetadataMock(home)
    metadata.name_no_cloud()
    variables = {
        "FLWR_HOME": str(home),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
        "FLWR_LOCAL_SUPERLINK_HTTP_API_PORT": str(free_port()),
        "FLWR_LOCAL_CONTROL_API_PORT": str(free_port()),
        "RAY_TMPDIR": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    }
    try:
        yield os.environ | metadata.variables | variables
    finally:
        remaining_pids = stop_processes_with_env(f"FLWR_HOME={home}")
        requests = metadata.list_requests()
        is_unwatched = any(home.glob("ray/*/logs/dashboard.log")) and not metadata.has_watched("dashboard.py")
        shutil.rmtree(home)
    assert not remaining_pids
    assert not requests, requests
    assert not is_unwatched


# `flwr` waits 15 seconds for the SuperLink that it starts, which is too short for a slow machine.
FLWR_WITH_LONG_TIMEOUT = """
import flwr.cli.local_superlink as link
from flwr.cli.app import app
link.LOCAL_SUPERLINK_STARTUP_TIMEOUT = 600
app()
"""


def run_flwr(*arguments: str, home: dict[str, str], app: Path) -> str:
    """What `flwr ARGUMENTS`, run in an app's folder, prints, without colours."""
    command = [sys.executable, "-c", FLWR_WITH_LONG_TIMEOUT, *arguments]
    process = subprocess.run(command, env=home, cwd=app, capture_output=True, text=True, timeout=900)
    assert process.returncode == 0, process.stdout + process.stderr
    return re.sub(r"\x1b\[\d+m", "", process.stdout)


def read_last_run(home: dict[str, str], app: Path) -> dict[str, str]:
    """Status and details of the latest run: `flwr run --stream` exits with 0 even when a run fails."""
    runs = json.loads(run_flwr("ls", "--format", "json", home=home, app=app))["runs"]
    return max(runs, key=lambda run: str(run["pending-at"]))
