"""Bucketing."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import Measures, PreAggregator, param, seeded


@dataclass(frozen=True)
class Bucketing(PreAggregator):
    """Average random buckets of s updates. The last bucket may be smaller.

    Karimireddy et al., ICLR 2022, https://arxiv.org/abs/2006.09365. f does not change: the next stage must be valid for
    ceil(n/s) rows. The order depends on (seed, round), or is passed as `permutation` (n,).
    """

    name: ClassVar[str] = "bucketing"
    measures: ClassVar[Measures] = "nothing"
    paper: ClassVar[str] = "https://arxiv.org/abs/2006.09365"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"byzfl": {"s": 1}}
    shift_invariant: ClassVar[bool] = True
    permutation_equivariant: ClassVar[bool] = False
    s: int = param("number of updates in a bucket", 2, ge=1)
    seed: int = param("seed for shuffling the updates", 0, ge=0)

    def __init_subclass__(cls, **options: Any) -> None:
        """Give a subclass the norms of the rows, unless it sets `measures`."""
        super().__init_subclass__(**options)
        if "measures" not in vars(cls) and cls.measures == "nothing":
            cls.measures = "norms"

    def out_rows(self, n: int) -> int:
        return -(-n // self.s)

    def improve(self, rest: Bounds, n: int, f: int) -> Bounds:
        """Return the breakdown point divided by s. The variance is divided by s too, in expectation over the order."""
        breakdown = None if rest.breakdown is None else rest.breakdown / self.s
        return Bounds(breakdown=breakdown, note="divides the variance by s in expectation; no worst-case kappa")

    def weights(self, gram: Gram, *, permutation: Tensor | None = None, round: int = 0) -> Tensor:
        """Return (ceil(n/s), n) weights, with one bucket per line."""
        if permutation is None:
            permutation = torch.randperm(gram.n, generator=seeded(self.seed, self.name, round))
        order = permutation.tolist()
        buckets = [order[start : start + self.s] for start in range(0, len(order), self.s)]
        weights = np.zeros((len(buckets), gram.n))
        for line, bucket in enumerate(buckets):
            for row in bucket:
                weights[line, row] = 1 / len(bucket)
        return torch.from_numpy(weights)
