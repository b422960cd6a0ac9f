"""The Triton kernels, without a GPU. See tests/triton_kernels."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from tests.second_device import SIMULATED_DEVICE
from tests.tiers import weekly_case

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64"), reason="Triton is not for this system"
    ),
]


def run_module(*arguments, **environment):
    command, environment = [sys.executable, "-m", *arguments], os.environ | {"BYZFLOW_KERNELS": "auto"} | environment
    root = Path(__file__).parents[2]
    process = subprocess.run(command, env=environment, cwd=root, capture_output=True, text=True, timeout=900)
    assert process.returncode == 0, (process.stdout + process.stderr)[-6000:]
    return process.stdout


@pytest.mark.parametrize("marks", ["not weekly", weekly_case("weekly")])
def test_the_interpreter_finds_the_right_values(marks):
    options = "-q", "-m", marks, "--timeout=600"  # the interpreter needs longer than a quick test may take
    output = run_module("pytest", *options, "tests/triton_kernels/interpreted.py", BYZFLOW_TEST_DEVICE=SIMULATED_DEVICE)
    assert " passed" in output


@pytest.fixture(scope="module")
def kernel_compile_reports(tmp_path_factory):
    cache = str(tmp_path_factory.mktemp("triton"))
    output = run_module("tests.triton_kernels.compiled", TRITON_CACHE_DIR=cache, TRITON_DEFAULT_FP_FUSION="0")
    return [json.loads(line) for line in output.splitlines()]


@pytest.mark.weekly
def test_each_kernel_compiles_for_sm_80_and_sm_90(kernel_compile_reports):
    expected = {(name, target) for name in ("gram", "combine", "rank") for target in (80, 90)}
    assert {(binary["name"], binary["sm"]) for binary in kernel_compile_reports} >= expected | {("small_gram", 90)}


@pytest.mark.weekly
@pytest.mark.parametrize("target", [75, 89])
@pytest.mark.parametrize("n", [4, 8])
def test_a_coordinate_takes_at_most_60_instructions_of_float64(kernel_compile_reports, target, n):
    (binary,) = (binary for binary in kernel_compile_reports if (binary["sm"], binary["n"]) == (target, n))
    products = (n + 1) * (n + 2) // 2
    assert products <= binary["in loops"] * binary["threads"] / binary["columns"] <= 60
    assert binary["outside"] <= 10 * products  # once for each program


@pytest.mark.weekly
def test_the_sums_of_a_few_rows_stay_in_registers(kernel_compile_reports):
    assert {binary["spills"] for binary in kernel_compile_reports if binary["name"] == "small_gram"} == {0}
