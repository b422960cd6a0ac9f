"""Phocas, the mean around the trimmed mean."""

from dataclasses import dataclass
from typing import ClassVar

from byzflow.operators import CoordinateWise, faults
from byzflow.ranks import NearestMean


@dataclass(frozen=True)
class Phocas(CoordinateWise):
    """Average each coordinate's n - f values nearest to the trimmed mean. Needs n >= 2f + 1.

    Xie, Koyejo and Gupta, 2018, https://arxiv.org/abs/1805.09682.
    """

    name: ClassVar[str] = "phocas"
    paper: ClassVar[str] = "https://arxiv.org/abs/1805.09682"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()

    def rule(self, n: int) -> NearestMean:
        return NearestMean(self.f, n - self.f, n - self.f)
