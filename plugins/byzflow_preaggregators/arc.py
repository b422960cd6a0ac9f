"""Adaptive robust clipping (ARC)."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram
from byzflow.operators import Measures, PreAggregator, faults
from byzflow_preaggregators.clipping import make_clipping_matrix


@dataclass(frozen=True)
class ARC(PreAggregator):
    """Clip the floor(2f(n - f)/n) largest updates to the next largest norm. Needs n >= 2f + 1.

    Allouah et al., ICLR 2025, https://arxiv.org/abs/2405.14432. The number of updates is computed with integers,
    because with floats it can be one too small.
    """

    name: ClassVar[str] = "arc"
    measures: ClassVar[Measures] = "norms"
    aliases: ClassVar[tuple[str, ...]] = ("adaptive_robust_clipping",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2405.14432"
    stackable: ClassVar[bool] = True
    f: int = faults()

    def improve(self, rest: Bounds, n: int, f: int) -> Bounds:
        """Return the bounds with 2f/(n - 2f) added to kappa. The result is no longer than the longest honest row."""
        kappa = None if rest.kappa is None else rest.kappa + 2 * f / (n - 2 * f)
        return Bounds(kappa, None, rest.breakdown, rest.note, self.paper if kappa is not None else "")

    def weights(self, gram: Gram) -> Tensor:
        """Return a diagonal matrix with the factor of each row, (..., n, n)."""
        norms = gram.squared_norms.sqrt().numpy()
        num_clipped = 2 * self.f * (gram.n - self.f) // gram.n
        ranked = norms.copy()
        ranked.sort()
        return make_clipping_matrix(norms, ranked[..., -1 - num_clipped, None])
