"""The auto-weighted geometric median."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Mixing, faults, param
from byzflow.passes import run_weiszfeld
from byzflow_aggregators.geometric_median import compute_median_distance

MAX_REWEIGHTINGS = 200
MAX_WEISZFELD_STEPS = 300
TOLERANCE = 1e-9


@dataclass(frozen=True)
class AutoGM(Mixing):
    """Compute an auto-weighted geometric median, which gives outliers zero weight. Needs n >= 2f + 1.

    Li, Ngai and Voigt, IEEE TII 2022, https://doi.org/10.1109/TII.2021.3128164. It minimises sum_i p_i ||z - x_i|| +
    lam/2 ||p||^2 over z and weights p >= 0 with sum 1. Both are computed in turn until they settle, starting with equal
    weights. A small lam trusts few updates. It is a distance, in the unit of the updates' norm. f only sets the minimum
    n.
    """

    name: ClassVar[str] = "auto_gm"
    aliases: ClassVar[tuple[str, ...]] = ("autogm",)
    paper: ClassVar[str] = "https://doi.org/10.1109/TII.2021.3128164"
    shift_invariant: ClassVar[bool] = True
    lam: float = param("regularisation towards equal weights, in the unit of the updates' norm", 2.0, gt=0)
    f: int | None = faults(default=None)

    def weights(self, gram: Gram) -> Tensor:
        """Return the (n,) weights of the median."""
        p = torch.ones(gram.n, dtype=torch.float64) / gram.n
        nu = 1e-6 * compute_median_distance(gram)
        w = p
        for _ in range(MAX_REWEIGHTINGS):
            w = run_weiszfeld(gram, p.numpy(), nu, MAX_WEISZFELD_STEPS, TOLERANCE)
            previous, p = p, compute_trust_weights(gram.squared_distances_to(w).sqrt(), self.lam)
            if float((p - previous).abs().sum()) <= TOLERANCE:
                break
        return w


def compute_trust_weights(distances: Tensor, lam: float) -> Tensor:
    """Return the (n,) p >= 0 with sum 1 that minimise sum p_i d_i + lam/2 ||p||^2: max(0, eta - d_i)/lam."""
    d = distances - distances.min()  # eta shifts by the same amount
    ranked = d.sort().values
    eta = (lam + ranked.cumsum(0)) / torch.arange(1, len(d) + 1)
    p = (eta[(eta > ranked).nonzero()[-1]] - d).clamp(min=0) / lam
    return p / p.sum()
