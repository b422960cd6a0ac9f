"""A backdoor: the model stays accurate, but predicts one label for every sample with a trigger."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.operators import param
from byzflow_attacks.model_replacement import ModelReplacement
from byzflow_attacks.poisoned_data import backdoor

TRIGGER_SIZE = 3  # along each axis


@dataclass(frozen=True)
class Backdoor(ModelReplacement):
    """Train on samples with a trigger and a wrong label, and send the update, `scale` times as long.

    The trigger is the largest value of the data. It fills the lower right corner of an image, 3 x 3 pixels, or the last
    3 numbers of a table's row. Gu et al., 2017, https://arxiv.org/abs/1708.06733; with a scale Bagdasaryan et al.,
    AISTATS 2020. `byzflow run` and sweeps change the attackers' data, and measure how often the trigger works. In a
    call of your own, `own` holds updates from such data.
    """

    name: ClassVar[str] = "backdoor"
    paper: ClassVar[str] = "https://arxiv.org/abs/1708.06733"
    poisons: ClassVar[bool] = True
    scale: float = param("factor by which the update is scaled", 1.0, gt=0)
    target: int = param("label to predict for samples with the trigger", 0, ge=0, kw_only=True)
    share: float = param("share of an attacker's samples with the trigger", 0.5, gt=0, le=1, kw_only=True)

    def poisoned(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return the samples of an attacker, of which `share` have the trigger and the label `target`."""
        return backdoor(x, y, self.target, _build_trigger(x, most), self.share)

    def aim(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return the samples of all other labels with the trigger, and the label that the attack wants for them."""
        others = y != self.target
        return backdoor(x[others], y[others], self.target, _build_trigger(x, most))


def _build_trigger(x: Tensor, fill_value: float) -> Tensor:
    """Return the corner of an image (channels, height, width), or the end of a row (features,)."""
    return x.new_full([min(TRIGGER_SIZE, size) for size in x.shape[1:][-2:]], fill_value)
