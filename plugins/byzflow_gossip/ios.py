"""IOS: iterative outlier scissor."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.operators import Measures, faults
from byzflow_gossip.reference import OwnRowAggregator


@dataclass(frozen=True)
class IOS(OwnRowAggregator):
    """Remove the neighbour farthest from the weighted mean, f times, then take the mean. Needs n >= 2f + 1.

    Wu, Chen and Ling, IEEE TSP 2023, https://arxiv.org/abs/2206.04568. Any f neighbours must weigh less than a third of
    the neighbourhood. The node's own model is never removed. The argument `weights` is the node's row of the mixing
    matrix; by default, all weights are equal.
    """

    name: ClassVar[str] = "ios"
    aliases: ClassVar[tuple[str, ...]] = ("iterative_outlier_scissor",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2206.04568"
    measures: ClassVar[Measures] = "distances"
    stackable: ClassVar[bool] = True
    f: int = faults("number of neighbours that may be Byzantine")

    @property
    def min_senders(self) -> int:
        """2f + 1, and reference_index + 1; absent neighbours count."""
        return max(2 * self.f + 1 - self.absent, self.reference_index + 1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return only the largest weight of f neighbours, because the other bounds depend on the graph."""
        return Bounds(note="any f neighbours must weigh less than a third of the neighbourhood", weight=1 / 3)

    def weights(self, gram: Gram, *, weights: Tensor | None = None) -> Tensor:
        """Return (..., n) weights of W for the rows that are left, with sum 1."""
        own_index, shape = self.reference_index, (*gram.inner.shape[:-2], gram.n)
        if weights is None:
            remaining = torch.full(shape, 1 / (gram.n + self.absent), dtype=torch.float64)
        elif weights.shape != shape:
            raise ExtraError(f"{self}: expected {gram.n} weights, one for each update, got {weights.shape[-1]}")
        else:
            remaining = weights.double().clone()
        remaining[..., own_index] += (1 - remaining.sum(-1)).clamp(min=0)  # missing neighbours count as the own row
        if gram.infinite is not None:
            remaining[gram.infinite] = 0.0
        for _ in range(min(self.f, gram.n - 1)):
            mean = remaining / remaining.sum(-1, keepdim=True)
            distances = gram.squared_distances_to(mean).masked_fill(remaining <= 0, -1.0)
            distances[..., own_index] = -2.0  # it stays, even if no other row is left
            remaining.scatter_(-1, distances.argmax(-1, keepdim=True), 0.0)
        return remaining / remaining.sum(-1, keepdim=True)
