"""Vectors that attackers could send, and the aggregator's result for each, without another pass over the rows.

A candidate is f equal rows `start + u slope`. Start and slope are combinations of the honest rows and of a few vectors,
such as their standard deviation. One Gram matrix of all these gives that of the poisoned rows for every u. An
aggregator that uses only inner products needs nothing else.

A coordinate-wise last stage runs on a fixed sample of SAMPLE coordinates, after exact weights. Any other aggregator
runs on the sample alone. The search does not change the aggregator's state, which is passed in as `state`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from byzflow.engine.execute import extra_vectors
from byzflow.engine.extras import check_stage, extras_for
from byzflow.engine.passes import column_pass, combine_pass, gram_pass
from byzflow.engine.walk import RowsWalk, Walk, weights_of
from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.layout import Flat
from byzflow.operators import (
    Attack,
    CoordinateWise,
    Mixing,
    Operator,
    RowsOperator,
    keywords,
    seeded,
)
from byzflow.registry.spec import parse_rule
from byzflow.rows import AnyRows, Mixed, Rows, saturated
from byzflow_attacks.directions import length

SAMPLE = 1 << 10  # coordinates on which column rules are judged
PEAKS = 5  # that are narrowed down at a time
Search = Generator[Tensor, Sequence[float], Tensor]
"""Yields the weights of rows to try, (rows, known), and is sent their damages. Returns the weights of the best row."""


@dataclass(frozen=True)
class Fitted(Attack, RowsOperator):
    """Base class of attacks that search for the vector that harms a known aggregator most. All f attackers send it."""

    def produce(
        self,
        rows: AnyRows,
        *,
        against: str | Operator | None = None,
        against_state: Mapping[str, Any] | None = None,
    ) -> list[Flat]:
        """Return one vector for all attackers.

        `against` is the attacked aggregator, as a string or an operator, and `against_state` is its state.
        """
        if not self.f:
            return []
        (found,) = self._found([Candidates(rows, self.beside(rows), self.f, against, against_state)])
        return found

    def each(self, problems: Sequence[Any], *, against: str | Operator | None = None, **extras: Any) -> list[Any]:
        """Return the f rows for each of these problems, whose searches go on side by side."""
        if extras or not self.f:
            return super().each(problems, against=against, **extras)
        given = [Rows.of(rows) for rows in problems]
        found = self._found([Candidates(rows, self.beside(rows), self.f, against) for rows in given])
        return [rows.layout.restore_all(each * self.f) for rows, each in zip(given, found, strict=True)]

    def _found(self, candidates: Sequence[Candidates]) -> list[list[Flat]]:
        """Return the most harmful vector of each, of the same aggregator."""
        searches = [self.worst(each) for each in candidates]
        best: list[Tensor | None] = [None] * len(searches)
        told: dict[int, Sequence[float] | None] = dict.fromkeys(range(len(searches)))
        while told:
            asked = {}
            for k, values in told.items():
                try:
                    asked[k] = searches[k].send(values)  # type: ignore[arg-type]  # None starts it
                except StopIteration as end:
                    best[k] = end.value
            told = dict(zip(asked, damages([(candidates[k], rows) for k, rows in asked.items()]), strict=True))
        return [each.answers(weights) for each, weights in zip(candidates, best, strict=True) if weights is not None]

    def beside(self, rows: AnyRows) -> list[Rows]:
        """Return vectors that the search may use besides the honest rows."""
        return []

    def worst(self, candidates: Candidates) -> Search:
        """Search the most harmful vector."""
        raise NotImplementedError


class Candidates:
    """Candidates for f equal malicious rows beside h honest ones, and their effect on an aggregator."""

    def __init__(
        self,
        rows: AnyRows,
        vectors: Sequence[Rows],
        f: int,
        against: str | Operator | None,
        state: Mapping[str, Any] | None = None,
    ) -> None:
        """Measure all rows and vectors once.

        `vectors` become points h, h + 1, ... of the weights. `state` has the extras of the aggregator's call.
        """
        self.rows, self.vectors, self.f = rows, list(vectors), f
        self.n = rows.n + f
        self.defence = defender(against, f)
        self.defence.check(self.n)
        self.state = {name: value for name, value in (state or {}).items() if value is not None}
        for name in self.state.keys() - self.defence.accepts:
            raise ExtraError(f"{self.defence} does not take {name!r}")
        self.remembered = extra_vectors(self.defence, rows, self.state, self.n)
        inner, _ = gram_pass(rows, [*self.vectors, *self.remembered.values()])
        self.counts = {name: each.n for name, each in self.remembered.items()}
        self.gram = Gram(inner, rows.n, {"vectors": len(self.vectors), **self.counts})
        self.known = rows.n + len(self.vectors)  # points that a candidate may stand on
        self.mean = torch.zeros(self.known, dtype=torch.float64)
        self.mean[: rows.n] = 1 / rows.n
        self.spread = float(self.gram.squared_distances_to(self.mean).mean().sqrt())
        self._extras = extras_for(self.defence, self.state, range(self.n), self.n)

    @property
    def stages(self) -> tuple[Operator, ...]:
        """The stages of the aggregator."""
        return self.defence.parts

    @property
    def weighed(self) -> bool:
        """Whether the aggregator's weights follow from the Gram matrix."""
        mixing = [stage for stage in self.stages if isinstance(stage, Mixing)]
        rest = self.stages[len(mixing) :]
        return not any(stage.pivots for stage in mixing) and all(isinstance(s, CoordinateWise) for s in rest)

    def vector(self, index: int) -> Tensor:
        """Return the weights of one of the vectors."""
        weights = torch.zeros(self.known, dtype=torch.float64)
        weights[self.rows.n + index] = 1
        return weights

    def unit(self, slope: Tensor) -> float:
        """Return the u for which u slope is as long as the honest rows' spread (RMS); inf for a zero slope."""
        norm = length(self.gram, slope)
        return self.spread / norm if norm > 0 else torch.inf

    def answers(self, weights: Tensor) -> list[Flat]:
        """Return the row with these weights, in the form that attacks return."""
        mixed = Mixed([self.rows, *self.vectors], weights.unsqueeze(0))
        return combine_pass(mixed)

    def poisoned(self, weights: Tensor) -> Gram:
        """Return the Gram matrix of the honest rows, f rows of these weights, and the aggregator's stored vectors."""
        h = self.rows.n
        honest = torch.eye(h, self.known, dtype=torch.float64)
        small = self.gram.mixed(torch.cat([honest, weights.unsqueeze(0)]))
        rest = range(h + 1 + len(self.vectors), small.origin + 1)
        index = torch.tensor([*range(h), *[h] * self.f, *rest])  # the f rows are equal to the last bit
        every = torch.cat([honest, weights.expand(self.f, -1)])
        source = Mixed([self.rows, *self.vectors], every)
        return Gram(small.inner[index][:, index], self.n, self.counts, source=source)

    def mixing(self, gram: Gram) -> Tensor | None:
        """Return the (m, p - 1) weights of the aggregator on the poisoned rows; None if it starts coordinate-wise."""
        assert gram.source is not None
        walk = RowsWalk(gram, None, [gram.source, *self.remembered.values()], self.counts)
        walk.through(self.stages, lambda stage: weights_of(stage, walk.measured(), self._extras, self.n))
        return None if walk.mixing is None else torch.from_numpy(walk.mixing)

    def damage(self, weights: Tensor) -> float:
        """Return the distance from the aggregator's result to the honest mean.

        If the last stage is coordinate-wise, the distance is measured on the sample.
        """
        if not self.weighed:
            return self._on_sample(self._everything, weights)
        gram = self.poisoned(weights)
        mixing = self.mixing(gram)
        if isinstance(self.stages[-1], CoordinateWise):
            return self._on_sample(lambda x, _: self._ranked(x if mixing is None else mixing @ x), weights)
        assert mixing is not None
        mean = torch.zeros_like(mixing[0])
        mean[: self.rows.n] = 1 / self.rows.n
        return length(gram, mixing[0] - mean)

    def selected(self, weights: Tensor) -> bool | None:
        """Return whether the aggregator selects as many of the f malicious rows as it can.

        Return None if its weights do not show this: it ranks coordinates, or does not follow from the Gram matrix.
        """
        if not self.weighed or not isinstance(self.stages[-1], Mixing):
            return None
        mixing = self.mixing(self.poisoned(weights))
        assert mixing is not None
        taken = (mixing[:, : self.n] != 0).any(0)
        return int(taken[self.rows.n :].sum()) == min(self.f, int(taken.sum()))

    def strongest(self, start: Tensor, slope: Tensor, limit: float) -> Search:
        """Search the weights of `start + u slope`, 0 <= u <= limit units.

        The best u is the largest at which the rows are selected, or else the most harmful one.
        An aggregator that takes the rows even at the limit does not select. There, too, the harm decides.
        """
        reach = limit * self.unit(slope)
        if not 0 < reach < torch.inf:
            return start
        if self.selected(start + reach * slope) is False:
            u = largest(lambda u: self.selected(start + u * slope) is True, reach)
        else:
            u = yield from most(lambda u: start + u * slope, 0, reach, self.unit(slope))
        return start + u * slope

    def _taken(self, stage: Operator, method: str) -> dict[str, Any]:
        names = keywords(type(stage), method) - stage.vector_names
        return {name: value for name, value in self._extras.items() if name in names}

    def _distances(self, lines: Tensor) -> list[float]:
        """Return the distance of each result to the honest mean, from the rows (problems, m, known) that are ranked."""
        x = lines.transpose(0, 1).flatten(0, 1) @ self._points  # the problems side by side
        result = self._ranked(x.view(lines.shape[1], -1)).view(len(lines), -1)
        found: list[float] = torch.linalg.vector_norm(result - self._middle, dim=1).tolist()
        return found

    def _ranked(self, x: Tensor) -> Tensor:
        last = self.stages[-1]
        assert isinstance(last, CoordinateWise)
        check_stage(last, self._extras, len(x), self.n)
        if extras := self._taken(last, "columns"):
            return last.columns(x, **extras)
        ((answer,),), _ = column_pass(Rows.of(x), last.columns, rule=last.rule(len(x)))
        return answer

    def _everything(self, x: Tensor, remembered: Sequence[Tensor]) -> Tensor:
        """Return the result of the whole aggregator on the sample."""
        extras: dict[str, Any] = {
            name: list(values) if name in self.defence.memories else values[0]
            for name, values in zip(self.remembered, remembered, strict=True)
        }
        result: Tensor = self.defence(x[: self.n], **{**self.state, **extras})
        return result

    @cached_property
    def _sample(self) -> list[Tensor]:
        """Return some coordinates of the honest rows, of the vectors, and of the aggregator's memory."""
        places = sample_places(self.rows.layout.d)
        return [saturated(part.pick(places)).cpu() for part in (self.rows, *self.vectors, *self.remembered.values())]

    @cached_property
    def _points(self) -> Tensor:
        """Return the sample of the honest rows and of the vectors, (known, coordinates)."""
        return torch.cat(self._sample[: 1 + len(self.vectors)])

    @cached_property
    def _middle(self) -> Tensor:
        """Return the sample of the honest mean."""
        return self._sample[0].mean(0)

    def _on_sample(self, defence: Callable[[Tensor, Sequence[Tensor]], Tensor], weights: Tensor) -> float:
        honest, rest = self._sample[0], self._sample[1 + len(self.vectors) :]
        row = weights @ self._points
        poisoned = torch.cat([honest, row.expand(self.f, -1), *rest])
        return float(torch.linalg.vector_norm(defence(poisoned, rest) - self._middle))


def damages(asked: Sequence[tuple[Candidates, Tensor]]) -> list[list[float]]:
    """Return the damage of each of these rows, (rows, known), to one aggregator.

    All of them are one stack of problems, if the aggregator takes one.
    """
    if not asked:
        return []
    one = asked[0][0]
    mixing = [stage for stage in one.stages if isinstance(stage, Mixing)]
    stacks = all(vars(type(each)).get("stackable", False) and not one._taken(each, "weights") for each in mixing)
    if not one.weighed or one.remembered or not stacks:
        return [[each.damage(row) for row in rows] for each, rows in asked]
    h, sizes, weights = one.rows.n, [len(rows) for _, rows in asked], torch.cat([rows for _, rows in asked])
    honest = torch.eye(h, one.known, dtype=torch.float64).expand(len(weights), -1, -1)
    inner = torch.cat([each.gram.inner.expand(len(rows), -1, -1) for each, rows in asked])
    small = Gram(inner, h, one.gram.vectors).mixed(torch.cat([honest, weights.unsqueeze(1)], 1)).inner
    index = torch.tensor([*range(h), *[h] * one.f, small.shape[-1] - 1])
    whole = Gram(small[:, index][:, :, index], one.n)
    walk = Walk(whole)
    walk.through(mixing, lambda stage: weights_of(stage, walk.gram))
    if isinstance(one.stages[-1], CoordinateWise):
        lines = torch.cat([honest, weights.unsqueeze(1).expand(-1, one.f, -1)], 1)
        lines = lines if walk.mixing is None else torch.from_numpy(walk.mixing) @ lines
        return [each._distances(own) for (each, _), own in zip(asked, torch.split(lines, sizes), strict=True)]
    assert walk.mixing is not None
    away = torch.from_numpy(walk.mixing[:, 0].copy())
    away[:, :h] -= 1 / h
    points = torch.cat([away, -away.sum(1, keepdim=True)], 1)
    squares = (points.unsqueeze(1) @ whole.inner @ points.unsqueeze(2)).flatten()
    return [each.tolist() for each in torch.split(squares.clamp(min=0).sqrt(), sizes)]


def defender(against: str | Operator | None, f: int) -> Operator:
    """Return the attacked aggregator. Raises ExtraError if none is given."""
    if against is None:
        raise ExtraError("the attack is made against a defence: pass against=..., such as 'nnm | trimmed_mean'")
    return parse_rule(against, f)


def sample_places(d: int) -> Tensor:
    """Return the coordinates of the sample, in order; all of them if there are few."""
    if d <= SAMPLE:
        return torch.arange(d)
    return torch.randint(d, (SAMPLE,), generator=seeded(0, "sample", 0)).sort().values


def most(
    rows_at: Callable[[Tensor], Tensor], low: float, high: float, unit: float, evaluations: int = 200
) -> Generator[Tensor, Sequence[float], float]:
    """Search [low, high] for the place at which a value is largest, with this number of evaluations.

    The first places are closer together near 0. The next ones are around the best places so far. Of equally good
    places, up to a factor of 1e-9, the result is the nearest to 0, and of two such the positive one. This generator
    yields `rows_at(places)`, with places (k, 1), and expects their values from `send`.
    """
    reach: float = max(abs(low), abs(high))
    unit = min(unit, reach)
    finest = unit / 32 if unit > 0 else reach / 1000
    steps = torch.logspace(0, 1, evaluations * 3 // 10, base=reach / finest, dtype=torch.float64)
    magnitudes = [finest * float(step) for step in steps]
    even = torch.linspace(low, high, evaluations // 10, dtype=torch.float64).tolist()
    grid = {low, high, *even, *(u for m in magnitudes for u in (m, -m) if low <= u <= high)}

    values: dict[float, float] = {}
    wanted = sorted(grid)
    while wanted:
        values |= zip(wanted, (yield rows_at(torch.tensor(wanted, dtype=torch.float64)[:, None])), strict=True)
        places = sorted(values)
        heights = [values[u] for u in places]
        padded = [-torch.inf, *heights, -torch.inf]
        tops = [i for i, v in enumerate(heights) if v >= max(padded[i], padded[i + 2])]
        tops = sorted(tops, key=lambda i: -heights[i])[:PEAKS]
        pairs = [(i, j) for i in tops for j in (i - 1, i + 1) if 0 <= j < len(places)]
        between = {(places[i] + places[j]) / 2 for i, j in pairs} - values.keys()
        wanted = sorted(between)[: max(0, evaluations - len(values))]
    best = max(values.values())
    ties: list[float] = [u for u, v in values.items() if v >= best - 1e-9 * abs(best)]
    return min(ties, key=lambda u: (u < 0, abs(u)))


def largest(holds: Callable[[float], bool], high: float, tolerance: float = 1e-5) -> float:
    """Return the largest u in [0, high] for which `holds` is true, to a relative tolerance; 0 if none is found."""
    low, least = high, high * 1e-6
    while not holds(low):
        high, low = low, low / 1.25
        if low < least:
            return 0.0
    while high - low > tolerance * high:
        middle = (low + high) / 2
        low, high = (middle, high) if holds(middle) else (low, middle)
    return low
