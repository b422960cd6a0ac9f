"""Clipped clustering."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.operators import Mixing, Step, faults, param
from byzflow.ranks import compute_median
from byzflow_aggregators.clusters import cluster_by_average_linkage
from byzflow_aggregators.cosines import compute_cosine_similarities
from byzflow_preaggregators.clipping import compute_clip_factors

MAX_STORED_NORMS = 10_000


@dataclass(frozen=True)
class ClippedClustering(Mixing):
    """Average the larger of two cosine clusters, clipped to the historical median norm. Needs n >= 2f + 1.

    Li, Ngai and Voigt, IEEE Transactions on Big Data 2023, https://arxiv.org/abs/2302.07173. The clusters come from
    average linkage on 1 - cosine. Of two clusters of equal size, the one with the first update is used. The state has
    the norms of past rounds: pass them as `history` (k,). The last 10,000 are kept. f only sets the minimum n.
    """

    name: ClassVar[str] = "clipped_clustering"
    paper: ClassVar[str] = "https://arxiv.org/abs/2302.07173"
    max_tau: float = param("upper bound on the clipping norm", 1e5, gt=0)
    f: int | None = faults(default=None)

    def weights(self, gram: Gram, *, history: Any = ()) -> Tensor:
        """Return equal weights for the larger cluster, times the factors of clipping."""
        groups = cluster_by_average_linkage(1 - compute_cosine_similarities(gram.products[: gram.n, : gram.n]), 2)
        larger = max(sorted(groups), key=len)
        norms = gram.squared_norms.sqrt()
        median_norm = float(compute_median(torch.cat([_validate_norm_history(history), norms])[:, None]))
        return gram.mean_of(larger) * compute_clip_factors(norms, min(self.max_tau, median_norm))

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the norms of all rounds so far."""
        assert step.gram is not None
        norms = torch.cat([_validate_norm_history(step.extras.get("history", ())), step.gram.squared_norms.sqrt()])
        return {"history": norms[-MAX_STORED_NORMS:]}


def _validate_norm_history(history: Any) -> Tensor:
    norms = torch.as_tensor(history, dtype=torch.float64).flatten().cpu()
    if not bool((torch.isfinite(norms) & (norms >= 0)).all()):
        raise ExtraError("history must hold finite norms >= 0, those of past rounds")
    return norms
