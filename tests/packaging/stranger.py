"""A user's terminal: the installed `byzflow` program, with a folder of other people's packages on the path."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.preloaded import preloaded_python

ROOT = Path(__file__).parents[2]


def run(*command: str | Path, path: Path, **environment: str) -> subprocess.CompletedProcess[str]:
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


def byzflow(*arguments: str, path: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `byzflow ARGUMENTS`."""
    return run(preloaded_python(), Path(sys.executable).with_name("byzflow"), *arguments, path=path, **environment)
