"""Subclasses of each Lightning package's strategy and launcher, and the conversion of existing objects to them."""

from __future__ import annotations

import sys
from abc import ABC
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.spawned_results import SpawnedResults
from byzflow_lightning.ddp.stalls.last_step import keep_checkpoint_of_ranks
from byzflow_lightning.packages import INSTALLED_PACKAGES
from byzflow_lightning.reducer.faults.fault_log import keep_spawned_verdict

_SUBCLASSES: dict[type, type] = {}


def _define_subclass(name: str, mixin: type, base: type, package: str) -> type:
    """Define it in the module of the mixin, where spawned ranks look it up."""
    subclass = _SUBCLASSES[base] = type(name, (mixin, base), {"__doc__": mixin.__doc__})
    subclass.__module__, subclass.__qualname__ = mixin.__module__, f"{name}_{package.partition('.')[0]}"
    setattr(sys.modules[mixin.__module__], subclass.__qualname__, subclass)
    return subclass


def register_strategy_class(mixin: type, package: str) -> type:
    """Return the package's DDPStrategy with the mixin, and register it as "robust_ddp" and its variants."""
    strategies = import_module(f"{package}.strategies")
    subclass = _define_subclass("RobustDDPStrategy", mixin, strategies.DDPStrategy, package)
    description = "DDP that withstands one malicious or broken rank"
    for name, method in (("robust_ddp", "popen"), ("robust_ddp_spawn", "spawn"), ("robust_ddp_notebook", "fork")):
        strategies.StrategyRegistry.register(name, subclass, description, override=True, f=1, start_method=method)
    return subclass


def convert_strategy(strategy: Any, mixin: type) -> None:
    """Add the mixin to the class of an existing strategy, such as FSDP's or a user's own."""
    if not isinstance(strategy, mixin):
        strategy.__class__ = _find_subclass(mixin, type(strategy))


def _find_subclass(mixin: type, base: type) -> type:
    """Return a strategy's class with the mixin. No module holds a new one, so its pickles name the two bases."""

    def reduce_strategy(strategy: Any) -> tuple[Any, ...]:
        return create_empty_strategy, (mixin, base), strategy.__getstate__()

    if base not in _SUBCLASSES:
        _SUBCLASSES[base] = type(f"Robust{base.__name__}", (mixin, base), {"__reduce__": reduce_strategy})
    return _SUBCLASSES[base]


def create_empty_strategy(mixin: type, base: type) -> Any:
    """Return a converted strategy without its state. Pickles call this by its name."""
    return object.__new__(_find_subclass(mixin, base))


def convert_launcher(launcher: Any, callback_key: str = "") -> None:
    """Let a launcher that spawns the ranks return the reducer's record and verdict, as Lightning does with metrics.

    A callback calls this within the ranks, with its key.
    """
    if subclass := _SUBCLASSES.get(type(launcher)):
        launcher.__class__ = subclass
        launcher.callback_key = callback_key


class _RecordLauncherMixin(ABC):  # noqa: B024  # the first base of launchers too: else none could be converted
    callback_key = ""

    def launch(self, *args: Any, trainer: Any = None, **kwargs: Any) -> Any:
        try:
            return super().launch(*args, trainer=trainer, **kwargs)  # type: ignore[misc]
        except BaseException:
            if trainer is not None:
                keep_checkpoint_of_ranks(trainer)
            raise

    def get_extra_results(self, trainer: Any) -> dict[str, Any]:
        extra: dict[str, Any] = super().get_extra_results(trainer)  # type: ignore[misc]
        reducer = trainer.strategy.reducer
        wrapped = SimpleNamespace(verdict=reducer.__verdict__())  # Lightning refuses a bare frozen dataclass
        if self.callback_key:  # the main process has Lightning's own launcher
            extra["byzflow_results"] = SpawnedResults(self.callback_key, reducer.record, wrapped.verdict)
        return extra | {"byzflow_record": reducer.record, "byzflow_verdict": wrapped}

    def update_main_process_results(self, trainer: Any, extra: dict[str, Any]) -> None:
        trainer.strategy.reducer.record = extra.pop("byzflow_record")
        keep_spawned_verdict(trainer.strategy.reducer.fault_log, extra.pop("byzflow_verdict").verdict)
        super().update_main_process_results(trainer, extra)  # type: ignore[misc]


for package in INSTALLED_PACKAGES:
    _define_subclass("Launcher", _RecordLauncherMixin, internals.get_spawning_launcher_class(package), package)
