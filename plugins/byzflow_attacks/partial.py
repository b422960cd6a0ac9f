"""Updates that were damaged on the way: lost coordinates and flipped bits."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Attack, RowsOperator, param, seeded
from byzflow.rows import AnyRows
from byzflow_attacks.noise import compute_mean_row, draw_vector_per_attacker

INT_DTYPE_BY_BYTES = {2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True)
class PartialDrop(Attack, RowsOperator):
    """Send the honest mean with some coordinates set to 0, different ones for each attacker and round.

    Garfield's attack computes such an update, but sends the whole one. The largest coordinate is always dropped, so
    that the update changes unless it is 0. With knowledge=own, each attacker starts from its own update.
    """

    name: ClassVar[str] = "partial_drop"
    _round_is_counter: ClassVar[bool] = True
    p: float = param("fraction of coordinates that are dropped", 0.3, gt=0, le=1)
    seed: int = param("seed for choosing the coordinates", 0, ge=0)

    @create_on_cpu
    def produce(self, rows: AnyRows, *, round: int = 0) -> list[Flat]:
        """Return f vectors of d coordinates."""
        base, d = compute_mean_row(rows), rows.layout.d
        generator = seeded(self.seed, self.name, round)
        maxima = [float(leaf.abs().amax()) if leaf.numel() else -1.0 for leaf in base]
        largest = int(base[maxima.index(max(maxima))].abs().argmax()) if d else 0
        start = sum(leaf.numel() for leaf in base[: maxima.index(max(maxima))])

        def draw_keep_mask() -> Tensor:
            keep = torch.rand(d, generator=generator) >= self.p
            keep[start + largest : start + largest + 1] = False
            return keep

        return draw_vector_per_attacker(rows.layout, self.f, draw_keep_mask, lambda keep, k: base[k] * keep)


@dataclass(frozen=True)
class BitFlip(Attack, RowsOperator):
    """Flip a random exponent bit in some coordinates of the honest mean, simulating faulty memory.

    Values may become huge, tiny, Inf or NaN. In the literature, "bit flipping" often means -mean: that is sign_flip.
    With knowledge=own, each attacker starts from its own update.
    """

    name: ClassVar[str] = "bit_flip"
    _round_is_counter: ClassVar[bool] = True
    p: float = param("fraction of coordinates with a flipped bit", 0.01, ge=0, le=1)
    seed: int = param("seed for choosing the bits", 0, ge=0)

    @create_on_cpu
    def produce(self, rows: AnyRows, *, round: int = 0) -> list[Flat]:
        """Return f vectors of d coordinates."""
        base, d = compute_mean_row(rows), rows.layout.d
        generator = seeded(self.seed, self.name, round)

        def flip_exponent_bits(draw: Tensor, k: int) -> Tensor:
            info, int_dtype = torch.finfo(base[k].dtype), INT_DTYPE_BY_BYTES[base[k].itemsize]
            mantissa = _count_mantissa_bits(info.eps)
            bit = mantissa + (draw / self.p * (info.bits - 1 - mantissa)).to(int_dtype)  # draw < p picks a bit evenly
            flips = torch.where(draw < self.p, torch.ones_like(bit) << bit, 0)
            return (base[k].view(int_dtype) ^ flips.to(int_dtype)).view(base[k].dtype)

        return draw_vector_per_attacker(
            rows.layout, self.f, lambda: torch.rand(d, generator=generator, dtype=torch.float64), flip_exponent_bits
        )


def _count_mantissa_bits(eps: float) -> int:
    """Return the number of mantissa bits of a type whose smallest step above 1 is eps."""
    return -round(math.log2(eps))
