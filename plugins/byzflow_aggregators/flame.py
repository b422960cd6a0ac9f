"""FLAME: cluster, clip, and add noise."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.errors import NoPrivacy, SpecError, warn_caller
from byzflow.gram import Gram
from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Mixing, faults, param, seeded
from byzflow.ranks import compute_median
from byzflow_aggregators.clusters import find_tightest_cluster
from byzflow_aggregators.cosines import compute_cosine_similarities
from byzflow_preaggregators.clipping import compute_clip_factors

COORDINATES_PER_NOISE_BLOCK = 1 << 16


@dataclass(frozen=True)
class FLAME(Mixing):
    """Average the majority cluster by cosine distance, clipped to the median norm; add noise. Needs n >= 2f + 1.

    Nguyen et al., USENIX Security 2022, https://arxiv.org/abs/2101.02281. The cluster is the tightest single-linkage
    cluster of more than n/2 updates, which HDBSCAN finds too. The noise has a standard deviation of lam times the
    median norm. If epsilon and delta are given, lam is sqrt(2 ln(1.25/delta))/epsilon.

    The noise works against backdoors, and gives no differential privacy: it follows from a public seed, and its size
    depends on the updates. So epsilon and delta cause the warning `NoPrivacy`.

    By default, the angles are those of the updates. To compare the angles of whole models, as the authors do, pass the
    model that was sent out as `model`. f only sets the minimum n.
    """

    name: ClassVar[str] = "flame"
    paper: ClassVar[str] = "https://arxiv.org/abs/2101.02281"
    vectors: ClassVar[tuple[str, ...]] = ("model",)
    f: int | None = faults(default=None)
    lam: float = param("standard deviation of the noise, relative to the median norm", 0.001, ge=0)
    epsilon: float | None = param("sets lam by the paper's formula, with delta; gives no privacy", None, gt=0)
    delta: float | None = param("sets lam, with epsilon; gives no privacy", None, gt=0, lt=1)
    seed: int = param("seed of the noise", 0, ge=0)

    def __post_init__(self) -> None:
        """Raise SpecError if only one of epsilon and delta is given, and warn if both are."""
        super().__post_init__()
        if (self.epsilon is None) != (self.delta is None):
            raise SpecError("flame needs epsilon and delta together, or neither")
        if self.epsilon is not None:
            warn_caller(
                NoPrivacy(
                    f"flame(epsilon={self.epsilon:g}, delta={self.delta:g}) gives no differential privacy, because its "
                    f"noise follows from a public seed: flame(lam={self.noise!r}) adds the same noise"
                )
            )

    @property
    def noise(self) -> float:
        """Standard deviation of the noise, relative to the median norm."""
        if self.epsilon is None or self.delta is None:
            return self.lam
        return math.sqrt(2 * math.log(1.25 / self.delta)) / self.epsilon

    def weights(self, gram: Gram) -> Tensor:
        """Return equal weights for the cluster, times the factors of clipping."""
        products = gram.products[: gram.n, : gram.n]
        if "model" in gram.vectors:
            m = gram.point("model")
            with_model = gram.products[: gram.n, m]
            products = products + with_model[:, None] + with_model[None, :] + gram.products[m, m]
        admitted = find_tightest_cluster(1 - compute_cosine_similarities(products), gram.n // 2 + 1)
        factors = compute_clip_factors(gram.squared_norms.sqrt(), _compute_median_norm(gram))
        return gram.mean_of(admitted.nonzero().flatten()) * factors

    @create_on_cpu
    def finish(self, answer: Flat, gram: Gram, *, round: int = 0) -> None:
        """Add the noise, which depends on (seed, round)."""
        sigma = self.noise * _compute_median_norm(gram)
        if not sigma:
            return
        generator, noise = seeded(self.seed, self.name, round), torch.empty(0)  # the same for every dtype
        for leaf in answer:
            offset = 0
            while offset < leaf.numel():
                if not noise.numel():  # whole blocks: the division into leaves changes nothing
                    noise = torch.randn(COORDINATES_PER_NOISE_BLOCK, generator=generator) * sigma
                part = leaf[offset : offset + noise.numel()]
                part += noise[: part.numel()].to(part.device)
                offset, noise = offset + part.numel(), noise[part.numel() :]


def _compute_median_norm(gram: Gram) -> float:
    return float(compute_median(gram.squared_norms.sqrt()[:, None]))
