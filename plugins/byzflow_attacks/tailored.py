"""Attacks adapted to an aggregator: as far from the mean as it accepts."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.operators import param
from byzflow.rows import AnyRows, Rows
from byzflow_attacks import directions
from byzflow_attacks.candidates import Candidates, SearchingAttack


@dataclass(frozen=True)
class DynOpt(SearchingAttack):
    """Perturb the honest mean along `direction`, as far as the aggregator `against` still selects all attackers.

    Shejwalkar and Houmansadr, NDSS 2021. The vector is mean + gamma p, where p is -std, -mean/||mean|| ("unit") or
    -sign(mean). If the aggregator does not select updates (trimmed_mean, geometric_median), gamma is the one that moves
    its result farthest. Pass the aggregator's state as `against_state`. The authors' search starts at gamma = 10 or 3.
    Here `limit` is relative to the spread of the honest updates, so that it means the same for every p and d.
    `negative` is as for min_max.
    """

    name: ClassVar[str] = "dyn_opt"
    aliases: ClassVar[tuple[str, ...]] = ("agr_tailored",)
    paper: ClassVar[str] = "https://doi.org/10.14722/ndss.2021.24498"
    direction: directions.Direction = param("perturbation direction: minus the honest std, unit mean or sign", "std")
    limit: float = param("maximum perturbation norm, relative to the spread of the honest updates", 20.0, gt=0)
    negative: bool = param("whether to perturb as `direction` says, and not the opposite way", True, kw_only=True)

    @property
    def min_senders(self) -> int:
        """2; 1 unless direction=std."""
        return 2 if self.direction == "std" else 1

    @property
    def _is_mirrored_on_updates(self) -> bool:
        return self.negative and self.direction == "std"  # the other directions change their sign with the rows

    def compute_extra_vectors(self, rows: AnyRows) -> list[Rows]:
        """Return the vector that the direction needs."""
        return [
            directions.compute_column_vector(rows, rule)
            for rule in directions.select_direction_pivots(self.direction).values()
        ]

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Return mean + gamma p."""
        if candidates.vectors:
            slope = -candidates.build_vector_weights(0)
        else:
            slope = directions.build_direction_weights(candidates.gram, "unit")[: candidates.num_points]
        if not self.negative:
            slope = -slope
        return candidates.search_strongest_step(candidates.mean, slope, self.limit)


@dataclass(frozen=True)
class HiddenVulnerability(SearchingAttack):
    """Shift one coordinate of the honest mean, or all, as far as the aggregator `against` still selects the result.

    El Mhamdi, Guerraoui and Rouault, ICML 2018, https://arxiv.org/abs/1802.07927. In high dimension, an update may be
    far off in one coordinate and still near in norm. If the aggregator does not select updates, the shift is the one
    that moves its result farthest.
    """

    name: ClassVar[str] = "hidden_vulnerability"
    paper: ClassVar[str] = "https://arxiv.org/abs/1802.07927"
    coordinate: int = param("index of the attacked coordinate; -1 for all", -1, ge=-1)
    limit: float = param("maximum deviation, relative to the spread of the honest updates", 20.0, gt=0)

    def compute_extra_vectors(self, rows: AnyRows) -> list[Rows]:
        """Return a unit vector for one coordinate, or ones for all."""
        ones = directions.compute_column_vector(rows, directions.Ones())
        if self.coordinate >= rows.layout.d:
            raise SpecError(f"{self}: coordinate must be below the number of coordinates, {rows.layout.d}")
        if self.coordinate >= 0:
            start = 0
            for leaf, values in zip(rows.layout.leaves, ones.sources[0], strict=True):
                indices = torch.arange(start, start + leaf.numel, device=values.device)
                values.copy_(indices == self.coordinate)
                start += leaf.numel
        return [ones]

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Return mean + gamma times that vector."""
        return candidates.search_strongest_step(candidates.mean, candidates.build_vector_weights(0), self.limit)
