"""`byzflow doctor --device`, with a device that is right and with one that is wrong."""

import getpass
import json
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from byzflow.cli import doctor_device, group
from byzflow.engine.passes.with_triton import cuda
from tests.second_device import DEVICE, SIMULATED_DEVICE
from tests.tiers import weekly_case

needs_simulation = pytest.mark.skipif(DEVICE != SIMULATED_DEVICE, reason="real hardware cannot be made wrong")


def run_doctor():
    result = CliRunner().invoke(group, ["doctor", "--device", "auto", "--json"])
    checks = {check["name"]: check for check in json.loads(result.stdout)["checks"]}
    assert len(result.stderr.splitlines()) == len(checks)
    return result, checks


def select_checks_by_state(checks, state):
    return {name for name, check in checks.items() if check["state"] == state}


@pytest.fixture(autouse=True)
def small_doctor_workload(monkeypatch):
    monkeypatch.setattr(doctor_device, "LARGE_D", 1003)
    monkeypatch.setattr(doctor_device, "REPEATS", 1)
    monkeypatch.setattr(doctor_device, "TIME_LIMIT_S", 900)


@pytest.fixture
def few_operators(monkeypatch):
    operators = doctor_device.list_operators()
    monkeypatch.setattr(doctor_device, "list_operators", lambda: {name: operators[name] for name in ("median", "caf")})


@pytest.mark.slow
@pytest.mark.parametrize("has_all_operators", [False, weekly_case(True)])
def test_a_right_device_is_healthy(monkeypatch, request, has_all_operators):
    if DEVICE == SIMULATED_DEVICE and not has_all_operators:
        request.getfixturevalue("few_operators")
    if DEVICE == SIMULATED_DEVICE:  # it is slow, and the tests of the operators have these dtypes
        monkeypatch.delitem(doctor_device.TOLERANCES, torch.float16)
        monkeypatch.delitem(doctor_device.TOLERANCES, torch.float64)
    result, checks = run_doctor()
    assert result.exit_code == 0, result.stderr
    assert select_checks_by_state(checks, "ok") >= checks.keys() - {"kernels", "float64"}
    assert checks["bfloat16"]["detail"].startswith(f"{len(doctor_device.list_operators())} operators agree")
    assert "copies" in checks["arc | caf"]["detail"]


@needs_simulation
@pytest.mark.parametrize(
    ("operation", "broken"), [("minimum", {"float32", "median"}), weekly_case("tanh", {"training"})]
)
def test_a_wrong_kernel_of_the_device_is_found(operation, broken, few_operators, monkeypatch):
    from tests.second_device import work
    from tests.second_device.device import alias_on_host

    def shift_results(name, tensors):
        for tensor in map(alias_on_host, tensors) if name == operation else ():
            if tensor.is_floating_point():
                tensor.data += 0.1

    monkeypatch.setattr(work, "record_operation", shift_results)
    result, checks = run_doctor()
    assert result.exit_code == 1
    assert broken <= select_checks_by_state(checks, "broken")
    assert all("differs from the CPU" in checks[name]["detail"] for name in broken)
    assert checks["mean"]["state"] == "ok"


@needs_simulation
@pytest.mark.weekly
def test_a_device_without_float64_is_healthy(few_operators):
    from tests.second_device.device import refuse_float64

    with refuse_float64():
        result, checks = run_doctor()
    assert result.exit_code == 0, result.stderr
    assert select_checks_by_state(checks, "absent") == {"float64", "kernels"}


def test_nothing_counts_as_checked_after_the_time_limit(monkeypatch):
    monkeypatch.setattr(doctor_device, "TIME_LIMIT_S", -1)
    _, checks = run_doctor()
    assert select_checks_by_state(checks, "ok") <= {"versions", "device", "kernels"}
    assert not select_checks_by_state(checks, "broken")


def test_a_failed_kernel_is_reported_without_private_data(monkeypatch):
    user = getpass.getuser()
    failure = f"no gcc for {user}: ['{Path.home()}/My Work/main.c', '-I/secret/include'] in C:\\secret\\a, ~/secret"
    monkeypatch.setattr(doctor_device, "TIME_LIMIT_S", -1)
    monkeypatch.setattr(cuda, "DEVICE_TYPES", (torch.device(DEVICE).type,))
    monkeypatch.setattr(cuda, "status", cuda.KernelStatus(failure=failure))
    result, checks = run_doctor()
    assert result.exit_code == 1
    assert "no gcc" in checks["kernels"]["detail"]
    assert not [word for word in (user, "secret", "Work") if word in result.stdout + result.stderr]
