"""Operators of your own: with a memory, with an argument that names updates, with all numbers, and an attack.

python examples/own_operators.py
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

import byzflow
from byzflow.gram import Gram, smallest
from byzflow.layout import Flat
from byzflow.operators import Step
from byzflow.parameters import faults, param
from byzflow.rows import AnyRows
from byzflow.testing import check_operator


@dataclass(frozen=True)
class Steady(byzflow.Mixing):
    """Return the mean of the n - f updates that are nearest to the last result."""

    name: ClassVar[str] = "steady"
    vectors: ClassVar[tuple[str, ...]] = ("last",)
    f: int = faults()

    def weights(self, gram: Gram) -> Tensor:
        """Return the weight of each update. The first call takes the shortest ones."""
        distances = gram.squared_norms
        if "last" in gram.vectors:
            distances = gram.squared_distances_to(gram.unit(gram.point("last")))
        return gram.mean_of(smallest(distances, gram.n - self.f))

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the arguments of the next call."""
        return {"last": step.value}


@dataclass(frozen=True)
class Without(byzflow.Mixing):
    """Return the mean of all updates but some."""

    name: ClassVar[str] = "without"
    row_numbers: ClassVar[tuple[str, ...]] = ("excluded",)

    def weights(self, gram: Gram, *, excluded: Sequence[int] = ()) -> Tensor:
        """Return the weight of each update."""
        return gram.mean_of([update for update in range(gram.n) if update not in excluded])


@dataclass(frozen=True)
class Largest(byzflow.RowsOperator):
    """Return the largest value of each coordinate."""

    name: ClassVar[str] = "largest"
    f: int = faults()

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return a list of results. Each has one flat tensor for each array of the model."""
        (result,) = rows.layout.empty(1)
        for span in rows.layout.spans(width=65_536):
            values = rows.tile(span)  # (n, width)
            result[span.leaf][span.start : span.stop] = values.max(0).values
        return [result]


@dataclass(frozen=True)
class Backwards(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean, multiplied by minus `scale`."""

    name: ClassVar[str] = "backwards"
    scale: float = param("length", 2.0, gt=0)

    def weights(self, gram: Gram) -> Tensor:
        """Return the weight of each honest update."""
        return -self.scale * gram.mean_of(range(gram.n))


def main() -> None:
    """Check the operators, and call each."""
    for operator in (Steady(f=2), Without(), Backwards(f=2)):
        check_operator(operator)
    updates = torch.tensor([[1.0], [2.0], [3.0], [100.0]])
    first = Steady(f=1).explain(updates)
    print("steady:", Steady(f=1).explain(updates + 1, **first.state).value)
    with_nan = torch.tensor([[torch.nan], [1.0], [100.0], [100.0], [3.0]])
    print("without:", Without()(with_nan, excluded=[2, 3]))
    print("largest:", Largest(f=1)(updates))
    print("backwards:", Backwards(f=1)(updates[:3]))


if __name__ == "__main__":
    main()
