"""FoolsGold."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.operators import Mixing, Step, param
from byzflow.passes import PerRow, materialize_rows
from byzflow.rows import Mixed
from byzflow_aggregators.cosines import compute_cosine_similarities


@dataclass(frozen=True)
class FoolsGold(Mixing):
    """Sum the updates, down-weighting clients with similar update histories: a defence against Sybil attacks.

    Fung, Yoon and Beschastnikh, RAID 2020, https://arxiv.org/abs/1808.04866. It is made against sybils, which share one
    aim, while honest clients differ. It has no f, and does not recognize a single attacker. The state has the sum of
    each client's past updates: pass it as `history`, one vector per client (zeros if absent).

    The weights sum to 1 only if normalize is true. If all updates point the same way, all weights are 0. The history
    covers every coordinate, and not the last layer alone.
    """

    name: ClassVar[str] = "foolsgold"
    paper: ClassVar[str] = "https://arxiv.org/abs/1808.04866"
    memories: ClassVar[frozenset[str]] = frozenset({"history"})
    kappa: float = param("confidence: steepness of the logit between rejected and trusted", 1.0, gt=0)
    epsilon: float = param("small constant against division by zero", 1e-5, gt=0)
    memory: bool = param("whether to compare the sums of all past updates, and not the current ones alone", True)
    normalize: bool = param("whether to divide by the sum of the weights", False)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="one Byzantine update that resembles no other moves it anywhere")

    def weights(self, gram: Gram) -> Tensor:
        """Return (n,) weights in [0, 1], with sum 1 if `normalize` is true."""
        similarity = compute_cosine_similarities(self._compute_history_products(gram)).fill_diagonal_(0)
        max_cosine = similarity.max(1).values + self.epsilon
        pardon = torch.where(max_cosine[:, None] < max_cosine, max_cosine[:, None] / max_cosine, 1.0)
        uniqueness = (1 - (similarity * pardon).max(1).values).clamp(0, 1)
        if not float(uniqueness.max()) > 0:
            return torch.zeros(gram.n, dtype=torch.float64)
        uniqueness = uniqueness / uniqueness.max()
        w = (self.kappa * (torch.logit(uniqueness) + 0.5)).clamp(0, 1)
        return w / w.sum() if self.normalize else w

    def _compute_history_products(self, gram: Gram) -> Tensor:
        """Return the inner products of the clients' sums of rows, (n, n)."""
        n, products = gram.n, gram.products
        if not self.memory or "history" not in gram.vectors:
            return products[:n, :n]
        past = list(gram.points("history"))
        if len(past) != n:
            raise ExtraError(f"foolsgold got {n} rows for a history of {len(past)} clients: put it before other stages")
        summed = torch.cat([products[:n], products[past]]).view(2, n, -1).sum(0)
        return summed[:, :n] + summed[:, past]

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the sums with this round's rows. They stay finite, because only their direction counts."""
        if not self.memory:
            return {}
        parts, n = [step.rows, *step.vectors.values()], step.rows.n
        sums = Mixed(parts, torch.eye(n, dtype=torch.float64).repeat(1, len(parts)))
        layout, answers = sums.layout, materialize_rows(sums)
        for leaf in (leaf for answer in answers for leaf in answer):
            leaf.clamp_(-torch.finfo(leaf.dtype).max, torch.finfo(leaf.dtype).max)
        return {"history": PerRow(layout.restore(answer) for answer in answers)}
