"""ALIE and IPM for gossip: each receiver gets the vector that moves its own aggregate most."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from byzflow.operators import param
from byzflow.rows import AnyRows, Rows
from byzflow_attacks.candidates import Candidates, SearchingAttack
from byzflow_attacks.directions import StandardDeviation, compute_column_vector
from byzflow_attacks.dissensus import PerReceiverAttack


@dataclass(frozen=True)
class SparseIPM(PerReceiverAttack, SearchingAttack):
    """In gossip, send the receiver's model minus the most harmful multiple of the honest mean.

    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418. The first input is the receiver's
    locally trained model, the others are its honest neighbours'. `against` is the receiver's aggregator, and
    `against_state` may hold its `weights`. The factor, of either sign, is the one that moves the result farthest from
    the mean.
    """

    name: ClassVar[str] = "sparse_ipm"
    paper: ClassVar[str] = "https://arxiv.org/abs/2410.10418"
    limit: float = param("maximum absolute factor", 20.0, gt=0)
    evaluations: int = param("number of attack strengths to try", 20, ge=20, le=100_000)

    def get_direction_weights(self, candidates: Candidates) -> Tensor:
        """Return the mean of the rows, as weights."""
        return candidates.mean

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Search for the factor u that makes x_i - u slope the worst vector for the aggregator."""
        receiver, slope = candidates.gram.unit(0)[: candidates.num_points], -self.get_direction_weights(candidates)
        return candidates.search_both_ways(receiver, slope, self.limit, self.evaluations)


@dataclass(frozen=True)
class SparseALIE(SparseIPM):
    """In gossip, send the receiver's model minus the most harmful multiple of the honest standard deviation.

    Gaucher, Dieuleveut and Hendrikx, ICML 2025, https://arxiv.org/abs/2410.10418. Rows, `against` and `against_state`
    are those of `sparse_ipm`.
    """

    name: ClassVar[str] = "sparse_alie"

    @property
    def min_senders(self) -> int:
        """2."""
        return 2

    def compute_extra_vectors(self, rows: AnyRows) -> list[Rows]:
        return [compute_column_vector(rows, StandardDeviation())]

    def get_direction_weights(self, candidates: Candidates) -> Tensor:
        """Return the standard deviation of the rows, as weights."""
        return candidates.build_vector_weights(0)
