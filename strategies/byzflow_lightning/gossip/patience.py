"""EarlyStopping and ReduceLROnPlateau count each mixed model once, however often it is validated."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches
from byzflow_lightning.ddp.scores.monitors import ROBUST
from byzflow_lightning.gossip.other_callbacks import find_callbacks

WRAPPER_ATTRIBUTES = "step", "state_dict", "__getstate__"
BELOW_ANY_PATIENCE = -2  # also after one more bad value
EQUAL_VALUE_RATIO = 1e-6  # a shuffled validation adds its batches in another order


class Patience:
    """Discounts a validation that got an old model which they have counted. `saved` is a `state_dict`."""

    def __init__(self, trainer: Any, saved: Mapping[str, Any], has_local: bool, patches: Patches) -> None:
        self._trainer = trainer
        self._has_local = has_local
        self._is_validated = saved.get("is_validated", trainer.global_step > 0)
        self._is_old = saved.get("is_old", False)
        self._values: dict[str, float] = dict(saved.get("values", {}))
        keys = []
        for callback in find_callbacks(trainer, "EarlyStopping"):
            keys.append(callback.state_key)
            patches.wrap(callback, internals.EARLY_STOPPING_CHECK, partial(self._check_once, keys[-1], callback))
        for index, config in enumerate(trainer.lr_scheduler_configs):
            for path, scheduler in _find_plateau_schedulers(config.scheduler).items():
                keys.append(f"scheduler {index}{path}")
                patches.wrap(scheduler, "step", partial(self._step_scheduler, keys[-1], config.monitor, scheduler))
                patches.wrap(scheduler, "state_dict", _remove_wrappers)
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
        counts = {"counted": sorted(self._counted), "values": dict(self._values)}
        return counts | {"is_validated": self._is_validated, "is_old": self._is_old}

    def _check_once(self, key: str, callback: Any, check: Method, trainer: Any) -> None:
        """Local layers change the value between two mixes, so it may pass a threshold, or cease to be finite."""
        has_threshold = callback.stopping_threshold is not None or callback.divergence_threshold is not None
        if self._counts(key, callback.monitor, trainer.callback_metrics.get(callback.monitor)):
            check(trainer)
        elif has_threshold or self._has_local:
            counters = callback.wait_count, callback.best_score
            callback.wait_count = BELOW_ANY_PATIENCE
            check(trainer)
            callback.wait_count, callback.best_score = counters

    def _step_scheduler(
        self, key: str, monitor: str | None, scheduler: ReduceLROnPlateau, step: Method, *args: Any, **kwargs: Any
    ) -> Any:
        """A subclass may do more in a step, such as a warm-up, so only its counters stand still."""
        if self._counts(key, monitor, next(iter([*args, *kwargs.values()]), None)):
            return step(*args, **kwargs)
        bad_epochs = scheduler.num_bad_epochs
        cooldown = scheduler.cooldown_counter
        scheduler.num_bad_epochs = BELOW_ANY_PATIENCE  # a better value resets it
        result = step(*args, **kwargs)
        scheduler.cooldown_counter = cooldown
        if scheduler.num_bad_epochs < 0:
            scheduler.num_bad_epochs = bad_epochs
        return result

    def _counts(self, key: str, monitor: str | None, value: Any) -> bool:
        """Metrics of the training come from the peer's own model, so they are no repeats."""
        is_repeat = self._is_old and key in self._counted
        self._counted.add(key)
        last = self._values.get(key, math.nan)
        self._values[key] = math.nan if value is None else float(value)
        if not is_repeat:
            return True
        hook = self._find_training_hook(monitor and monitor.removeprefix(ROBUST))
        if monitor is None or hook == "on_train_epoch_end":  # the value may come from the training or the validation
            return not math.isclose(self._values[key], last, rel_tol=EQUAL_VALUE_RATIO)
        return hook is not None

    def _find_training_hook(self, monitor: str | None) -> str | None:
        """Return the hook of the training that logs this metric, if there is one."""
        results = internals.list_result_collections(self._trainer)[0]
        for entry in results.values():
            if any(monitor in internals.list_logged_names(results, entry, on_step) for on_step in (False, True)):
                hook: str = entry.meta.fx
                return hook
        return None


def _find_plateau_schedulers(scheduler: Any) -> dict[str, ReduceLROnPlateau]:
    """Return the scheduler itself, or else those among its attributes, as behind a warm-up."""
    if isinstance(scheduler, ReduceLROnPlateau):
        return {"": scheduler}
    attributes = getattr(scheduler, "__dict__", {})
    return {f".{name}": part for name, part in attributes.items() if isinstance(part, ReduceLROnPlateau)}


def _remove_wrappers(state_dict: Method) -> dict[str, Any]:
    """The state of a scheduler holds all its attributes."""
    return {name: value for name, value in state_dict().items() if name not in WRAPPER_ATTRIBUTES}
