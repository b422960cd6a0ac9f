"""What holds for the whole suite."""

import os
import signal
from functools import partialmethod
from importlib import import_module
from inspect import signature

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from hypothesis import HealthCheck, settings

from tests import metadata_mock, second_device

LONGEST_FOLDERS = ("lightning", "released", "docs")
SEED = 5471  # not 0, which would hide that byzflow forgot to set its own default seed

pytest_plugins = ["tests.overheads", "tests.tiers", "tests.hangs", "tests.repeat", "tests.durations"]
pytest.register_assert_rewrite("tests.devices", "tests.federation", "tests.flower", "tests.graph", "tests.sites")
pytest.register_assert_rewrite("tests.guarantees")
collect_ignore = ["devices"] if second_device.DEVICE == "cpu" else []

if second_device.DEVICE == second_device.SIMULATED_DEVICE:
    import_module("tests.second_device.device")

os.environ.setdefault("RAY_worker_niceness", "0")
metadata_mock.protect_children()
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")

if "mix_stderr" in signature(CliRunner).parameters:  # click 8.1 joins both streams
    CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)  # type: ignore[method-assign]


def pytest_configure() -> None:
    """Restore the signals that tests send. `make test &` ignores SIGINT, and child processes inherit that."""
    for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGTERM, signal.SIG_DFL)):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, handler)


def pytest_runtest_logstart() -> None:
    """Give a test and its fixtures the same random data in each run. Ray draws ports from `random`, so that stays."""
    torch.default_generator.manual_seed(SEED)
    np.random.seed(SEED)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Files with slow tests come first: where files run side by side, none of these is left over at the end."""
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: (item.path not in slow, item.path.parent.name not in LONGEST_FOLDERS))
