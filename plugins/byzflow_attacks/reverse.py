"""Reversed updates, very large or balanced."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, Measures, Mixing, param


@dataclass(frozen=True)
class Reverse(Attack, Mixing):
    """Send minus `scale` times the honest mean: `sign_flip` with a large default scale.

    In Garfield, each attacker reverses its own gradient: knowledge=own.
    """

    name: ClassVar[str] = "reverse"
    measures: ClassVar[Measures] = "norms"
    scale: float = param("factor by which the negated honest mean is scaled", 100.0, gt=0)

    def weights(self, gram: Gram) -> Tensor:
        return torch.full((gram.n,), -self.scale / gram.n, dtype=torch.float64)


@dataclass(frozen=True)
class ZeroSum(Attack, Mixing):
    """Send minus h/f times the honest mean, so that the mean of all updates is 0 and training stands still.

    From the code of "Robust collaborative learning with linear gradient overhead" (Farhadkhani et al., ICML 2023,
    https://arxiv.org/abs/2209.10931).
    """

    name: ClassVar[str] = "zero_sum"
    measures: ClassVar[Measures] = "norms"
    aliases: ClassVar[tuple[str, ...]] = ("scaled_sign_flip",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2209.10931"

    def weights(self, gram: Gram, *, honest: int | None = None) -> Tensor:
        """Return (h,) weights of -1/f, which is h/f times 1/h."""
        factor = (honest or gram.n) / max(1, self.f)
        return torch.full((gram.n,), -factor / gram.n, dtype=torch.float64)
