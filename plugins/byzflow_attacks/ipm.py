"""Inner-product manipulation (IPM)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, Measures, Mixing, param


@dataclass(frozen=True)
class IPM(Attack, Mixing):
    """Send minus `tau` times the honest mean (inner product manipulation).

    Xie, Koyejo and Gupta, "Fall of empires", UAI 2019, https://arxiv.org/abs/1903.03936. Other libraries use a tau from
    0.1 to 100.
    """

    name: ClassVar[str] = "ipm"
    measures: ClassVar[Measures] = "nothing"
    aliases: ClassVar[tuple[str, ...]] = ("empire", "foe", "inner_product_manipulation")
    paper: ClassVar[str] = "https://arxiv.org/abs/1903.03936"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"byzpy": {"tau": 1.0}, "garfield": {"tau": 10.0}}
    stackable: ClassVar[bool] = True
    tau: float = param("factor by which the negated honest mean is scaled", 2.0)

    def weights(self, gram: Gram) -> Tensor:
        """Return -tau/h for each honest row, (..., h)."""
        return torch.full(gram.squares.shape, -self.tau / gram.n, dtype=torch.float64)
