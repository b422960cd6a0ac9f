"""SignGuard, a filter by norms and signs."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from byzflow.errors import RowsError
from byzflow.gram import Gram
from byzflow.operators import Mixing, Step, faults, param, seeded
from byzflow.ranks import compute_median
from byzflow_aggregators.clusters import cluster_by_mean_shift, cluster_by_two_means
from byzflow_aggregators.cosines import compute_cosine_similarities
from byzflow_aggregators.sampling import sample_coordinates
from byzflow_preaggregators.clipping import compute_clip_factors

VALUES_PER_BATCH = 1 << 17


@dataclass(frozen=True)
class SignGuard(Mixing):
    """Average the updates with typical norms and sign statistics, clipped to the median norm. Needs n >= 2f + 1.

    Xu et al., ICDCS 2022, https://arxiv.org/abs/2109.05872. An update is kept if both tests pass. Its norm must be
    `lower` to `upper` times the median norm. Its shares of +, 0 and - must be in the largest cluster. Norms are tested
    before they are clipped; fedlib clips first, so that no norm is ever too large. The signs are those of a random
    `share` of the coordinates, which depends on (seed, round). The authors' code takes one random stretch.

    With variant=sim, the cosine to the previous result is clustered too. Pass that result as `previous`; it is the
    state. f only sets the minimum n.
    """

    name: ClassVar[str] = "sign_guard"
    aliases: ClassVar[tuple[str, ...]] = ("signguard",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2109.05872"
    vectors: ClassVar[tuple[str, ...]] = ("previous",)
    f: int | None = faults(default=None)
    lower: float = param("minimum norm, relative to the median norm", 0.1, ge=0, le=1)
    upper: float = param("maximum norm, relative to the median norm", 3.0, ge=1)
    clustering: Literal["meanshift", "2-means"] = param("clustering algorithm for the sign statistics", "meanshift")
    variant: Literal["plain", "sim"] = param("sim: the cosine to the previous result is clustered too", "plain")
    share: float = param("fraction of coordinates whose signs are counted", 0.1, gt=0, le=1)
    seed: int = param("seed for sampling the coordinates", 0, ge=0)

    def weights(self, gram: Gram, *, round: int = 0) -> Tensor:
        """Return equal weights for the kept rows, times the factors of clipping."""
        norms = gram.squared_norms.sqrt()
        median_norm = compute_median(norms[:, None])[0]
        features = self._compute_sign_shares(gram, seeded(self.seed, self.name, round))
        if self.variant == "sim" and "previous" in gram.vectors:
            similarity = compute_cosine_similarities(gram.products)[: gram.n, gram.point("previous")]
            features = torch.cat([features, similarity[:, None]], dim=1)
        label = cluster_by_mean_shift(features) if self.clustering == "meanshift" else cluster_by_two_means(features)
        in_largest_cluster = label == label[label >= 0].bincount().argmax()
        keep = in_largest_cluster & (norms >= self.lower * median_norm) & (norms <= self.upper * median_norm)
        if not bool(keep.any()):
            raise RowsError(f"{self}: no update passes both the norm test and the sign test")
        return gram.mean_of(keep.nonzero().flatten()) * compute_clip_factors(norms, median_norm)

    def _compute_sign_shares(self, gram: Gram, generator: torch.Generator) -> Tensor:
        """Return each row's shares of +, 0 and - in some of the coordinates, (n, 3)."""
        count = max(1, round(self.share * gram.d)) if gram.d else 0
        total = torch.zeros(gram.n, 3, dtype=torch.float64)
        batch_size = max(1, VALUES_PER_BATCH // gram.n)
        for start in range(0, count, batch_size):
            x = gram.coordinates(sample_coordinates(gram.d, count, generator, start, start + batch_size))
            total += torch.stack([(x > 0).sum(1), (x == 0).sum(1), (x < 0).sum(1)], dim=1).cpu()
        return total / max(1, count)

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the round, and with variant=sim the result, which the next call needs."""
        previous = {"previous": step.value} if self.variant == "sim" else {}
        return {**super().remember(step), **previous}
