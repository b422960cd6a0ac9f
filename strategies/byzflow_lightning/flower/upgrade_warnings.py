"""Warnings for apps whose rounds differ from those of version 0.1, and which have not chosen between the two."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from logging import getLogger
from typing import Any
from uuid import UUID

from torch.nn.parameter import is_lazy

from byzflow.aggregation.state import hash_tensors
from byzflow_lightning.flower.callbacks import TrainingMetrics
from byzflow_lightning.packages import Callback

PROXIMAL_TERM = (
    "client_app adds FedProx's term, so a module that adds it too has it twice: pass "
    "client_app(proximal=False) to leave it to the module, or proximal=True to keep this"
)
SECOND_EPOCH = (
    "a round of client_app goes on after one epoch, until another limit ends it: add "
    "'max_epochs': 1 to trainer for one epoch, or 'max_epochs': None to keep this"
)
VALIDATION = (
    "client_app validates within a round, and that changes this training: add "
    "'limit_val_batches': 0 to trainer to skip the validation, or 'limit_val_batches': 1.0 to validate"
)


@cache
def warn_once(app_id: UUID, warning: str) -> None:
    """Log a warning once for each app and process. Flower's simulation sends a copy of the app with each message."""
    getLogger("byzflow_lightning").warning("%s", warning)


class SecondEpochWarning(Callback):
    """Warn when a round takes its first batch after the first epoch."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.warn = warn

    def on_train_batch_start(self, trainer: Any, *arguments: Any) -> None:
        if trainer.current_epoch:
            self.warn(SECOND_EPOCH)


class ValidationWarning(Callback):
    """Warn if the validation within `fit` changes the arrays, the learning rates or the length of a round."""

    def __init__(self, warn: Callable[[str], None], metrics: TrainingMetrics) -> None:
        self.warn, self.metrics = warn, metrics
        self._changes_later_steps = False

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        loop = trainer.fit_loop.epoch_loop.val_loop
        validate = loop.run

        def validate_and_compare() -> Any:
            arrays, rates, should_stop = _hash_arrays(pl_module), _list_rates(trainer), trainer.should_stop
            result = validate()
            is_monitored = any(
                self.metrics.is_validated(controller.monitor, in_training_too=controller.strict)
                for controller in (*trainer.early_stopping_callbacks, *trainer.lr_scheduler_configs)
            )  # a strict monitor of a metric that the training lacks was an error in 0.1
            was_stopped_by_hook = should_stop != trainer.should_stop and not trainer.early_stopping_callbacks
            if arrays != _hash_arrays(pl_module) or was_stopped_by_hook:
                self.warn(VALIDATION)
            self._changes_later_steps |= rates != _list_rates(trainer) or is_monitored
            return result

        loop.run = validate_and_compare

    def on_train_batch_start(self, *arguments: Any) -> None:
        if self._changes_later_steps:
            self.warn(VALIDATION)


def _hash_arrays(module: Any) -> str:
    return hash_tensors({name: array for name, array in module.state_dict().items() if not is_lazy(array)})


def _list_rates(trainer: Any) -> list[float]:
    return [float(group.get("lr") or 0) for optimizer in trainer.optimizers for group in optimizer.param_groups]
