"""Most benchmarks run rarely, so a name that one of them imports could vanish unnoticed."""

import subprocess
import sys
from pathlib import Path

import pytest

IMPORT_ALL = """
import importlib, pkgutil
import benchmarks

for module in pkgutil.walk_packages(benchmarks.__path__, "benchmarks."):
    importlib.import_module(module.name)
    print(module.name)
"""


@pytest.mark.slow
def test_each_benchmark_can_be_imported():
    """In a process of its own, because some imports register a device or freeze the garbage collector."""
    command = [sys.executable, "-c", IMPORT_ALL]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr
    assert "benchmarks.accuracy.drift" in result.stdout.split()
