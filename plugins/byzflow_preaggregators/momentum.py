"""Momentum of each client."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import PreAggregator, Step, param
from byzflow.passes import PerRow, materialize_rows


@dataclass(frozen=True)
class Momentum(PreAggregator):
    """Replace each update by its client's exponential moving average: m = beta m + (1 - beta) x.

    El Mhamdi, Guerraoui and Rouault, ICLR 2021, https://arxiv.org/abs/2003.00010; Karimireddy, He and Jaggi, ICML 2021.
    It scales the variance of independent noise, in which attackers hide, by (1 - beta)/(1 + beta). The averages are the
    state: pass them as `momentum`, one vector per client (zeros if absent).
    """

    name: ClassVar[str] = "momentum"
    aliases: ClassVar[tuple[str, ...]] = ("worker_momentum", "sender_momentum")
    paper: ClassVar[str] = "https://arxiv.org/abs/2003.00010"
    memories: ClassVar[frozenset[str]] = frozenset({"momentum"})
    beta: float = param("momentum factor: the weight of the past; 0.99 for CIFAR in the literature", 0.9, ge=0, lt=1)

    def weights(self, gram: Gram) -> Tensor:
        """Return (n, n) weights, or (n, p - 1) with weights for the past means."""
        mixing = torch.zeros(gram.n, gram.origin, dtype=torch.float64)
        mixing[:, : gram.n] = torch.eye(gram.n) * (1 - self.beta)
        if "momentum" in gram.vectors:
            mixing[range(gram.n), gram.points("momentum")] = self.beta
        return mixing

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the new means."""
        layout = step.out.layout
        return {"momentum": PerRow(layout.restore(mean) for mean in materialize_rows(step.out))}
