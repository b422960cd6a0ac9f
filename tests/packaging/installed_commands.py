"""Run commands outside the source tree, with a folder of third-party packages on the Python path."""

import os
import subprocess
import sys
from pathlib import Path

from tests.preloaded import preloaded_python

ROOT = Path(__file__).parents[2]


def run_command(*command: str | Path, path: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command away from the source tree; `path` is where further packages are installed."""
    paths = os.pathsep.join(filter(None, (str(path), os.environ.get("PYTHONPATH"))))
    return subprocess.run(
        list(map(str, command)),
        capture_output=True,
        text=True,
        timeout=900,
        cwd=path,
        env=os.environ | {"PYTHONPATH": paths, "PYTHONDONTWRITEBYTECODE": "1"} | environment,
    )


def run_byzflow(*arguments: str, path: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `byzflow ARGUMENTS`."""
    return run_command(
        preloaded_python(), Path(sys.executable).with_name("byzflow"), *arguments, path=path, **environment
    )
