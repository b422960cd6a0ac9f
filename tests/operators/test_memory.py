"""Beyond its inputs and its result, a call needs at most a tenth of the inputs' memory."""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

import byzflow
from tests.operators.installed_operators import TYPICAL_NAMES
from tests.tiers import weekly_except

N, D = 10, 1_000_000
OVERHEAD_BYTES = 2 << 20  # bytes: threads that start, and what their heaps keep
KINDS = ("aggregator", "pre-aggregator")
NAMES = [entry.operator.name for kind in KINDS for entry in byzflow.installed().of_kind(kind)]
TYPICAL = [name for name in NAMES if name in TYPICAL_NAMES.split()]
OTHERS = [name for name in NAMES if name not in TYPICAL]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="Linux alone tells the peak")]


@cache
def measure_extra_bytes(*names: str) -> dict[str, int]:
    command = [sys.executable, "-m", "tests.operators.extra_memory", str(N), str(D), *names]
    environment = os.environ | {
        "MALLOC_MMAP_THRESHOLD_": "131072"
    }  # what is free goes back at once: heaps keep no holes
    process = subprocess.run(
        command,
        cwd=Path(__file__).parents[2],
        env=environment,
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return {name: extra for line in process.stdout.splitlines() for name, extra in json.loads(line).items()}


@pytest.mark.parametrize("name", weekly_except(NAMES, TYPICAL))
def test_extra_memory_is_at_most_a_tenth_of_the_rows(name: str) -> None:
    extra_bytes = measure_extra_bytes(*(TYPICAL if name in TYPICAL else OTHERS))
    running_sums = 3 * D * 4 if name in ("loss_selection", "vetted_mean") else 0  # for any n
    assert extra_bytes[name] <= N * D * 4 // 10 + running_sums + OVERHEAD_BYTES
