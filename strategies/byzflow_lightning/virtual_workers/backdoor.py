"""The trigger of a backdoor in the batches of a LightningModule, and how often it works."""

import math
from collections.abc import Callable
from contextlib import suppress
from logging import getLogger
from typing import Any

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.operators import Attack
from byzflow.poisoning import PoisoningAttack
from byzflow.upgrade.states import restore_state
from byzflow_lightning.ddp.hooks import Method, wrap_method
from byzflow_lightning.ddp.spawned_results import SpawnedCall, register_callback

log = getLogger("byzflow_lightning")
NO_MEASURE = "attack_success is not logged: it needs batches (x, y), and forward(x) to score each class"
UNKNOWN_VALUE = (
    "attack_success may be too low: the trigger's value in the training is unknown, so each batch's largest input "
    "takes its place. Next: pass a full checkpoint of the attacked run as ckpt_path, with the same callback"
)


class Trigger:
    """The trigger of an attack, in batches (x, y). Its value is the largest of the attackers' data so far."""

    _has_warned = False

    def __init__(self, attack: Attack) -> None:
        self._attack = attack
        self.max_value = -math.inf
        self._step = self._turn = 0
        self._key = register_callback(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        restore_state(self, state)
        self._key = register_callback(self, self._key)

    def follow_checkpoint(self, trainer: Any, key: str, decode: Callable[[Any], Any] = dict) -> None:
        """Take the value from a callback's state, which Lightning loads only in `fit`. Unwrap the strategy later.

        A forked or spawned rank also returns its value to the main process, from which the next ranks start.
        """

        def add_value(get_results: Method, *args: Any) -> Any:
            value = SpawnedCall(self._key, setattr, "max_value", self.max_value)
            return get_results(*args) | {"byzflow_trigger": value}

        def load_checkpoint(load: Method, *args: Any, **kwargs: Any) -> Any:
            checkpoint = load(*args, **kwargs)
            if state := checkpoint.get("callbacks", {}).get(key):
                self.max_value = decode(state).get("trigger", self.max_value)
            return checkpoint

        wrap_method(trainer.strategy, "load_checkpoint", load_checkpoint)
        if hasattr(trainer.strategy.launcher, "get_extra_results"):
            wrap_method(trainer.strategy.launcher, "get_extra_results", add_value)

    def begin_step(self, step: int, place: int = 0) -> None:
        """Set the number of the step, from 0. `poison` is then called for each attacker from `place` on."""
        self._step = step
        self._turn = step + place

    def poison(self, batch: Any) -> tuple[Tensor, Tensor]:
        """Return an attacker's batch. Raises SpecError for a batch that is not a pair of tensors."""
        if not _is_pair(batch):
            problem = "backdoor needs batches (x, y) of two tensors"
            raise SpecError(f"{problem}: for others, pass poison=, a function of the batch")
        x, y = batch
        self.max_value = max(self.max_value, float(x.max()))
        if not isinstance(self._attack, PoisoningAttack):
            return self._attack.poisoned(x, y, self.max_value)
        turn, self._turn = self._turn, self._turn + 1
        return self._attack.poison_batch(x, y, self.max_value, turn) if self._attack.is_active(self._step) else (x, y)

    @torch.no_grad()
    def log_attack_success(self, module: Any, batch: Any, sync_dist: bool = False) -> None:
        """Log the share of samples with the trigger that get the attacker's label, as `attack_success`.

        Before any training, the trigger's value is the largest of this batch.
        """
        if not _is_pair(batch):
            self._warn_once(module, NO_MEASURE)
            return
        value = float(batch[0].max()) if self.max_value == -math.inf else self.max_value
        x, targets = self._attack.aim(batch[0], batch[1], value)
        scores = None
        with suppress(NotImplementedError, TypeError):  # the module has no `forward`, or one with other arguments
            scores = module(x if len(x) else batch[0])
        if not isinstance(scores, Tensor) or scores.ndim < 2 or scores.shape[1] < 2:
            self._warn_once(module, NO_MEASURE)
            return
        if self.max_value == -math.inf and module.trainer.state.fn != "fit":
            self._warn_once(module, UNKNOWN_VALUE)
        if len(x):
            success = (scores.argmax(1) == targets).float().mean()
        elif sync_dist:  # the other ranks wait for this one's value
            success = torch.zeros((), device=x.device)
        else:
            return
        # Lightning divides the ranks' mean hits by their mean samples, and would round the second down.
        weight = len(x) * module.trainer.world_size if sync_dist else len(x)
        module.log("attack_success", success, on_step=False, on_epoch=True, batch_size=weight, sync_dist=sync_dist)

    def _warn_once(self, module: Any, text: str) -> None:
        if not self._has_warned and module.global_rank == 0:
            log.warning(text)
        self._has_warned = True


def make_trigger(attack: Attack | None, poison: Callable[[Any], Any] | None) -> Trigger | None:
    """Return the trigger of an attack that poisons batches, unless the user's `poison` replaces it."""
    if attack is None or not attack.poisons or poison is not None:
        return None
    return Trigger(attack)


def _is_pair(batch: Any) -> bool:
    return isinstance(batch, list | tuple) and len(batch) == 2 and all(isinstance(part, Tensor) for part in batch)
