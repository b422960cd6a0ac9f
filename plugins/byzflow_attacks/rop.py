"""The relocated orthogonal perturbation (ROP)."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.gram import Gram
from byzflow.operators import Attack, CoordinateWise, Mixing, param
from byzflow_attacks.alie import Z, find_min_honest_count, resolve_z
from byzflow_attacks.directions import Ones, build_mean_weights, compute_combination_norm, to_difference_weights


@dataclass(frozen=True)
class ROP(Attack, Mixing):
    """Attack centred clipping with a perturbation of norm z, by default orthogonal to the training direction.

    Ozfatura et al., IEEE TIFS 2023, https://arxiv.org/abs/2208.09894. The centre is the aggregator's previous result:
    pass it as `center` (zeros if absent). The vector sent is pi centre + (1 - pi) mean, plus z times p. The reference
    is lam centre + (1 - lam) mean. To get p, take the part of the all-ones vector that is orthogonal to the reference,
    and turn it to `angle` from it. The defaults are those of the authors' library.
    """

    name: ClassVar[str] = "rop"
    paper: ClassVar[str] = "https://arxiv.org/abs/2208.09894"
    vectors: ClassVar[tuple[str, ...]] = ("center",)
    pi: float = param(
        "weight of the previous aggregate, versus the honest mean, in the perturbed point", 1.0, ge=0, le=1
    )
    lam: float = param("weight of the previous aggregate in the training direction", 0.9, ge=0, le=1)
    angle: float = param("degrees between the perturbation and the training direction", 270.0)
    z: Z = param("norm of the perturbation: a number, or a formula as in alie", "quantile")

    @property
    def min_senders(self) -> int:
        """1, or more if the formula for z is undefined for this n and f."""
        return find_min_honest_count(self.z if self.knowledge == "omniscient" else 0.0, self.f, 1)

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        return {"ones": Ones()}

    def weights(self, gram: Gram, *, honest: int | None = None) -> Tensor:
        """Return (p - 1,) weights for the rows, the centre and the all-ones vector."""
        mean, ones = build_mean_weights(gram), gram.unit(gram.point("ones"))
        has_center = "center" in gram.vectors
        center = gram.unit(gram.point("center")) if has_center else torch.zeros_like(mean)
        reference = self.lam * center + (1 - self.lam) * mean if has_center else mean
        norm = compute_combination_norm(gram, reference)
        reference = reference / norm if norm > 0 else torch.zeros_like(mean)
        overlap = float(to_difference_weights(gram, ones) @ gram.inner @ to_difference_weights(gram, reference))
        normal = ones - overlap * reference
        width = compute_combination_norm(gram, normal)
        normal = normal / width if width > 1e-9 * compute_combination_norm(gram, ones) else torch.zeros_like(mean)
        radians = math.radians(self.angle)
        perturbation = math.sin(radians) * normal + math.cos(radians) * reference
        z = resolve_z(self, self.z, honest or gram.n, self.f)
        return self.pi * center + (1 - self.pi) * mean + z * perturbation
