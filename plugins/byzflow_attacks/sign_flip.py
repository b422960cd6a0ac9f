"""Sign flipping."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, Measures, Mixing, param


@dataclass(frozen=True)
class SignFlip(Attack, Mixing):
    """Send minus `scale` times the honest mean (sign flipping)."""

    name: ClassVar[str] = "sign_flip"
    aliases: ClassVar[tuple[str, ...]] = ("sign_flipping",)
    measures: ClassVar[Measures] = "norms"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"byzpy": {"knowledge": "own"}}
    stackable: ClassVar[bool] = True
    scale: float = param("factor by which the negated honest mean is scaled", 1.0, gt=0)

    def weights(self, gram: Gram) -> Tensor:
        """Return -scale/h for each honest row, (..., h)."""
        return torch.full(gram.squares.shape, -self.scale / gram.n, dtype=torch.float64)
