"""Gradient splitting (GAS)."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Gram, smallest
from byzflow.operators import Attack, Mixing, Operator, PreAggregator, faults, param, seeded

NUM_BATCHES = 32  # the parts are read in batches, so that each holds a small share of the rows


@dataclass(frozen=True)
class GAS(Mixing):
    """Split coordinates into p groups; average the n - f updates nearest to `rule`'s results. Needs n >= 2f + 1.

    Liu et al., ICML 2023, https://arxiv.org/abs/2302.06079. An update's score is the sum of its distances to the result
    of `rule`, over all parts. That aggregator only scores the updates; the authors use bulyan. Each
    part has one random coordinate of every p consecutive ones, so that no layer is missed by chance. The choice depends
    on (seed, round).
    """

    name: ClassVar[str] = "gas"
    paper: ClassVar[str] = "https://arxiv.org/abs/2302.06079"
    f: int = faults()
    rule: Operator = param("aggregator that is applied to each part")
    p: int = param("number of parts into which the coordinates are split", 1000, ge=1)
    seed: int = param("seed for splitting the coordinates", 0, ge=0)

    def __post_init__(self) -> None:
        """Raise SpecError unless the rule makes one row from the rows alone."""
        super().__post_init__()
        if isinstance(self.rule, PreAggregator | Attack) or self.rule.vector_names:
            raise SpecError(f"gas: rule must be an aggregator that needs no extra vectors, got {self.rule}")
        if self.rule.needs_matrices:
            raise SpecError(f"gas gives flat parts, and {self.rule} needs matrices: put that stage in front")
        if self.rule.needs_server_loss:
            raise SpecError(f"gas: {self.rule} needs the loss of a whole model, and cannot run on a part of it")
        for flag in ("shift_invariant", "permutation_equivariant"):
            object.__setattr__(self, flag, getattr(self.rule, flag))

    @property
    def min_senders(self) -> int:
        """2f + 1, and the minimum of `rule`."""
        return max(2 * self.f + 1, self.rule.min_senders)

    def check(self, n: int) -> None:
        super().check(n)
        self.rule.check(n)

    def shrunk(self, count: int) -> Self:
        return replace(super().shrunk(count), rule=self.rule.shrunk(count))

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        return replace(self, rule=self.rule.without(rejected, n))

    def weights(self, gram: Gram, *, round: int = 0) -> Tensor:
        """Return 1/(n - f) for the rows with the least scores."""
        score = torch.zeros(gram.n, dtype=torch.float64)
        p = max(1, min(self.p, gram.d))
        block_starts = torch.arange(0, gram.d, p)
        rotations = torch.randint(p, block_starts.shape, generator=seeded(self.seed, self.name, round))
        for parts in torch.split(torch.arange(p), max(1, p // NUM_BATCHES)):
            indices = block_starts + (parts[:, None] + rotations) % p  # one line per part, without overlap
            inside = indices < gram.d  # the last block may be shorter than p
            for x in torch.split(gram.coordinates(indices[inside]), inside.sum(1).tolist(), dim=1):
                if x.shape[1]:
                    score += torch.linalg.vector_norm(x.double() - self.rule(x).double(), dim=1).cpu()
        if gram.infinite is not None:
            score = score.masked_fill(gram.infinite, torch.inf)
        return gram.mean_of(smallest(score, gram.n - self.f))
