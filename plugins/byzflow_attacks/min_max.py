"""Min-Max and Min-Sum: vectors as far from the mean as honest updates may be."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, CoordinateWise, Mixing, param
from byzflow_attacks import directions


@dataclass(frozen=True)
class MinMax(Attack, Mixing):
    """Perturb the honest mean maximally, keeping its distance to every honest update within the honest diameter.

    Shejwalkar and Houmansadr, NDSS 2021. The vector is mean + gamma p, where p is -std, -mean/||mean|| ("unit") or
    -sign(mean). No honest update is farther from it than the two most distant honest updates are from each other. The
    largest such gamma is computed in closed form. The authors' code and others search gamma by halving a step, and may
    end where the bound does not hold.

    The paper attacks gradients. On updates and models, direction=std matches it only with negative=false.
    """

    name: ClassVar[str] = "min_max"
    paper: ClassVar[str] = "https://doi.org/10.14722/ndss.2021.24498"
    direction: directions.Direction = param("perturbation direction: minus the honest std, unit mean or sign", "std")
    negative: bool = param("whether to perturb as `direction` says, and not the opposite way", True, kw_only=True)

    @property
    def min_senders(self) -> int:
        """2; 1 unless direction=std."""
        return 2 if self.direction == "std" else 1

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        """The vector that the direction needs."""
        return directions.select_direction_pivots(self.direction)

    @property
    def _is_mirrored_on_updates(self) -> bool:
        return self.negative and self.direction == "std"  # the other directions change their sign with the rows

    def weights(self, gram: Gram) -> Tensor:
        """Return the (p - 1,) weights of mean + gamma p."""
        mean, slope = directions.build_mean_weights(gram), directions.build_direction_weights(gram, self.direction)
        if not self.negative:
            slope = -slope
        norm = directions.compute_combination_norm(gram, slope)
        return mean + self.find_max_step(gram, mean, slope / norm) * slope / norm if norm > 0 else mean

    def find_max_step(self, gram: Gram, mean: Tensor, unit: Tensor) -> float:
        """Return the largest length along `unit` that keeps every distance within the diameter of the honest rows."""
        rows = torch.eye(gram.n, gram.origin, dtype=torch.float64)
        projections = (
            (gram.affine(mean) - gram.affine(rows)) @ gram.inner @ directions.to_difference_weights(gram, unit)
        )
        slack = (gram.squared_distances.max() - gram.squared_distances_to(mean)).clamp(min=0)
        root = (projections.square() + slack).sqrt()
        shorter = slack / (projections + root).clamp(min=1e-300)  # equals root - projections, without cancellation
        return float(torch.where(projections > 0, shorter, root - projections).min())


@dataclass(frozen=True)
class MinSum(MinMax):
    """Perturb the honest mean maximally, keeping its sum of squared distances within that of an honest update.

    Shejwalkar and Houmansadr, NDSS 2021. The vector is mean + gamma p, with p as for min_max. The bound is the least
    sum of an honest update, as in the authors' code. bound=max takes the greatest, as in the paper's formula.
    """

    name: ClassVar[str] = "min_sum"
    bound: Literal["min", "max"] = param("whether the smallest or largest honest sum is the bound", "min")

    def find_max_step(self, gram: Gram, mean: Tensor, unit: Tensor) -> float:
        """Return the largest length.

        A row's sum exceeds that of the mean by h times its squared distance to the mean.
        """
        squared_distances = gram.squared_distances_to(mean)
        return float((squared_distances.min() if self.bound == "min" else squared_distances.max()).sqrt())
