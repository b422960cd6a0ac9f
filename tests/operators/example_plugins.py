"""Small aggregators with extra arguments, as a user's plugin may define them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Mixing, Step


@dataclass(frozen=True)
class MeanWithoutExcluded(Mixing):
    """The mean without some rows."""

    name: ClassVar[str] = "without"
    row_numbers: ClassVar[tuple[str, ...]] = ("excluded",)

    def weights(self, gram: Gram, *, excluded: Sequence[int] = ()) -> Tensor:
        return gram.mean_of([row for row in range(gram.n) if row not in excluded])


@dataclass(frozen=True)
class TrustWeightedMean(Mixing):
    """The mean, weighted by how much each row is trusted."""

    name: ClassVar[str] = "trusting"
    per_row: ClassVar[tuple[str, ...]] = ("trust",)
    stackable: ClassVar[bool] = True

    def weights(self, gram: Gram, *, trust: Tensor | None = None) -> Tensor:
        shares = torch.ones(gram.squares.shape, dtype=torch.float64) if trust is None else trust.double() + 1e-9
        return shares / shares.sum(-1, keepdim=True)


@dataclass(frozen=True)
class MeanWithoutLastOutlier(MeanWithoutExcluded):
    """The mean without the row that was farthest from the last result."""

    name: ClassVar[str] = "grudge"

    def remember(self, step: Step) -> Mapping[str, Any]:
        assert step.gram is not None
        return {"excluded": [int(step.gram.squared_distances_to(step.gram.mean_of(range(step.gram.n))).argmax())]}


@dataclass(frozen=True)
class SelectorWithOwnServerLoss(Mixing):
    """A plugin with an extra of the same name: the index of the row that it returns."""

    name: ClassVar[str] = "own_meaning"

    def weights(self, gram, *, server_loss=lambda: 0):
        return gram.unit(server_loss())
