"""The value of an aggregation, and its audit."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from logging import getLogger
from typing import Any

from torch import Tensor

FrozenArrays = tuple[tuple[str, tuple[int, ...]], ...]


@dataclass(frozen=True, eq=False)
class Aggregation:
    """The result of one aggregation, with per-participant diagnostics.

    Attributes
    ----------
    value : the aggregate, with the structure, dtype and device of one update.
    operator : the spec that ran, including its effective f.
    n : the number of aggregated updates.
    weights : the aggregation weight of each update, (n,) float64; 0 if rejected, and None without an audit. For
        coordinate-wise aggregators, it is estimated from a sample of coordinates.
    distances : the distance from each update to the aggregate, (n,) float64; inf if rejected. None unless every stage
        is a `Mixing`; `byzflow.engine.run.row_audit.measure_distances` then computes it in an extra pass.
    rejected : indices of the updates that contained NaN or Inf.
    votes : missing participants that were replaced by zero updates; see `byzflow.aggregation.participation`.
    bound_exceeded : whether more than f updates were rejected.
    state : keyword arguments to pass to the next call; empty for a stateless aggregator.
    frozen : the arrays that few updates change, and whose change the clipping removed, as pairs of a name and the
        indices of those updates. Only a `ScreenedMixing` reports them.
    dropped : the same pairs for each stage with `drops_rows`, and the updates that it dropped.
    clipped_sum : for a `ScreenedMixing`, its `ClippedSum`, and the place of each of its rows among the accepted ones.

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
    frozen: FrozenArrays = ()
    dropped: FrozenArrays = field(default=(), kw_only=True)
    clipped_sum: tuple[Any, Sequence[int]] | None = field(default=None, kw_only=True, repr=False)


def renumber_frozen(frozen: FrozenArrays, rows: Sequence[int]) -> FrozenArrays:
    """Return the frozen arrays of a call with these rows, by the indices of all rows. Votes have none."""
    return tuple((name, tuple(rows[index] for index in indices if index < len(rows))) for name, indices in frozen)


class StateOfAuto(dict[str, Any]):
    """The state of `parse("auto")`. A loop that passes it on expects a history, which that rule does not keep."""

    rule = ""

    def __iter__(self) -> Iterator[str]:  # with its own, `**state` calls `keys`
        return super().__iter__()

    def keys(self) -> Any:
        _warn_of_loop(self.rule)
        return super().keys()

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter(self.items())  # which torch.load accepts


@cache
def _warn_of_loop(rule: str) -> None:
    getLogger("byzflow").warning(
        'byzflow.parse("auto") is %s, which keeps no history and excludes nobody: in a training loop, use '
        "byzflow.RobustServer, which protects better",
        rule,
    )
