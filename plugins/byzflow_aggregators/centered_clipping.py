"""Centred clipping."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Gram, dot, matvec
from byzflow.operators import Mixing, Step, faults, param


@dataclass(frozen=True)
class CenteredClipping(Mixing):
    """Clip the updates to radius tau around a centre (the previous result), then average. Needs n >= 2f + 1.

    Karimireddy, He and Jaggi, ICML 2021, https://arxiv.org/abs/2012.10333. The centre is the previous result: pass it
    as `center` (zeros if absent). The state holds the next one. ByzPy starts at the mean of the updates, which one
    large update moves anywhere. The theory needs f/n below about 0.1.
    """

    name: ClassVar[str] = "centered_clipping"
    aliases: ClassVar[tuple[str, ...]] = ("cc", "centred_clipping", "center_clipping")
    paper: ClassVar[str] = "https://arxiv.org/abs/2012.10333"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {"byzfl": {"tau": 100.0}, "byzpy": {"iterations": 10}}
    vectors: ClassVar[tuple[str, ...]] = ("center",)
    stackable: ClassVar[bool] = True
    tau: float = param("clipping radius around the centre, in the unit of the updates' norm", gt=0)
    iterations: int = param("number of clipping iterations", 1, ge=1, le=10_000)
    f: int | None = faults(default=None)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return the breakdown point known from practice. Nothing is proven for a fixed tau."""
        return Bounds(breakdown=0.1, note="not (f, kappa)-robust for a fixed tau; the breakdown point is empirical")

    def weights(self, gram: Gram) -> Tensor:
        """Return the weights of the rows and of the first centre, (..., p - 1)."""
        center = gram.point("center") if "center" in gram.vectors else gram.origin
        inner, n = gram.inner.numpy(), gram.n  # small operations have less overhead in numpy
        w = np.zeros(inner.shape[:-1])
        w[..., center] = 1
        squares, row_weights = gram.squares, w[..., :n]
        for _ in range(self.iterations):
            products = matvec(inner, w)
            distances = np.sqrt(np.maximum(squares - 2.0 * products[..., :n] + dot(w, products), 0.0))
            share = self.tau / np.maximum(distances, self.tau) / n
            if gram.infinite is not None:
                share = np.where(gram.infinite.numpy(), 0.0, share)
            w *= 1.0 - share.sum(-1, keepdims=True)
            row_weights += share
        return torch.from_numpy(w[..., : gram.origin])

    def remember(self, step: Step) -> Mapping[str, Any]:
        return {"center": step.value}
