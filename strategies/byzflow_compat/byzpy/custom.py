"""Base classes for your own aggregators, pre-aggregators and attacks, written as plain functions of the rows.

    class Middle(Aggregator):
        name = "middle"

        def aggregate(self, gradients):
            return torch.stack(gradients).quantile(0.5, dim=0)

They run wherever byzflow's own operators do: in a chain, a graph or a federation. A subclass may have its own
`__init__`. The rows are a list of copies, each in the kind that the caller gave, and all of them are in memory at once.
"""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from byzflow import operators
from byzflow.errors import SpecError
from byzflow.layout import Flat, Span
from byzflow.operators import Chain, Operator, RowsOperator
from byzflow.parameters import faults
from byzflow.registry.spec import parse
from byzflow.rows import AnyRows

Stage = str | Operator


class _OfRows(RowsOperator):
    """The common part of the base classes below. A chain with one of them runs stage by stage."""

    composed: ClassVar[bool] = True

    def __rshift__(self, rest: Operator) -> Operator:
        return compose_stages([self], rest)

    def __rrshift__(self, first: Operator) -> Operator:
        return compose_stages([first], self)

    def shrunk(self, count: int) -> Self:
        """Return a copy for f - count Byzantine rows."""
        if not self.declared:
            return self
        smaller = copy(self)
        object.__setattr__(smaller, "f", max(0, self.declared - count))
        return smaller


class Aggregator(_OfRows):
    """Base class of aggregators that work on whole rows. Write `aggregate`. An attribute `f` is filled in."""

    name: ClassVar[str] = "aggregator"

    def aggregate(self, rows: Any) -> Any:
        """Return one row, in the kind and shape of the rows, which are copies."""
        raise NotImplementedError(f"{type(self).__name__} needs a method aggregate(rows)")

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return the result of `aggregate`. Raises RowsError if it does not have the form of a row."""
        return [_convert_to_flat_row(self, rows, self.aggregate(copy_rows_to_list(rows)))]

    @property
    def min_senders(self) -> int:
        return 2 * self.declared + 1


class PreAggregator(_OfRows):
    """Base class of steps before an aggregator that turn n rows into m. Write `pre_aggregate`."""

    name: ClassVar[str] = "pre_aggregator"
    many: ClassVar[bool] = True

    def pre_aggregate(self, rows: Any) -> Any:
        """Return a list of m rows, in the kind and shape of the rows, which are copies."""
        raise NotImplementedError(f"{type(self).__name__} needs a method pre_aggregate(rows)")

    def out_rows(self, n: int) -> int:
        return n

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return the m rows of `pre_aggregate`."""
        return [_convert_to_flat_row(self, rows, row) for row in self.pre_aggregate(copy_rows_to_list(rows))]


@dataclass(frozen=True)
class Attack(operators.Attack, RowsOperator):
    """Base class of attacks that compute one row for each attacker. Write `apply`. The flags name its inputs."""

    name: ClassVar[str] = "custom_attack"
    uses_base_grad: ClassVar[bool] = False
    uses_model_batch: ClassVar[bool] = False
    uses_honest_grads: ClassVar[bool] = False
    f: int = faults("Byzantine rows to produce", 1, le=operators.MAX_ATTACK_ROWS)

    def apply(
        self, *, model: Any = None, x: Any = None, y: Any = None, honest_grads: Any = None, base_grad: Any = None
    ) -> Any:
        """Return the row that one attacker sends."""
        raise NotImplementedError(f"{type(self).__name__} needs a method apply(*, honest_grads=None, ...)")

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return f rows of the attack, with one call of `apply` for each."""
        return [
            _convert_to_flat_row(self, rows, self.apply(honest_grads=copy_rows_to_list(rows))) for _ in range(self.f)
        ]


@dataclass(frozen=True)
class _Composed(Aggregator):
    """A chain that contains custom steps. They run one after the other, with lists of rows between them."""

    name: ClassVar[str] = "composed"
    stages: tuple[Operator, ...]

    def __post_init__(self) -> None:
        if wrong := [str(stage) for stage in self.stages[:-1] if not hasattr(stage, "pre_aggregate")]:
            raise SpecError(f"only a pre-aggregator can be followed by another stage, got {wrong[0]}")

    def aggregate(self, rows: Any) -> Any:
        """Run all stages."""
        for stage in self.stages[:-1]:
            rows = list(stage.pre_aggregate(rows))  # type: ignore[attr-defined]
        return self.stages[-1].aggregate(rows)

    @property
    def made_for(self) -> int | None:
        """The largest f of the stages."""
        return max((stage.made_for for stage in self.stages if stage.made_for is not None), default=None)

    def shrunk(self, count: int) -> Self:
        """Return a copy in which every stage has f - count."""
        return type(self)(tuple(stage.shrunk(count) for stage in self.stages))

    def __str__(self) -> str:
        return " | ".join(map(str, self.stages))


def compose_stages(pre: Stage | Sequence[Stage] | None, rule: Stage, f: int | None = None) -> Operator:
    """Chain steps and an aggregator: specs, byzflow's operators or custom ones. `pre` is one step, several or None.

    Without custom operators the result is a `Chain`, which needs at most two passes over the rows. Raises SpecError for
    an argument that is neither spec nor operator, and for a step that is not a pre-aggregator.
    """
    before = [] if pre is None else [pre] if isinstance(pre, str | Operator) else list(pre)
    flat: list[Operator] = []
    for stage in (*before, rule):
        if not isinstance(stage, str | Operator):
            raise SpecError(
                f"expected an operator, got {type(stage).__name__}: subclass Aggregator or PreAggregator, "
                "or write a spec such as 'nnm | trimmed_mean'"
            )
        operator = parse(stage, f=f)
        flat += operator.stages if isinstance(operator, _Composed) else operator.parts
    if len(flat) == 1:
        return flat[0]
    return _Composed(tuple(flat)) if any(stage.composed for stage in flat) else Chain(tuple(flat))


def copy_rows_to_list(rows: AnyRows) -> list[Any]:
    """Return a list of copies of the n rows, each in its original kind."""
    layout = rows.layout
    leaves = [rows.tile(Span(k, 0, leaf.numel)).to(leaf.dtype) for k, leaf in enumerate(layout.leaves)]
    return [layout.restore([leaf[i] for leaf in leaves]) for i in range(rows.n)]


def _convert_to_flat_row(operator: Operator, rows: AnyRows, value: Any) -> Flat:
    """Convert the result of a user's method to a row. Raises RowsError, with the operator's name."""
    (flat,) = rows.vector(f"the answer of {operator.name}", value).sources
    return [part.to(leaf.dtype) for part, leaf in zip(flat, rows.layout.leaves, strict=True)]
