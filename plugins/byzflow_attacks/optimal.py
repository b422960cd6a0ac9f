"""ALIE and IPM with the factor that harms a known aggregator most."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.operators import param
from byzflow.rows import AnyRows, Rows
from byzflow_attacks.candidates import Candidates, SearchingAttack, search_maximum
from byzflow_attacks.directions import StandardDeviation, compute_column_vector


@dataclass(frozen=True)
class OptALIE(SearchingAttack):
    """Use ALIE with the z, of either sign, that moves the result of `against` farthest from the honest mean.

    Shejwalkar and Houmansadr, NDSS 2021, adapt attacks to a known aggregator; this search is byzflow's own. Pass the
    aggregator as `against` (a string or an operator) and its state as `against_state`, which the search does not
    change. If its last stage is coordinate-wise, it is tested on a sample of coordinates. ByzFL tries 16 to 20 factors
    of one sign, and changes the aggregator's state with each. ALIE itself is from https://arxiv.org/abs/1902.06156.
    """

    name: ClassVar[str] = "opt_alie"
    paper: ClassVar[str] = "https://doi.org/10.14722/ndss.2021.24498"
    limit: float = param("maximum |z|", 20.0, gt=0)
    evaluations: int = param("number of attack strengths to try", 200, ge=20, le=100_000)

    @property
    def min_senders(self) -> int:
        """2."""
        return 2

    def compute_extra_vectors(self, rows: AnyRows) -> list[Rows]:
        return [compute_column_vector(rows, StandardDeviation())]

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Search mean - z std."""
        slope = -candidates.build_vector_weights(0)
        return candidates.search_both_ways(candidates.mean, slope, self.limit, self.evaluations)


@dataclass(frozen=True)
class OptIPM(SearchingAttack):
    """Use IPM with the tau, of either sign, that moves the result of `against` farthest from a target.

    It searches like opt_alie, but sends -tau times the honest mean. The target is `target` times that mean. With
    `target=1`, overshooting also counts as damage, so the attack may speed up training. Use `target=1000` to minimize
    progress instead. IPM itself is from https://arxiv.org/abs/1903.03936.
    """

    name: ClassVar[str] = "opt_ipm"
    paper: ClassVar[str] = "https://doi.org/10.14722/ndss.2021.24498"
    limit: float = param("maximum |tau|", 20.0, gt=0)
    evaluations: int = param("number of attack strengths to try", 200, ge=20, le=100_000)
    target: float = param("multiple of the honest mean from which the result is moved away", 1.0, ge=1, le=1000)

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Return -tau mean. The search is finer where the row is near the mean: there, u = tau + 1 is near 0."""
        candidates.target = self.target
        mean = candidates.mean
        low, high = 1 - self.limit, 1 + self.limit
        unit = candidates.compute_unit_step(mean)
        u = search_maximum(lambda u: candidates.measure_damages(mean - u * mean), low, high, unit, self.evaluations)
        return mean - u * mean
