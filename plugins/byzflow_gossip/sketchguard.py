"""SketchGuard: BALANCE with a test on short sketches of the models."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import param, seeded
from byzflow_gossip.balance import Balance

VALUES_PER_BATCH = 1 << 16


@dataclass(frozen=True)
class SketchGuard(Balance):
    """Apply `balance`, screening neighbours on both a Count-Sketch and the full model. Needs no f.

    Rangwala et al., 2025, https://arxiv.org/abs/2510.07922. A Count-Sketch adds up the coordinates in `size` groups,
    with random signs. All nodes need the same `seed`. In the paper, nodes first send sketches, and then only the models
    that pass. Here all models are sent, so no traffic is saved. The second test is our addition: a malicious node can
    send a good sketch of a bad model.
    """

    name: ClassVar[str] = "sketchguard"
    paper: ClassVar[str] = "https://arxiv.org/abs/2510.07922"
    size: int = param("length of a sketch", 1000, ge=1, le=100_000)
    seed: int = param("seed of the sketch's groups and signs", 0, ge=0)

    def find_near_rows(self, gram: Gram, radius: float) -> Tensor:
        """Return which rows pass both tests, (n,) bool."""
        sketches = self.compute_sketches(gram)
        own_sketch = sketches[self.reference_index]
        near: Tensor = (sketches - own_sketch).norm(dim=1) <= radius * own_sketch.norm()
        return near & super().find_near_rows(gram, radius)

    def compute_sketches(self, gram: Gram) -> Tensor:
        """Return the sketch of each row, (n, size) float64."""
        generator = seeded(self.seed, self.name, 0)
        total = torch.zeros(gram.n, self.size, dtype=torch.float64)
        step = max(1, VALUES_PER_BATCH // gram.n)
        for start in range(0, gram.d, step):
            x = gram.coordinates(torch.arange(start, min(gram.d, start + step))).double().cpu()
            hashes = torch.randint(2 * self.size, x.shape[1:], generator=generator)
            total.index_add_(1, hashes // 2, x * (hashes % 2 * 2 - 1))
        return total
