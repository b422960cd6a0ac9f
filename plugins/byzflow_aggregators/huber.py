"""The Huber centre."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Mixing, faults, param
from byzflow.passes import compute_weiszfeld_start
from byzflow_aggregators.claims import check_heaviest_weights

MAX_ITERATIONS = 2000
STEP_TOLERANCE = 1e-9  # relative to the threshold


@dataclass(frozen=True)
class Huber(Mixing):
    """Compute the point of least Huber loss: quadratic up to distance `threshold`, then linear. Needs n >= 2f + 1.

    Zhao, Yu and Wan, AAAI 2024, https://arxiv.org/abs/2308.12581. It is between the mean (threshold beyond every
    distance) and the geometric median (threshold 0). Reweighted least squares computes it, with weights min(1,
    threshold / distance), from a start that no far update moves. f only sets the minimum n.
    """

    name: ClassVar[str] = "huber"
    paper: ClassVar[str] = "https://arxiv.org/abs/2308.12581"
    shift_invariant: ClassVar[bool] = True
    threshold: float = param("distance at which the loss turns linear, in the unit of the updates' norm", gt=0)
    f: int | None = faults(default=None)

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None) -> Tensor:
        """Return the (n,) weights of the minimiser."""
        p = torch.ones(gram.n, dtype=torch.float64) if sample_weights is None else sample_weights
        check_heaviest_weights(self, self.declared, p)
        if gram.infinite is not None:
            p = p.masked_fill(gram.infinite, 0.0)
        distances = torch.where(p > 0, gram.squared_distances.sqrt(), 0.0)
        w = torch.from_numpy(compute_weiszfeld_start(distances.numpy(), p.numpy()))
        for _ in range(MAX_ITERATIONS):
            r = gram.squared_distances_to(w).sqrt()
            b = p * torch.where(r > self.threshold, self.threshold / r, 1.0)
            previous, w = w, b / b.sum()
            step = w - previous
            if float(step @ gram.inner[: gram.n, : gram.n] @ step) <= (STEP_TOLERANCE * self.threshold) ** 2:
                break
        return w
