"""Model replacement."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, Knowledge, Mixing, param


@dataclass(frozen=True)
class ModelReplacement(Attack, Mixing):
    """Scale up poisoned updates so that they dominate the mean and replace the global model.

    Bagdasaryan et al., AISTATS 2020, https://arxiv.org/abs/1807.00459. `own` holds the f poisoned updates (see
    `byzflow_attacks.poisoned_data`). An update b is sent as scale (b - w) + w. Here w is the received model: zeros for
    updates, `received` for whole models. The scale is n/(eta f), of which each attacker does an f-th. scale=1 sends the
    updates as they are.
    """

    name: ClassVar[str] = "model_replacement"
    paper: ClassVar[str] = "https://arxiv.org/abs/1807.00459"
    vectors: ClassVar[tuple[str, ...]] = ("received",)
    scale: float | None = param("factor by which the updates are scaled; none: n/(eta f)", None)
    eta: float = param("learning rate with which the server applies the mean", 1.0, gt=0)
    knowledge: Knowledge = param("source of the updates that are scaled", "own", kw_only=True)

    def weights(self, gram: Gram, *, honest: int | None = None) -> Tensor:
        """Return (p - 1,) weights: scale for the rows, and 1 - scale for the received model."""
        scale = self.scale
        if scale is None:
            scale = ((honest or gram.n) + self.f) / (self.eta * max(1, self.f))
        weights = torch.zeros(gram.origin, dtype=torch.float64)
        weights[: gram.n] = scale / gram.n
        if "received" in gram.vectors:
            weights[gram.point("received")] = 1 - scale
        return weights
