"""The trigger of a backdoor in the batches of a LightningModule, and how often it works."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.operators import Attack


class Trigger:
    """The trigger of an attack, in batches (x, y). Its value is the largest of the attackers' data so far."""

    def __init__(self, attack: Attack) -> None:
        self._attack, self._most = attack, -math.inf

    def poison(self, batch: Any) -> tuple[Tensor, Tensor]:
        """Return an attacker's batch. Raises SpecError for a batch that is no pair of tensors."""
        x, y = _pair(batch)
        self._most = max(self._most, float(x.max()))
        return self._attack.poisoned(x, y, self._most)

    @torch.no_grad()
    def log(self, module: Any, batch: Any) -> None:
        """Log the share of samples with the trigger that get the attacker's label, as `attack_success`."""
        if self._most == -math.inf:
            return  # Lightning's check before the training
        x, wanted = self._attack.aim(*_pair(batch), self._most)
        if len(x):
            success = (module(x).argmax(1) == wanted).float().mean()
            module.log("attack_success", success, on_step=False, on_epoch=True, batch_size=len(x))


def _pair(batch: Any) -> tuple[Tensor, Tensor]:
    if isinstance(batch, list | tuple) and len(batch) == 2 and all(isinstance(each, Tensor) for each in batch):
        return batch[0], batch[1]
    raise SpecError("backdoor needs batches (x, y) of two tensors: for others, pass poison=, a function of the batch")
