"""AKSEL, the mean of the updates near the coordinate-wise median."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Gram, smallest
from byzflow.operators import CoordinateWise, Mixing, faults, param
from byzflow_aggregators.median import Median


@dataclass(frozen=True)
class Aksel(Mixing):
    """Average the ceil(n/2) or n - f updates nearest to the coordinate-wise median. Needs n >= 2f + 1.

    Boussetta et al., OPODIS 2020, "AKSEL: fast Byzantine SGD". With mode=mid, f only sets the minimum n.
    """

    name: ClassVar[str] = "aksel"
    paper: ClassVar[str] = "https://doi.org/10.4230/LIPIcs.OPODIS.2020.8"
    shift_invariant: ClassVar[bool] = True
    mode: Literal["mid", "n-f"] = param("number of updates to keep: ceil(n/2) or n - f", "mid")
    f: int | None = faults(default=None)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.mode == "n-f" and self.f is None:
            raise SpecError("aksel(mode=n-f) needs f, an int >= 0: write aksel(mode=n-f, f=...) or pass f=...")

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        """The coordinate-wise median, to which the rows are compared."""
        return {"median": Median()}

    def weights(self, gram: Gram) -> Tensor:
        """Return equal weights for the rows nearest to the median."""
        count = (gram.n + 1) // 2 if self.mode == "mid" else gram.n - self.declared
        return gram.mean_of(smallest(gram.squared_distances_to(gram.unit(gram.point("median"))), count))
