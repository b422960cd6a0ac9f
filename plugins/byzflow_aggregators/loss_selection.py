"""Selection of updates by the loss on clean samples of the server."""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from operator import methodcaller
from typing import Any, ClassVar, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import ExtraError, RowsError
from byzflow.gram import Floats, Gram, dot, matvec
from byzflow.layout import Flat
from byzflow.operators import RowsOperator, param
from byzflow.passes import compute_inner_products, fork_global_rngs, materialize_rows
from byzflow.rows import AnyRows
from byzflow_aggregators.caf import CAF
from byzflow_preaggregators.arc import ARC
from byzflow_preaggregators.direction_filter import mix_rows

ServerLoss = Callable[[Any], Any]
LossCall = Callable[[ServerLoss], Any]
"""Passes one candidate to the function that it gets, and returns the result."""
MapLosses = Callable[[Iterable[LossCall]], list[Any]]
"""Runs independent calls at once. A server with a pool passes it."""
NORM_TILE_ELEMENTS = 1 << 20  # converted to float64 at a time
# Demanding more of the robust step loses rare classes.
MIN_PROGRESS = 0.75
# The direction of a smaller result may be rounding noise.
MIN_RELATIVE_NORM = 1e-3


@dataclass(frozen=True)
class LossSelection(RowsOperator):
    """Clip the updates, then greedily select the majority whose mean has the lowest validation loss. Needs no f.

    Set `progress=true`. Without it, an attack as simple as `ipm(tau=7)` can stop the training: on a plateau, a mean in
    which the attackers cancel the honest updates has the lowest loss. That form logs a warning, once in a process.

    Attackers that know the samples can destroy the model, so keep them secret. The rule also fails where the samples
    cannot show the harm. It does not stop a backdoor, which leaves the loss on clean samples low: put
    `direction_filter` in front. It may leave out honest clients whose classes the server lacks. It averages more than
    half of the updates, so most clients must be honest.

    The rule is byzflow's own, and has no proof. It extends FedGreed, https://arxiv.org/abs/2508.18060, by clipping, by
    the first of two orders, and by keeping a majority.

    It clips each update to `clip` times the median norm, and orders the updates twice. The first order is by the loss
    of the mean without each update, highest first. The second is by the loss of each update alone, lowest first. Of
    each order, it tries the means of the first k updates, for all k > n/2. The mean with the lowest loss wins.

    With `progress=true`, each mean must advance at least 3/4 of the way along a robust reference step. One that falls
    short is moved along that step before its loss is computed, so the weights can add up to more than 1. The step does
    not depend on the loss. It is one of the results of `arc | caf` with up to five values of f, from 0 to (n - 1)/2.
    The updates are projected on the direction of each, and the highest lower median wins. A result with a smaller norm
    is scaled up to this median.

    A loss of NaN or Inf counts as the highest. Of means with equal losses, the larger one wins, and then that of the
    first order. Updates with equal losses keep their order. If no mean has a finite loss, it raises an error.

    Pass `server_loss`, a function that returns one number. In a plain call it gets a possible result, in the form of
    one update: return the loss of your model after that update. In `Robust` and `Federation` it gets that model. In a
    config file, set `data.server_share`. The function is called at most 3n times, always with the same state of the
    global random generators. The rule needs the memory of a few updates, for any n.
    """

    name: ClassVar[str] = "loss_selection"
    needs_server_loss: ClassVar[bool] = True
    clip: float = param("largest norm of an update, as a multiple of the median norm", 3.0, ge=1)
    progress: bool = param(
        "whether to enforce a minimum step, so that attackers cannot stall training; recommended", False, kw_only=True
    )

    def produce(
        self, rows: AnyRows, *, server_loss: ServerLoss | None = None, map_losses: MapLosses | None = None
    ) -> list[Flat]:
        """Return the mean of the selected rows, plus the part of the robust step that it lacks."""
        return self.explained(rows, server_loss=server_loss, map_losses=map_losses)[0]

    def explained(self, rows: AnyRows, **extras: Any) -> tuple[list[Flat], Tensor | None]:
        """Return also the weights. Without `progress`, those of the k selected rows are their clipping factors / k."""
        server_loss = require_server_loss(self, extras.get("server_loss"))
        if not self.progress:
            _warn_of_plateaus()
        factors = _compute_clip_factors(rows, self.clip)
        step = _find_robust_step(rows, factors) if self.progress else None
        selected = _Search(rows, factors, server_loss, step, extras.get("map_losses")).select_rows()
        weights = np.zeros(rows.n)
        weights[selected] = factors[selected] / len(selected)
        if step is not None:
            weights += step.compute_shortfall(selected) * step.weights
        return [_combine_rows(rows, weights)], torch.from_numpy(weights)


@cache
def _warn_of_plateaus() -> None:
    problem = "a simple attack such as ipm(tau=7) can stop the training with loss_selection"
    logging.getLogger("byzflow").warning("%s: use loss_selection(progress=true)", problem)


@dataclass(frozen=True)
class _RobustStep:
    """The vector `weights @ rows`. `progress` has the projection of each clipped row on it, as a multiple of it."""

    vector: Flat
    weights: Floats
    progress: Floats

    def compute_shortfall(self, members: Sequence[int]) -> float:
        """Return the multiple of the step that the mean of these rows lacks."""
        return max(0.0, MIN_PROGRESS - float(self.progress[list(members)].mean()))


def _find_robust_step(rows: AnyRows, factors: Floats) -> _RobustStep | None:
    """Return the result of `arc | caf` along which most clipped rows go farthest; None if all results are near 0."""
    gram = Gram(compute_inner_products(mix_rows(rows, np.diag(factors)), [])[0], rows.n)
    products, middle = gram.products.numpy(), (rows.n - 1) // 2
    steps = []
    for f in sorted({math.ceil(middle * quarters / 4) for quarters in range(5)}):
        clipping = ARC(f).weights(gram)
        weights = (CAF(f).weights(gram.mixed(clipping)) * clipping.diagonal()).numpy()
        inner = matvec(products, weights)
        norm = math.sqrt(max(0.0, float(dot(inner, weights))))
        if norm > MIN_RELATIVE_NORM * math.sqrt(products.max()):
            steps.append((np.sort(inner)[middle] / norm, norm, weights / norm, inner / norm))
    if not steps:
        return None
    median, norm, unit_weights, projections = max(steps, key=lambda step: step[0])
    length = max(median, norm)
    weights = length * unit_weights * factors
    return _RobustStep(_combine_rows(rows, weights), weights, projections / length)


@dataclass(frozen=True)
class _Search:
    """The losses of means of the clipped rows. Each mean comes from a running sum, in the time of one row."""

    rows: AnyRows
    factors: Floats
    server_loss: ServerLoss
    step: _RobustStep | None
    map_losses: MapLosses | None

    def select_rows(self) -> list[int]:
        """Return the rows of the mean with the lowest loss. Raises RowsError if no mean has a finite loss."""
        n = self.rows.n
        total = self._make_zeros()
        for row in range(n):
            self._add_row(total, row)
        losses = {tuple(range(n)): call_server_loss(self.server_loss, self._make_mean(total, n, range(n)))}
        for order in self._order_rows(total) if n > 2 else ():
            majorities = [tuple(sorted(order[:count])) for count in range(n // 2 + 1, n)]
            new = {len(members): members for members in majorities if members not in losses}
            losses.update(zip(new.values(), self._compute_losses(self._iterate_prefixes(order, new)), strict=True))
        best = min(losses, key=lambda members: (losses[members], -len(members)))
        if losses[best] == math.inf:
            raise RowsError("server_loss is NaN or Inf for every mean of the updates: check the function and its data")
        return list(best)

    def _order_rows(self, total: Flat) -> list[list[int]]:
        """Return the rows by the loss without each, highest first, and by the loss of each alone, lowest first."""
        losses = self._compute_losses(self._iterate_single_rows(total))
        without = [-loss for loss in losses[1::2]]
        return [sorted(range(self.rows.n), key=keys.__getitem__) for keys in (without, losses[::2])]

    def _iterate_single_rows(self, total: Flat) -> Iterator[Any]:
        """Yield each row, and then the mean without it."""
        for row in range(self.rows.n):
            share = self._read_share(row)
            yield self._make_mean(share, 1)
            for leaf, total_leaf in zip(share, total, strict=True):
                torch.sub(total_leaf, leaf, out=leaf)
            yield self._make_mean(share, self.rows.n - 1)

    def _iterate_prefixes(self, order: list[int], members: dict[int, tuple[int, ...]]) -> Iterator[Any]:
        """Yield the mean of the first k rows, for each k in `members`."""
        prefix = self._make_zeros()
        for count, row in enumerate(order[:-1], 1):
            self._add_row(prefix, row)
            if count in members:
                yield self._make_mean(prefix, count, members[count])

    def _compute_losses(self, means: Iterable[Any]) -> list[float]:
        calls = (methodcaller("__call__", mean) for mean in means)
        return call_server_losses(self.server_loss, self.map_losses, calls)

    def _make_zeros(self) -> Flat:
        layout = self.rows.layout
        return [torch.zeros(leaf.numel, dtype=layout.dtype, device=layout.device) for leaf in layout.leaves]

    def _read_share(self, row: int) -> Flat:
        """Return a copy of a clipped row, divided by n so that no sum overflows. It has at least single precision."""
        clipped = _read_row(self.rows, row, self.factors[row])
        return [leaf.to(self.rows.layout.dtype).div_(self.rows.n) for leaf in clipped]

    def _add_row(self, total: Flat, row: int) -> None:
        for total_leaf, leaf in zip(total, self._read_share(row), strict=True):
            total_leaf.add_(leaf)

    def _make_mean(self, total: Flat, count: int, members: Sequence[int] = ()) -> Any:
        """Return the mean of `count` rows in the form of one update, from the sum of their shares.

        With `members`, the mean is a possible result, and gets the part of the robust step that it lacks.
        """
        layout = self.rows.layout
        mean = layout.empty(1)[0]
        for leaf, total_leaf in zip(mean, total, strict=True):
            torch.mul(total_leaf, self.rows.n / count, out=leaf)
        if members and self.step is not None and (shortfall := self.step.compute_shortfall(members)):
            for leaf, step_leaf in zip(mean, self.step.vector, strict=True):
                leaf.add_(step_leaf, alpha=shortfall)
        return layout.restore(mean)


def require_server_loss(operator: object, server_loss: ServerLoss | None) -> ServerLoss:
    """Return the extra `server_loss`. Raises ExtraError unless it is a function."""
    if not callable(server_loss):
        actual = "" if server_loss is None else f", got {type(server_loss).__name__}"
        raise ExtraError(f"{operator} needs a function that returns the server's loss{actual}: pass server_loss=...")
    return server_loss


def call_server_loss(server_loss: ServerLoss, update: Any) -> float:
    """Return the loss after an update, or inf if it is not finite. The global random generators keep their state."""
    with fork_global_rngs():
        result = server_loss(update)
    return _convert_loss(result)


def call_server_losses(server_loss: ServerLoss, map_losses: MapLosses | None, calls: Iterable[LossCall]) -> list[float]:
    """Return `call_server_loss` for independent candidates."""
    if map_losses is None:
        return [call_server_loss(call, server_loss) for call in calls]
    return list(map(_convert_loss, map_losses(calls)))


def _convert_loss(result: Any) -> float:
    """Return a result of `server_loss` as a float, or inf if it is not finite. Raises ExtraError for no number."""
    is_array = hasattr(result, "shape")  # of any framework
    number = result
    if is_array and math.prod(result.shape) == 1:
        number = result.item() if hasattr(result, "item") else np.asarray(result).item()
    elif is_array:
        number = None
    if not isinstance(number, SupportsFloat) or isinstance(number, bool):
        shape = f" of shape {tuple(result.shape)}" if is_array else ""
        raise ExtraError(f"server_loss must return one number, the mean loss, got {type(result).__name__}{shape}")
    return float(number) if math.isfinite(number) else math.inf


def _compute_clip_factors(rows: AnyRows, clip: float) -> Floats:
    """Return the factors, (n,), that make each row at most `clip` times as long as the lower median; 0 for NaN, Inf."""
    norms = np.array([_compute_norm(_read_row(rows, row)) for row in range(rows.n)])
    is_finite = np.isfinite(norms)
    limit = clip * np.sort(np.where(is_finite, norms, np.inf))[(rows.n - 1) // 2]
    factors: Floats = np.divide(limit, norms, out=is_finite.astype(np.float64), where=is_finite & (norms > limit))
    return factors


def _compute_norm(row: Flat) -> float:
    tiles = (tile for leaf in row for tile in torch.split(leaf, NORM_TILE_ELEMENTS))
    return math.sqrt(float(sum(torch.linalg.vector_norm(tile, dtype=torch.float64).square() for tile in tiles)))


def _read_row(rows: AnyRows, row: int, factor: float = 1.0) -> Flat:
    """Return a copy of one row, times a factor."""
    weights = np.zeros(rows.n)
    weights[row] = factor
    return _combine_rows(rows, weights)


def _combine_rows(rows: AnyRows, weights: Floats) -> Flat:
    return materialize_rows(mix_rows(rows, weights[None]))[0]
