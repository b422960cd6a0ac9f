"""An attack on sites that add noise to their updates."""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from byzflow import Aggregation
from byzflow.gram import Gram
from byzflow.operators import Attack, Mixing, Nonfinite, param
from byzflow_aggregators.mean import Mean
from byzflow_attacks.directions import build_mean_weights, compute_combination_norm


@dataclass(frozen=True)
class HideInNoise(Attack, Mixing):
    """Shift the noise-free update backwards by s times the honest spread, hiding in the clients' privacy noise.

    Noise, as for differential privacy, moves honest updates apart in all directions. An update without noise lies in
    their middle, so it can go far in one direction and still be near to all of them. The vector is c - s r c/||c||,
    where r is the median distance of the honest updates from their mean.

    The update without noise, c, is the argument `clean`. Without it, c is the mean of the attackers' own updates,
    `own`, and without those the honest mean.
    """

    name: ClassVar[str] = "hide_in_noise"
    vectors: ClassVar[tuple[str, ...]] = ("clean",)
    s: float = param("norm of the step, relative to the spread of the honest updates", 0.5, gt=0)

    @property
    def min_senders(self) -> int:
        """2."""
        return 2  # one update has no spread

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return the result. Omniscient attackers use their own updates too."""
        if self.knowledge == "omniscient" and self.f and own is not None and extras.get("clean") is None:
            extras["clean"] = Mean()(own)
        return super().run(rows, nonfinite=nonfinite, audit=audit, own=own, **extras)

    def weights(self, gram: Gram) -> Tensor:
        """Return the (p - 1,) weights of the vector."""
        mean = build_mean_weights(gram)
        clean = gram.unit(gram.point("clean")) if "clean" in gram.vectors else mean
        spread, norm = float(gram.squared_distances_to(mean).sqrt().median()), compute_combination_norm(gram, clean)
        return clean * (1 - self.s * spread / norm) if norm > 0 else clean
