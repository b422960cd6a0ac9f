"""Trainers that write no files and print nothing.

They must stay picklable while they run: a loader's workers get them with `collate_fn=self.collate` of a data module.
"""

import copy
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from difflib import get_close_matches
from importlib import import_module
from types import ModuleType
from typing import Any

import torch

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.randomness import randomize_global_rngs, seed_global_rngs
from byzflow.common.type_hints import read_signature
from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import seeded
from byzflow_lightning.ddp.hooks import do_nothing

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
LOGGER_NAMES = ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric")
SILENT_OPTIONS: Mapping[str, Any] = {"logger": False, "enable_model_summary": False, "num_sanity_val_steps": 0}


class TrainerFactory:
    """Trainers with the same arguments, one for each use.

    They are copies, because a new Trainer searches all installed packages, which is slow. They write and print nothing,
    unless their arguments have a logger or a `ModelCheckpoint`.

    Raises SpecError if `options` is not a mapping of arguments of a Trainer.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        from byzflow_lightning.packages import INSTALLED_PACKAGES

        if not isinstance(options, Mapping):
            raise SpecError(f"trainer must be the arguments of a Trainer, as a dict, got {type(options).__name__}")
        arguments = read_signature(import_module(INSTALLED_PACKAGES[0]).Trainer).parameters
        for name in options.keys() - arguments.keys():
            similar = get_close_matches(str(name), arguments, n=1)
            advice = f"did you mean {similar[0]!r}?" if similar else "remove it"
            raise SpecError(f"trainer has the key {name!r}, which is not an argument of a Trainer: {advice}")
        callbacks = options.get("callbacks") or []
        self.options = {**options, "callbacks": list(callbacks) if isinstance(callbacks, Sequence) else [callbacks]}
        self._templates: dict[str, Any] = {}

    def make_trainer(self, module: Any) -> Any:
        """Return a Trainer from the package of the LightningModule, with copies of the callbacks."""
        package = find_lightning_package(module)
        if package is None:
            raise ArgumentError(f"module must return a LightningModule, got {type(module).__name__}")
        if package not in self._templates:
            self._templates[package] = self._build_trainer(import_module(package))
        try:
            return copy.deepcopy(self._templates[package])
        except TypeError:  # a callback or logger holds a lock or an open file, so all Trainers share it
            return self._build_trainer(import_module(package))

    def _build_trainer(self, lightning: ModuleType) -> Any:
        callbacks = list(self.options["callbacks"])  # a Trainer extends the list
        options = {**SILENT_OPTIONS, **self.options, "callbacks": callbacks}
        for switch, kind in (("enable_checkpointing", "Checkpoint"), ("enable_progress_bar", "ProgressBar")):
            if switch not in self.options:
                options[switch] = any(isinstance(c, getattr(lightning.callbacks, kind)) for c in callbacks)
        trainer = lightning.Trainer(**options)
        if "logger" not in self.options and not trainer.barebones:
            trainer.logger = _make_discarding_logger(lightning.__name__, trainer.default_root_dir)
            trainer.enable_autolog_hparams = False
        return trainer


def discard_output(trainer: Any, module: Any) -> None:
    """Let a Trainer write no logs and checkpoints, because another Trainer with the same arguments writes them."""
    if trainer.loggers:
        trainer.logger = _make_discarding_logger(str(find_lightning_package(module)), trainer.default_root_dir)
    trainer.strategy.save_checkpoint = trainer.strategy.remove_checkpoint = do_nothing
    for callback in trainer.checkpoint_callbacks:
        if getattr(callback, "save_last", None) == "link":
            callback.save_last = True
    if trainer.progress_bar_callback is not None:
        trainer.progress_bar_callback.disable()


def find_lightning_package(module: Any) -> str | None:
    """Return the name of the package whose LightningModule this is; None for any other object."""
    paths = [kind.__module__ for kind in type(module).__mro__ if kind.__name__ == "LightningModule"]
    return next((package for package in PACKAGES for path in paths if path.startswith(f"{package}.")), None)


def _make_discarding_logger(package: str, folder: str) -> Any:
    """Return a logger that writes nothing. `LearningRateMonitor` and modules that use `self.logger` need one."""
    members = {
        "save_dir": folder,
        "log_dir": folder,
        "__deepcopy__": lambda logger, memo: type(logger)(),  # DummyLogger answers any unknown method with None
        "__reduce__": lambda logger: (_make_discarding_logger, (package, folder)),
    }
    return type("DiscardingLogger", (import_module(package).loggers.logger.DummyLogger,), members)()


@contextmanager
def silence() -> Iterator[None]:
    """Silence Lightning's messages and warnings, except for errors."""
    with ExitStack() as stack, warnings.catch_warnings():
        for logger in map(logging.getLogger, LOGGER_NAMES):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.ERROR)
        warnings.filterwarnings("ignore", module=r"(pytorch_)?lightning")
        warnings.filterwarnings("ignore", message=".*LeafSpec")
        yield


@contextmanager
def seed_random_state(seed: int | None, *counters: int) -> Iterator[None]:
    """Make the global random numbers of torch, numpy and Python depend on `seed` and `counters` alone.

    Afterwards their old state is restored. Without a seed, nobody can repeat them.
    """
    if seed is None:
        with fork_global_rngs():
            randomize_global_rngs()
            yield
        return
    for number in counters:
        seed = int(torch.randint(2**62, (), generator=seeded(seed, "client_app", number), device="cpu"))
    with seed_global_rngs(seed):
        yield
