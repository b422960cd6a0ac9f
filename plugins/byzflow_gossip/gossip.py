"""Plain gossip."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from byzflow.bounds import Bounds
from byzflow.gram import Floats, Gram
from byzflow.operators import Measures
from byzflow_gossip.reference import DifferenceMixing


@dataclass(frozen=True)
class Gossip(DifferenceMixing):
    """Mix the models by `weights`, 1/n each by default. One malicious neighbour can move the result anywhere."""

    name: ClassVar[str] = "gossip"
    aliases: ClassVar[tuple[str, ...]] = ("dpsgd",)
    stackable: ClassVar[bool] = True
    measures: ClassVar[Measures] = "nothing"

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="one Byzantine update moves it anywhere")

    def compute_distances_to_own(self, gram: Gram) -> Floats:
        """Return zeros, (..., n), because the weights do not depend on distances."""
        return np.zeros(gram.squares.shape)

    def compute_difference_factors(self, distances: Floats, w: Floats) -> Floats:
        return np.ones_like(distances)
