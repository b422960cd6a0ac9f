"""Comparative gradient elimination."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram, smallest
from byzflow.operators import Measures, Mixing, faults, param


@dataclass(frozen=True)
class CGE(Mixing):
    """Average the n - f updates with the smallest norms. Needs n >= 2f + 1.

    Gupta, Liu and Vaidya, 2020, https://arxiv.org/abs/2008.04699. Norms say nothing about directions, so a reversed
    update of small norm is kept. Therefore it is not (f, kappa)-robust.
    """

    name: ClassVar[str] = "cge"
    measures: ClassVar[Measures] = "norms"
    aliases: ClassVar[tuple[str, ...]] = ("norm_filter", "comparative_gradient_elimination")
    paper: ClassVar[str] = "https://arxiv.org/abs/2008.04699"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"paper": {"reduce": "sum"}}
    stackable: ClassVar[bool] = True
    f: int = faults()
    reduce: Literal["mean", "sum"] = param("reduction of the kept updates; the paper sums them", "mean")

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return Bounds(breakdown=0.0, note="not (f, kappa)-robust: a reversed update with a small norm is kept")

    def weights(self, gram: Gram) -> Tensor:
        """Return equal weights for the kept rows."""
        num_kept = gram.n - self.f
        mean = gram.mean_of(smallest(gram.squared_norms, num_kept))
        return mean * num_kept if self.reduce == "sum" else mean
