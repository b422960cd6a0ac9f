"""Each file that users stored with a released state opens, and gives the same values."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.released.releases import FOLDER

OPENERS = sorted(FOLDER.glob("*/open_all.py"))


@pytest.mark.slow
@pytest.mark.parametrize("opener", OPENERS, ids=lambda file: file.parent.name)
def test_all_files_open(opener) -> None:
    done = subprocess.run([sys.executable, opener], capture_output=True, text=True, timeout=900)
    problems = [line for line in done.stdout.splitlines() if line.startswith(("sweep", "run", "node", "flower"))]
    assert done.returncode == 0, "\n".join(problems) or done.stderr
