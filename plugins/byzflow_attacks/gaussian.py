"""Gaussian noise."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Attack, RowsOperator, param, seeded
from byzflow.rows import AnyRows
from byzflow_attacks.noise import compute_mean_row, draw_vector_per_attacker


@dataclass(frozen=True)
class Gaussian(Attack, RowsOperator):
    """Send independent noise N(mean, sigma^2), new for each attacker and round, but the same for the same seed.

    Blades uses N(0.1, 0.1^2), and Garfield a uniform distribution on [0, 1). Flower's baseline adds the noise to the
    attacker's own update: mode=add with knowledge=own.
    """

    name: ClassVar[str] = "gaussian"
    _round_is_counter: ClassVar[bool] = True
    aliases: ClassVar[tuple[str, ...]] = ("noise",)
    mean: float = param("mean of each coordinate", 0.0)
    sigma: float = param("standard deviation of each coordinate", 1.0, ge=0)
    seed: int = param("seed of the noise", 0, ge=0)
    mode: Literal["replace", "add"] = param("replace sends the noise alone; add adds it to the honest mean", "replace")

    @create_on_cpu
    def produce(self, rows: AnyRows, *, round: int = 0) -> list[Flat]:
        """Return f vectors of d coordinates."""
        layout, generator = rows.layout, seeded(self.seed, self.name, round)
        base = compute_mean_row(rows) if self.mode == "add" else None

        def draw_noise() -> Tensor:
            noise = torch.randn(layout.d, generator=generator, dtype=layout.dtype)
            return noise.mul_(self.sigma).add_(self.mean)

        return draw_vector_per_attacker(layout, self.f, draw_noise, lambda x, k: x if base is None else x + base[k])
