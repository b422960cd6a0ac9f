"""Launchers that return the reducer's record from spawned ranks, as Lightning does with metrics."""

from __future__ import annotations

from abc import ABC
from importlib import import_module
from typing import Any

from byzflow_lightning.packages import INSTALLED_PACKAGES

LAUNCHERS: dict[type, type] = {}
"""Launcher of each installed Lightning package -> the version that returns the reducer's record."""


class _ReturnsRecord(ABC):  # noqa: B024  # the first base of launchers too: else none could become one
    def get_extra_results(self, trainer: Any) -> dict[str, Any]:
        extra: dict[str, Any] = super().get_extra_results(trainer)  # type: ignore[misc]
        return extra | {"byzflow_record": trainer.strategy.reducer.record}

    def update_main_process_results(self, trainer: Any, extra: dict[str, Any]) -> None:
        trainer.strategy.reducer.record = extra.pop("byzflow_record")
        super().update_main_process_results(trainer, extra)  # type: ignore[misc]


for package in INSTALLED_PACKAGES:
    plain = import_module(f"{package}.strategies.launchers.multiprocessing")._MultiProcessingLauncher
    launcher = type("Launcher", (_ReturnsRecord, plain), {})
    launcher.__module__, launcher.__qualname__ = __name__, f"Launcher_{package.partition('.')[0]}"
    globals()[launcher.__qualname__] = LAUNCHERS[plain] = launcher  # spawned ranks look it up there
