"""The walk of a chain: each stage finds weights from the Gram of the rows that the stages before it made.

The weights of all stages are joined to one mixing of the input rows, and the Gram is mixed likewise. So the rows
between two stages are never computed. One problem and a stack of problems take the same steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.extras import check_stage
from byzflow.engine.passes import gram_pass
from byzflow.errors import ContractError
from byzflow.gram import Floats, Gram, product
from byzflow.operators import Mixing, Operator, PreAggregator, keywords
from byzflow.rows import AnyRows, Mixed

NO_EXTRAS: Mapping[str, Any] = MappingProxyType({})


@dataclass
class Walk:
    """The weights and the Gram after the first stages of a chain."""

    gram: Gram
    """The Gram of the input of the next stage."""
    mixing: Floats | None = None
    """The weights that make this input of the first rows and extra vectors, (..., m, p - 1); None at the start."""

    def through(self, stages: Sequence[Operator], weigh: Callable[[Mixing], Tensor]) -> None:
        """Walk through the mixing stages, which come first. `weigh` returns the weights of a stage."""
        mixings = [stage for stage in stages if isinstance(stage, Mixing)]
        for k, stage in enumerate(mixings, 1):
            self.mix(weigh(stage), k < len(mixings))

    def mix(self, weights: Tensor, passes_on: bool) -> None:
        """Apply the weights of a stage: (..., n) or (..., m, n), or p - 1 weights with the extra vectors.

        With `passes_on`, the next stage gets the Gram.
        """
        gram, full = self.gram, weights.numpy()
        if full.ndim < gram.inner.ndim:
            full = full[..., None, :]
        before, more = self.mixing, gram.origin - gram.n
        if more and full.shape[-1] < gram.origin:
            full = np.concatenate([full, np.zeros((*full.shape[:-1], more))], axis=-1)
        if more and before is not None:
            vectors = np.eye(before.shape[-1])[before.shape[-1] - more :]
            before = np.concatenate([before, np.broadcast_to(vectors, (*before.shape[:-2], *vectors.shape))], axis=-2)
        self.mixing = full if before is None else product(full, before)
        if passes_on:
            self.gram = gram.mixed(weights)


@dataclass
class RowsWalk(Walk):
    """A walk that can read the rows of its one problem again, where a stage needs more than the Gram."""

    parts: Sequence[AnyRows] = ()
    """The rows, and the extra vectors behind them."""
    names: Mapping[str, int] = field(default_factory=dict)
    """The extra vectors by name, and how many each has."""
    infinite: Tensor | None = None
    """Rows that were kept with NaN or Inf, (n,) bool."""
    grown: bool = False
    """Whether the Gram lacks an extra vector."""

    @property
    def rows(self) -> AnyRows:
        """The input of the next stage."""
        return self.parts[0] if self.mixing is None else Mixed(self.parts, self.mixing)

    def measured(self) -> Gram:
        """Return the Gram of `rows`. After `add`, this reads the data again."""
        if self.grown:
            inner, _ = gram_pass(self.rows, self.parts[1:])
            (inner,) = self.rows.layout.everywhere(inner)
            self.gram, self.grown = Gram(inner, self.rows.n, dict(self.names), self.infinite), False
        if self.gram.source is None and self.parts[0].layout.total is None:
            gram = self.gram
            self.gram = Gram(gram.inner, gram.n, gram.vectors, gram.infinite, gram.norms_only, self.rows)
        return self.gram

    def add(self, name: str, vector: AnyRows) -> None:
        """Add an extra vector."""
        self.parts, self.names, self.grown = [*self.parts, vector], {**self.names, name: vector.n}, True
        if self.mixing is not None:
            self.mixing = np.concatenate([self.mixing, np.zeros((len(self.mixing), vector.n))], axis=1)


def needs_norms_at_most(operator: Operator) -> bool:
    """Return whether an operator needs no inner products. After a first mixing, even norms need them."""
    mixings = [stage for stage in operator.parts if isinstance(stage, Mixing)]
    return not mixings or (len(mixings) == 1 and mixings[0].measures in ("norms", "nothing") and not mixings[0].pivots)


def weights_of(stage: Mixing, gram: Gram, extras: Mapping[str, Any] = NO_EXTRAS, n: int = 0) -> Tensor:
    """Return the weights of a stage. `extras` are those of the whole call, for n rows.

    Raises ContractError for weights of another length, because kernels would read beyond their end.
    """
    taken = {}
    if extras:
        check_stage(stage, extras, gram.n, n)
        names = keywords(type(stage), "weights") - stage.vector_names
        taken = {name: value for name, value in extras.items() if name in names}
    found = stage.weights(gram, **taken)
    makes_rows = isinstance(stage, PreAggregator)
    sound = isinstance(found, Tensor) and found.ndim and found.shape[-1] in (gram.n, gram.origin)
    if not sound or found.dtype == torch.bool or (makes_rows and found.ndim < gram.inner.ndim):
        got = f"{found.dtype} of shape {tuple(found.shape)}" if isinstance(found, Tensor) else type(found).__name__
        wanted = f"(m, {gram.n}) weights, a line for each new row" if makes_rows else f"{gram.n} weights, one a row"
        raise ContractError(f"{stage.name}: weights(gram) must return a tensor with {wanted}, got {got}")
    return found
