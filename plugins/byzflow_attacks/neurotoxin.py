"""Neurotoxin: a backdoor in the coordinates that honest clients change least."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.operators import param
from byzflow.poisoning import LocalTraining
from byzflow.rows import Rows
from byzflow_attacks.backdoor import Backdoor, select_finite_rows


@dataclass(frozen=True)
class Neurotoxin(Backdoor):
    """Plant a durable backdoor by avoiding the coordinates that honest clients update most.

    Zhang et al., ICML 2022, https://arxiv.org/abs/2206.10341. The `masked` share of the coordinates stays zero: those
    that are largest in the mean of this round's honest updates. The paper's attacker does not see this mean, and has
    to estimate it. Trigger and other options are those of `backdoor`.

    `byzflow run` and sweeps apply the mask after each local step, as the paper does. They need a server. Elsewhere it
    is applied once, to the updates in `own`.
    """

    name: ClassVar[str] = "neurotoxin"
    paper: ClassVar[str] = "https://arxiv.org/abs/2206.10341"
    masked: float = param("fraction of coordinates that the attacker avoids", 0.05, ge=0, lt=1, kw_only=True)

    @property
    def poisons_batches(self) -> bool:
        """True."""
        return True

    @property
    def uses_honest_grads(self) -> bool:
        """True: the mask follows from the honest updates."""
        return True

    def train(self, training: LocalTraining, honest: Sequence[Tensor]) -> Tensor:
        """Return the update of projected gradient descent."""
        mask = self._compute_mask(Rows.of(honest))
        own = training.compute_update(project=lambda update: update.masked_fill(mask, 0))
        update: Tensor = replace(self, f=1)(honest, own=[own])[0]
        return update

    def adapt_updates(self, own: Rows, honest: Rows) -> Rows:
        """Return the attackers' updates with zeros in the masked coordinates, and then at their `length`."""
        masks = self._compute_mask(honest).split_with_sizes([leaf.numel for leaf in honest.layout.leaves])
        masked = ([leaf.masked_fill(mask, 0) for leaf, mask in zip(row, masks, strict=True)] for row in own.sources)
        return super().adapt_updates(Rows(tuple(masked), own.layout), honest)

    def _compute_mask(self, honest: Rows) -> Tensor:
        """Return (d,) bool: True for the coordinates that the attacker leaves alone."""
        rows = select_finite_rows(honest).sources
        sizes = reduce(torch.add, (torch.cat(list(row)).to(honest.layout.dtype) for row in rows)).abs()
        largest = sizes.argsort(descending=True, stable=True)[: int(self.masked * len(sizes))]  # the first of ties
        return torch.zeros_like(sizes, dtype=torch.bool).index_fill_(0, largest, True)
