"""Turn off telemetry before Flower is imported, and hide the deprecation warnings of its dependencies."""

import os
import random
import warnings
from importlib import import_module

import pytest

os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
os.environ.setdefault("FLWR_DISABLE_UPDATE_CHECK", "1")

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import_module("flwr.serverapp.strategy")


@pytest.fixture(autouse=True)
def seeded_sampling() -> None:
    """Flower draws nodes from Python's global generator."""
    random.seed(0)


class FakeClock:
    """Stands still but for sleepers, so that a slow machine makes no client late."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture(autouse=True)
def node_wait_clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """The clock of the wait for nodes, which thus takes no time."""
    clock = FakeClock()
    monkeypatch.setattr("byzflow_flower.robust.waits.waiting.time", clock)
    return clock


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """The clock of `LocalGrid` and of its slow clients."""
    clock = FakeClock()
    monkeypatch.setattr("byzflow_flower.grids.local.time", clock)
    monkeypatch.setattr("byzflow_flower.mods.absent.time", clock)
    return clock
