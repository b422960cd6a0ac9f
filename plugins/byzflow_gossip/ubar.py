"""UBAR: mixing with near neighbours whose models are good on the own data."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.operators import param
from byzflow_gossip.reference import OwnRowAggregator


@dataclass(frozen=True)
class UBAR(OwnRowAggregator):
    """Mix with the nearby neighbours whose loss on a local batch is no worse, or else the best one. Needs no f.

    Guo et al., 2020, https://arxiv.org/abs/2002.08569. The share rho of the neighbours that is nearest is tested. Those
    whose loss is at most the local model's count, or else the best one. The argument `losses`, (n,), has the loss of
    each row's model on the node's own batch. A federation gets it from the nodes' method `loss_of`.
    """

    name: ClassVar[str] = "ubar"
    aliases: ClassVar[tuple[str, ...]] = ("mozi",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2002.08569"
    rho: float = param("assumed share of honest neighbours", 0.4, gt=0, le=1)
    alpha: float = param("weight of the local model", 0.5, ge=0, le=1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(note="needs a share rho of honest neighbours, and a forward pass for each")

    def weights(self, gram: Gram, *, losses: Tensor | None = None) -> Tensor:
        """Return (n,) weights: alpha for the own row, and equal parts of the rest for those that count."""
        if losses is None:
            raise ExtraError(f"{self} needs losses, one for each update: the loss of each model on the own batch")
        own_index = self.reference_index
        result = gram.unit(own_index)[: gram.n].clone()
        if gram.n == 1:
            return result
        distances = gram.squared_distances[own_index].clone()
        distances[own_index] = torch.inf
        nearest = distances.argsort(stable=True)[: max(1, math.ceil(self.rho * (gram.n - 1)))]
        scores = torch.where(losses.isnan(), torch.inf, losses)
        accepted = nearest[scores[nearest] <= scores[own_index]]
        if not len(accepted):
            accepted = nearest[scores[nearest].argmin()].reshape(1)
        result *= self.alpha
        result[accepted] = (1 - self.alpha) / len(accepted)
        return result
