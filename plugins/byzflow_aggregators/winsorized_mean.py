"""The winsorised mean."""

from dataclasses import dataclass
from typing import ClassVar

from byzflow.operators import CoordinateWise, faults
from byzflow.ranks import ClampedMean


@dataclass(frozen=True)
class WinsorizedMean(CoordinateWise):
    """Average each coordinate after clipping its f largest and f smallest values to the rest. Needs n >= 2f + 1.

    Tukey, "The future of data analysis", 1962. The trimmed mean drops the extremes; this one counts them at the edge.
    """

    name: ClassVar[str] = "winsorized_mean"
    paper: ClassVar[str] = "https://doi.org/10.1214/aoms/1177704711"
    shift_invariant: ClassVar[bool] = True
    f: int = faults()

    def rule(self, n: int) -> ClampedMean:
        return ClampedMean(self.f, n - self.f)
