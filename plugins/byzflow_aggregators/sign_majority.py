"""The majority of signs."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.operators import CoordinateWise, faults, param


@dataclass(frozen=True)
class SignMajority(CoordinateWise):
    """Return `scale` times the majority sign of each coordinate, or 0 for a tie. Needs n >= 2f + 1.

    This is signSGD with majority vote: Bernstein et al., ICLR 2019, https://arxiv.org/abs/1810.05291. The result always
    has a norm of scale sqrt(d), unless there are ties. f only sets the minimum n.
    """

    name: ClassVar[str] = "sign_majority"
    aliases: ClassVar[tuple[str, ...]] = ("signsgd_mv", "majority_vote")
    paper: ClassVar[str] = "https://arxiv.org/abs/1810.05291"
    scale: float = param("magnitude of each coordinate of the result", 1.0, gt=0)
    f: int | None = faults(default=None)

    def columns(self, x: Tensor) -> Tensor:
        """Return the sign of the sum of signs. Single rows have no weight in it."""
        return self.scale * sum_column_signs(x).sign()


def sum_column_signs(x: Tensor) -> Tensor:
    """Return the sum of signs in each column, (n, b) -> (b,), row by row to save memory."""
    return sum((row.sign() for row in x.detach()), start=torch.zeros_like(x[0]))
