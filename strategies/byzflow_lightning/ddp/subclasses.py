"""Adds byzflow's methods to Lightning's strategies and launchers. A callback cannot replace these objects.

Their classes are known only at run time, so each gets a subclass with a mixin then. Pickles, such as those for spawned
ranks, name it: a module assigns the subclasses of DDPStrategy and of the launcher to one name for each package.
"""

from abc import ABC
from importlib import import_module
from typing import Any

from byzflow.verdicts.verdict import Verdict
from byzflow_lightning import internals
from byzflow_lightning.ddp.spawned_results import SpawnedCall, register_callback
from byzflow_lightning.ddp.stalls.last_step import keep_checkpoint_of_ranks
from byzflow_lightning.packages import INSTALLED_PACKAGES
from byzflow_lightning.reducer.faults.fault_log import keep_spawned_verdict
from byzflow_lightning.reducer.step_audit import Record

_SUBCLASSES: dict[type, type] = {}  # by their base


def _create_named_subclass(name: str, mixin: type, base: type, package: str) -> type:
    """The mixin's module must assign the result to NAME_lightning or NAME_pytorch_lightning."""
    qualified_name = f"{name}_{package.partition('.')[0]}"
    attributes = {"__doc__": mixin.__doc__, "__module__": mixin.__module__, "__qualname__": qualified_name}
    _SUBCLASSES[base] = type(name, (mixin, base), attributes)
    return _SUBCLASSES[base]


def register_strategy_class(mixin: type, package: str) -> type:
    """Return the package's DDPStrategy with the mixin, and register it as "robust_ddp" and its variants."""
    strategies = import_module(f"{package}.strategies")
    subclass = _create_named_subclass("RobustDDPStrategy", mixin, strategies.DDPStrategy, package)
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


def convert_launcher(launcher: Any) -> Any:
    """Let a launcher that spawns the ranks return the reducer's record and verdict, as Lightning does with metrics."""
    if subclass := _SUBCLASSES.get(type(launcher)):
        launcher.__class__ = subclass
    return launcher


class _RecordLauncherMixin(ABC):  # noqa: B024  # the first base of launchers too: else none could be converted
    def launch(self, *args: Any, trainer: Any = None, **kwargs: Any) -> Any:
        if trainer is None:  # the program launches a function of its own
            return super().launch(*args, **kwargs)  # type: ignore[misc]
        trainer.strategy._results_key = register_callback(trainer.strategy)
        try:
            return super().launch(*args, trainer=trainer, **kwargs)  # type: ignore[misc]
        except BaseException:
            keep_checkpoint_of_ranks(trainer)
            raise

    def get_extra_results(self, trainer: Any) -> dict[str, Any]:
        extra: dict[str, Any] = super().get_extra_results(trainer)  # type: ignore[misc]
        key, reducer = trainer.strategy._results_key, trainer.strategy.reducer
        return extra | {"byzflow_results": SpawnedCall(key, keep_results, reducer.record, reducer.__verdict__())}


def keep_results(owner: Any, record: Record, verdict: Verdict | None) -> None:
    """Give the results of spawned ranks to the reducer of a callback or strategy."""
    owner.reducer.record = record
    keep_spawned_verdict(owner.reducer.fault_log, verdict)


def _create_launcher_class(package: str) -> type:
    base = internals.get_spawning_launcher_class(package)
    return _create_named_subclass("Launcher", _RecordLauncherMixin, base, package)


if "pytorch_lightning" in INSTALLED_PACKAGES:
    Launcher_pytorch_lightning = _create_launcher_class("pytorch_lightning")
if "lightning.pytorch" in INSTALLED_PACKAGES:
    Launcher_lightning = _create_launcher_class("lightning.pytorch")
