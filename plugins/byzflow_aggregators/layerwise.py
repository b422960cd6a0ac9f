"""An aggregator for each layer separately."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

import torch
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import SpecError
from byzflow.layout import Flat, Span, create_on_cpu
from byzflow.operators import Attack, Operator, PreAggregator, RowsOperator, Step, param
from byzflow.passes import ScreenedMixing, get_declared_state
from byzflow.rows import AnyRows, Rows


@dataclass(frozen=True)
class Layerwise(RowsOperator):
    """Apply an aggregator to each layer separately, with separate aggregation weights.

    Layers are the named arrays of an update. A plain vector is one layer. In a whole
    model, the largest layers decide distances and angles, and an attack on a small layer can hide behind them. A
    coordinate-wise aggregator gives the same result with and without this. Extra vectors of the aggregator are divided
    in the same way. An update's weight is its mean over all coordinates.
    """

    name: ClassVar[str] = "layerwise"
    by_leaf: ClassVar[bool] = True
    rule: Operator = param("aggregator or chain that is applied to each layer")

    def __post_init__(self) -> None:
        """Raise SpecError if the rule does not make one row, or would need a state for each layer."""
        super().__post_init__()
        stages = self.rule.parts
        if isinstance(stages[-1], PreAggregator | Attack):
            raise SpecError(f"layerwise: rule must be an aggregator, got {self.rule}")
        needs_state = any(get_declared_state(type(stage)) for stage in stages if not isinstance(stage, ScreenedMixing))
        remembers = self.rule.memories or "history" in self.rule.accepts
        if needs_state or remembers:
            raise SpecError(f"layerwise cannot keep the state of {self.rule} for every layer")
        if self.rule.needs_matrices:
            raise SpecError(f"layerwise gives flat layers, and {self.rule} needs matrices: put that stage in front")
        if self.rule.needs_server_loss:
            raise SpecError(
                f"layerwise gives single layers, and {self.rule} needs the loss of a whole model: use it alone"
            )
        for flag in ("vectors", "shift_invariant", "permutation_equivariant", "starts_from_own"):
            object.__setattr__(self, flag, getattr(self.rule, flag))

    @property
    def min_senders(self) -> int:
        """the minimum of its rule."""
        return self.rule.min_senders

    def check(self, n: int) -> None:
        self.rule.check(n)

    @property
    def made_for(self) -> int | None:
        return self.rule.made_for

    def shrunk(self, count: int) -> Self:
        return replace(self, rule=self.rule.shrunk(count))

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        return replace(self, rule=self.rule.without(rejected, n))

    def starting_from(self, row: int) -> Self:
        return replace(self, rule=self.rule.starting_from(row))

    @property
    def accepts(self) -> frozenset[str]:
        return self.rule.accepts

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the rule's state for the whole result."""
        return {name: value for stage in self.rule.parts for name, value in stage.remember(step).items()}

    @create_on_cpu
    def produce(self, rows: AnyRows, **extras: Any) -> list[Flat]:
        """Return the rule's result for each leaf."""
        return [[part.value.view(-1) for part in self._aggregate_leaves(rows, extras, audit=False)]]

    @create_on_cpu
    def explained(self, rows: AnyRows, **extras: Any) -> tuple[list[Flat], Tensor | None]:
        """Return also the weights: their mean over the leaves, by size."""
        parts = self._aggregate_leaves(rows, extras, audit=True)
        total = torch.zeros(rows.n, dtype=torch.float64)
        (sizes,) = rows.layout.everywhere(torch.tensor([leaf.numel for leaf in rows.layout.leaves]))
        d = float(sizes.sum())
        for size, part in zip(sizes.tolist(), parts, strict=True):
            if size and part.weights is None:
                return [[part.value.view(-1) for part in parts]], None
            total += 0 if part.weights is None else part.weights * (size / d)
        return [[part.value.view(-1) for part in parts]], total

    def _aggregate_leaves(self, rows: AnyRows, extras: Mapping[str, Any], audit: bool) -> list[Aggregation]:
        parts = []
        for k, leaf in enumerate(rows.layout.leaves):
            if not leaf.numel and rows.layout.total is None:  # nothing to measure here, nor on other shards
                parts.append(Aggregation(rows.layout.empty(1)[0][k], str(self.rule), rows.n))
                continue
            leaf_extras = {name: x.sources[0][k] if isinstance(x, Rows) else x for name, x in extras.items()}
            # The rows were filtered before. Those that are not finite are here because the caller keeps them.
            leaf_rows = rows.cut(Span(k, 0, leaf.numel))
            parts.append(Operator.run(self.rule, leaf_rows, nonfinite="keep", audit=audit, **leaf_extras))
        return parts
