"""FedRDF: the value of highest density, found by a Fourier series."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.operators import CoordinateWise, faults, param
from byzflow.ranks import compute_median, select_ranks

MAX_KERNEL_WIDTHS = 6.0  # values farther from the median are never chosen
HALF_PERIOD = MAX_KERNEL_WIDTHS + 3.0  # the two edges are so far apart that they do not influence each other
# Beyond these, the kernel's own spectrum is below 1e-3.
NUM_FREQUENCIES = 12
# All intermediate results then fit into the second-level cache.
VALUES_PER_BLOCK = 1 << 14


@dataclass(frozen=True)
class FedRDF(CoordinateWise):
    """Select in each coordinate the value around which the updates are densest. Needs n >= 2f + 1.

    Marmol Campos et al., IEEE TETC 2025, https://arxiv.org/abs/2402.10082. The density is a Fourier series of the
    updates. The Gaussian kernel has a width of `bandwidth` times their spread. The spread is the median absolute
    deviation, which a far update does not widen. Values more than 6 kernel widths from the median are never chosen.

    The authors' code takes argmax |fftfreq| of the sorted values. This does not depend on the values: it is always the
    upper median. Their switch to the mean is missing here, because its test also rejects at a fixed rate without an
    attack. f only sets the minimum n.
    """

    name: ClassVar[str] = "fed_rdf"
    aliases: ClassVar[tuple[str, ...]] = ("fedrdf",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2402.10082"
    shift_invariant: ClassVar[bool] = True
    bandwidth: float = param("width of the kernel, relative to the spread of the updates", 1.0, gt=0)
    f: int | None = faults(default=None)

    def columns(self, x: Tensor) -> Tensor:
        """Return the value of largest estimated density, or the median if most values are equal."""
        blocks = torch.split(x, max(1, VALUES_PER_BLOCK // len(x)), dim=1)
        return torch.cat([self._select_densest_values(block) for block in blocks])

    def _select_densest_values(self, x: Tensor) -> Tensor:
        column = select_ranks(x)  # so that the order of the rows changes no bit
        median = column[(len(x) - 1) // 2 : len(x) // 2 + 1].to(torch.float64).mean(0)
        deviation = column.detach() - median.detach()
        width = self.bandwidth * 1.4826 * compute_median(deviation.abs())
        position = torch.where(width > 0, deviation / width, 0.0).nan_to_num_(nan=torch.inf)
        far = position.abs() > MAX_KERNEL_WIDTHS
        angle = (position.clamp_(-MAX_KERNEL_WIDTHS, MAX_KERNEL_WIDTHS) * (math.pi / HALF_PERIOD)).to(x.dtype)
        density = torch.zeros_like(angle)
        cos, sin = angle.cos(), angle.sin()
        two_cos, last_cos, last_sin = 2 * cos, torch.ones_like(cos), torch.zeros_like(sin)
        for k in range(1, NUM_FREQUENCIES + 1):
            kernel = math.exp(-((k * math.pi / HALF_PERIOD) ** 2) / 2)
            density.addcmul_(cos, cos.sum(0), value=kernel).addcmul_(sin, sin.sum(0), value=kernel)
            cos, last_cos = torch.mul(two_cos, cos).sub_(last_cos), cos  # for the next multiple of the angle
            sin, last_sin = torch.mul(two_cos, sin).sub_(last_sin), sin
        density.masked_fill_(far, -torch.inf)
        densest = torch.where(density == density.amax(0), column, torch.inf).amin(0)  # of equal ones, the lowest
        return torch.where(width > 0, densest, median)
