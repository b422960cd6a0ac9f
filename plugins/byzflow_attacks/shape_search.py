"""An attack that searches the shape and the norm of its update on the attacked aggregator."""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from functools import cached_property
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow import Aggregation, passes
from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Nonfinite, Operator, RowsOperator, Step, param
from byzflow.poisoning import CourseAttack
from byzflow.rows import AnyRows, Rows
from byzflow_attacks.candidates import parse_target_aggregator, select_known_state

FLATTENED_SHARES = (0.0, 0.01, 0.05, 0.25, 1.0)
"""The shares of a direction's largest coordinates that are clipped to one magnitude: from none to only signs."""
SIGNS = len(FLATTENED_SHARES) - 1
MIN_LEVEL, MAX_LEVEL = -6, 10
FIRST_ROUND_FACTOR = 5
QUANTILE_COORDINATES = 4000
# Rounding errors must not steer the search.
TIE_TOLERANCE = 1e-5


@dataclass(frozen=True)
class _Shape:
    """One update to try."""

    flatness: int
    """The index in FLATTENED_SHARES."""
    level: int
    """The push has sqrt(2)^level times the median honest norm."""
    adds_mean: bool
    is_clipped: bool
    """Whether each coordinate is clipped to the honest range."""

    def list_neighbours(self) -> list[_Shape]:
        return [
            replace(self, level=min(self.level + 1, MAX_LEVEL)),
            replace(self, flatness=max(self.flatness - 1, 0)),
            replace(self, adds_mean=not self.adds_mean),
            replace(self, level=max(self.level - 1, MIN_LEVEL)),
            replace(self, flatness=min(self.flatness + 1, SIGNS)),
            replace(self, is_clipped=not self.is_clipped),
        ]


FIRST_SHAPES = (
    _Shape(2, 0, False, False),
    _Shape(SIGNS, 0, False, False),
    _Shape(SIGNS, 6, False, True),
    _Shape(0, -2, True, False),
)


@dataclass(frozen=True)
class ShapeSearch(CourseAttack, RowsOperator):
    """Send the update whose shape and norm move the result of `against` farthest along a harmful direction.

    The search is byzflow's own, and aims at aggregators that clip coordinates. It flattens the direction, up to its
    signs, scales it, adds the honest mean or not, and clips it to the honest range or not. Each candidate runs through
    the whole aggregator, and the attack holds a copy of the honest updates.

    The direction opposes the recent honest means, unless you pass the vector `direction`. If the participants send
    models, pass the one from which they started as `origin`. Pass `against` and `against_state` as for opt_alie.
    With the state of `explain`, the next call goes on from the best candidate.
    """

    name: ClassVar[str] = "shape_search"
    vectors: ClassVar[tuple[str, ...]] = ("course", "direction", "origin")
    memory: float = param("decay of the attack direction, per round", 0.7, ge=0, lt=1)
    evaluations: int = param("number of updates to try in a round; five times as many in the first", 7, ge=2, le=1000)
    knows_samples: bool = param("whether the attackers can compute the server's loss", False, kw_only=True)

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return the result. `produce` records its progress in a copy of `search`, which `remember` returns."""
        extras["search"] = dict(extras.get("search") or {})
        return super().run(rows, nonfinite=nonfinite, audit=audit, own=own, **extras)

    @create_on_cpu
    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the course and the best candidate."""
        search = dict(step.extras.get("search") or {})
        if "course" not in search:
            return {"search": search}
        return {"course": step.rows.layout.restore(search.pop("course")), "search": search}

    @create_on_cpu
    def produce(
        self,
        rows: AnyRows,
        *,
        against: str | Operator | None = None,
        against_state: Mapping[str, Any] | None = None,
        course: Rows | None = None,
        direction: Rows | None = None,
        origin: Rows | None = None,
        search: dict[str, Any] | None = None,
    ) -> list[Flat]:
        """Return one vector for all attackers."""
        search = {} if search is None else search
        updates = _Updates(rows, origin)
        if direction is None:
            goal = -_normalize(updates.mean)
            if course is not None:
                goal += self.memory * _flatten(course)[0]
            search["course"] = updates.split_vector(goal)
        else:
            goal = _flatten(direction)[0]
        if not self.f:
            return []
        aggregator = parse_target_aggregator(against, self.f)
        state = select_known_state(aggregator, against_state, self.knows_samples)
        if aggregator.needs_server_loss:
            state.setdefault("server_loss", updates.compute_distance_to_mean)
        trials = _Trials(updates, _normalize(goal), aggregator, state, self.f)
        self._climb(trials, search)
        return [trials.best_row]

    def _climb(self, trials: _Trials, search: dict[str, Any]) -> None:
        """Try the neighbours of the best shape in turn, and update `search`. A successful move is repeated."""
        budget = self.evaluations
        if "level" in search:
            trials.try_shape(_Shape(*(search[field.name] for field in fields(_Shape))))
        else:
            budget *= FIRST_ROUND_FACTOR
            for shape in FIRST_SHAPES:
                trials.try_shape(shape)
        move = search.get("move", 0)
        for _ in range(budget - len(trials.tried)):
            neighbours = trials.best.list_neighbours()
            moves = [*range(move, len(neighbours)), *range(move)]
            untried = [index for index in moves if neighbours[index] not in trials.tried]
            if not untried:
                break
            move = untried[0]
            if not trials.try_shape(neighbours[move]):
                move += 1
        search.update(asdict(trials.best), move=move)


class _Updates:
    """The honest rows, and their differences to the origin as flat vectors."""

    def __init__(self, rows: AnyRows, origin: Rows | None) -> None:
        self.rows = rows if isinstance(rows, Rows) else Rows(tuple(passes.materialize_rows(rows)), rows.layout)
        self.values = _flatten(self.rows)
        self.origin = None if origin is None else _flatten(origin)[0]
        if self.origin is not None:
            self.values -= self.origin
        self.mean = self.values.mean(0)
        self.norm = float(self.values.norm(dim=1).median())

    @cached_property
    def limits(self) -> tuple[Tensor, Tensor]:
        return self.values.amin(0), self.values.amax(0)

    def split_vector(self, vector: Tensor) -> Flat:
        leaves = self.rows.layout.leaves
        parts = vector.split_with_sizes([leaf.numel for leaf in leaves])
        return [part.to(leaf.dtype).nan_to_num() for part, leaf in zip(parts, leaves, strict=True)]

    def read_result(self, result: Any) -> Tensor:
        vector = _flatten(self.rows.vector("result", result))[0]
        return vector if self.origin is None else vector - self.origin

    def compute_distance_to_mean(self, result: Any) -> float:
        return float(self.read_result(result).dist(self.mean))


class _Trials:
    """Tries shapes on the aggregator, and keeps the most harmful one."""

    def __init__(self, updates: _Updates, goal: Tensor, aggregator: Operator, state: Mapping[str, Any], f: int) -> None:
        self.updates = updates
        self.goal = goal
        self.aggregator = aggregator
        self.state = state
        self.f = f
        self.tried: set[_Shape] = set()
        self.best = FIRST_SHAPES[0]
        self.best_row: Flat = []
        self._best_harm = -math.inf
        self._pushes = {0: goal}

    def try_shape(self, shape: _Shape) -> bool:
        """Return whether it is the best so far. In a tie the smaller one wins, so excluded attackers can return."""
        honest, row = self.updates.rows, self._build_row(shape)
        result = self.aggregator(Rows((*honest.sources, *[row] * self.f), honest.layout), **self.state)
        harm = float(self.updates.read_result(result).dot(self.goal).nan_to_num())
        is_better = harm > self._best_harm
        if self.tried and abs(harm - self._best_harm) <= TIE_TOLERANCE * self.updates.norm:
            is_better = shape.level < self.best.level or shape.adds_mean > self.best.adds_mean
        self.tried.add(shape)
        if is_better:
            self.best = shape
            self.best_row = row
            self._best_harm = harm
        return is_better

    def _build_row(self, shape: _Shape) -> Flat:
        if shape.flatness not in self._pushes:
            self._pushes[shape.flatness] = _normalize(self._flatten_goal(shape.flatness))
        update = self._pushes[shape.flatness] * (self.updates.norm * 2 ** (shape.level / 2))
        if shape.adds_mean:
            update += self.updates.mean
        if shape.is_clipped:
            update.clamp_(*self.updates.limits)
        if self.updates.origin is not None:
            update += self.updates.origin
        return self.updates.split_vector(update)

    def _flatten_goal(self, flatness: int) -> Tensor:
        sample = self.goal[:: (len(self.goal) // QUANTILE_COORDINATES) | 1].abs().cpu().numpy()
        magnitudes = sample[sample > 0]
        if flatness == SIGNS or not len(magnitudes):
            return self.goal.sign()
        magnitudes.sort()
        limit = float(magnitudes[-1 - int(FLATTENED_SHARES[flatness] * len(magnitudes))])
        return self.goal.clamp(-limit, limit)


def _flatten(rows: Rows) -> Tensor:
    """Return a copy of the rows, (n, d)."""
    return torch.cat([leaf for source in rows.sources for leaf in source]).to(rows.dtype).view(rows.n, -1)


def _normalize(vector: Tensor) -> Tensor:
    """Return the vector with norm 1, or zeros."""
    scaled = vector / vector.abs().max()  # the squares of a tiny gradient would underflow
    return scaled.div_(scaled.norm()).nan_to_num_(0, 0, 0)
