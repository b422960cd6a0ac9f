"""MoNNA's nearest-neighbour averaging."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Gram, argsort_smallest
from byzflow.operators import Measures, Mixing, faults, param


@dataclass(frozen=True)
class MoNNA(Mixing):
    """Average the n - f updates nearest to the one at `reference_index`, itself included. Needs n >= 2f + 1.

    Farhadkhani et al., ICML 2023, https://arxiv.org/abs/2209.10931. In gossip, the reference is the node's own update,
    and the index is set automatically. If that update was rejected, it raises an error.
    """

    name: ClassVar[str] = "monna"
    aliases: ClassVar[tuple[str, ...]] = ("nna",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2209.10931"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"byzpy": {"reference_index": 0}}
    shift_invariant: ClassVar[bool] = True
    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    measures: ClassVar[Measures] = "own"
    f: int = faults()
    reference_index: int | None = param("index of the node's own update; set automatically in gossip", None, ge=0)

    @property
    def min_senders(self) -> int:
        """2f + 1, and reference_index + 1."""
        return max(2 * self.f, self.reference_index or 0) + 1

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the aggregator with the index of the reference among the rows left."""
        if self.reference_index is None:
            return self
        if self.reference_index in rejected:
            raise SpecError(f"{self}: the reference update holds NaN or Inf")
        num_before = sum(row < self.reference_index for row in rejected)
        return replace(self, reference_index=self.reference_index - num_before)

    def weights(self, gram: Gram) -> Tensor:
        """Return 1/(n - f) for the rows nearest to the reference."""
        if self.reference_index is None:
            raise SpecError(f"{self} needs reference_index, the node's own row: write monna(reference_index=0)")
        distances = gram.squared_distances_from(self.reference_index).numpy()
        distances[..., self.reference_index] = -1
        return gram.mean_of(argsort_smallest(distances, gram.n - self.f))
