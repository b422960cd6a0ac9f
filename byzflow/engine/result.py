"""The value of an aggregation, and its audit."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor


@dataclass(frozen=True, eq=False)
class Aggregation:
    """The value of one robust step and the audit of the participants.

    Attributes
    ----------
    value : the result, in the kind, dtype and device of the rows.
    operator : the spec that ran, with the f that it had.
    n : the number of rows that took part.
    weights : the weight of each input row in the result, (n,) float64; 0 for a rejected row, and None without an audit.
        For a column rule, it is the share over a sample of coordinates.
    distances : the distance of each input row to the result, (n,) float64; inf for a rejected row. None unless all
        stages are mixings, whose Gram holds it; `byzflow.engine.row_audit.measure_distances` measures it in one more
        pass.
    rejected : the rows that held NaN or Inf.
    votes : missing participants that voted for no change; see `byzflow.aggregation.participation`.
    bound_exceeded : whether more rows were rejected than the f that was declared.
    state : extras for the next call of the same operator; empty for a rule without state.

    >>> import byzflow
    >>> import torch
    >>> outcome = byzflow.parse("mean").explain(torch.tensor([[1.0], [3.0], [torch.nan]]))
    >>> outcome.value, outcome.weights.tolist(), outcome.rejected
    (tensor([2.]), [0.5, 0.5, 0.0], (2,))
    """

    value: Any
    operator: str
    n: int
    weights: Tensor | None = None
    distances: Tensor | None = None
    rejected: tuple[int, ...] = ()
    votes: int = 0
    bound_exceeded: bool = False
    state: Mapping[str, Any] = field(default_factory=dict)


def wrap_value(value: Any, operator: str, n: int) -> Aggregation:
    """Return `Aggregation(value, operator, n)` in a third of the time: the class holds the other defaults."""
    result = object.__new__(Aggregation)
    result.__dict__.update(value=value, operator=operator, n=n, state={})
    return result
