"""EarlyStopping and ReduceLROnPlateau count each mixed model once, however often it is validated."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, unwrap_method, wrap_method
from byzflow_lightning.gossip.other_callbacks import find_callbacks

WRAPPER_ATTRIBUTES = "step", "state_dict", "__getstate__"


class Patience:
    """Discounts a validation that got an old model which they have counted. `saved` is a `state_dict`."""

    def __init__(self, trainer: Any, saved: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._is_validated = saved.get("is_validated", trainer.global_step > 0)
        self._is_old = saved.get("is_old", False)
        self._values: dict[str, float | None] = {}
        self._wrapped: list[tuple[Any, str]] = []
        keys = []
        for callback in find_callbacks(trainer, "EarlyStopping"):
            keys.append(callback.state_key)
            self._wrap(callback, internals.EARLY_STOPPING_CHECK, partial(self._check_once, keys[-1], callback.monitor))
        for index, config in enumerate(trainer.lr_scheduler_configs):
            if config.reduce_on_plateau or isinstance(config.scheduler, ReduceLROnPlateau):
                keys.append(f"scheduler {index}")
                self._wrap(config.scheduler, "step", partial(self._step_scheduler, keys[-1], config))
                self._wrap(config.scheduler, "state_dict", _remove_wrappers)
        self._counted = set(saved.get("counted", keys))  # a Trainer that joins late has validated its model before

    def note_mix(self) -> None:
        self._is_validated = False

    def note_validation(self, is_old: bool) -> None:
        """`is_old` says that training has gone on since the validated model was mixed."""
        if not self._is_validated:
            self._counted.clear()
        self._is_validated = True
        self._is_old = is_old

    def state_dict(self) -> dict[str, Any]:
        return {"counted": sorted(self._counted), "is_validated": self._is_validated, "is_old": self._is_old}

    def close(self) -> None:
        while self._wrapped:
            unwrap_method(*self._wrapped.pop())

    def _wrap(self, owner: Any, name: str, wrapper: Method) -> None:
        wrap_method(owner, name, wrapper)
        self._wrapped.append((owner, name))

    def _check_once(self, key: str, monitor: str, check: Method, trainer: Any) -> None:
        if self._counts(key, monitor):
            check(trainer)

    def _step_scheduler(self, key: str, config: Any, step: Method, *args: Any, **kwargs: Any) -> Any:
        """A subclass may do more in a step, such as a warm-up, so only its counters stand still."""
        value = next(iter([*args, *kwargs.values()]), None)
        value = None if value is None else float(value)
        is_own_metric = config.monitor is None and value != self._values.get(key)  # as under manual optimization
        self._values[key] = value
        if self._counts(key, config.monitor) or is_own_metric:
            return step(*args, **kwargs)
        scheduler = config.scheduler
        if not isinstance(scheduler, ReduceLROnPlateau):
            return None
        bad_epochs = scheduler.num_bad_epochs
        cooldown = scheduler.cooldown_counter
        scheduler.num_bad_epochs = -2  # one more stays below any patience, and a better value resets it
        result = step(*args, **kwargs)
        scheduler.cooldown_counter = cooldown
        if scheduler.num_bad_epochs < 0:
            scheduler.num_bad_epochs = bad_epochs
        return result

    def _counts(self, key: str, monitor: str | None) -> bool:
        is_repeat = self._is_old and key in self._counted
        self._counted.add(key)
        return not is_repeat or monitor in self._list_training_metrics()

    def _list_training_metrics(self) -> set[str]:
        """They come from the peer's own model. At the end of an epoch, a module may also log those of validation."""
        results = internals.list_result_collections(self._trainer)[0]
        names: set[str] = set()
        for entry in results.values():
            if entry.meta.fx != "on_train_epoch_end":
                for on_step in False, True:
                    names.update(internals.list_logged_names(results, entry, on_step))
        return names


def _remove_wrappers(state_dict: Method) -> dict[str, Any]:
    """The state of a scheduler holds all its attributes."""
    return {name: value for name, value in state_dict().items() if name not in WRAPPER_ATTRIBUTES}
