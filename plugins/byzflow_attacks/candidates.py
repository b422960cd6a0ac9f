"""Vectors that attackers could send, and the aggregator's result for each, without another pass over the rows.

A candidate is f equal rows `start + u slope`. Start and slope are combinations of the honest rows and of a few vectors,
such as their standard deviation. One Gram matrix of all these gives that of the poisoned rows for every u. An
aggregator that uses only inner products needs nothing else.

A coordinate-wise last stage runs on a fixed sample of coordinates, after exact weights. Any other aggregator
runs on the sample alone, which keeps its layers, or on whole rows if it needs weight matrices or has fences.
The search does not change the aggregator's state, which is passed in as `state`.

Attackers that do not know the samples behind `server_loss` use the distance to the honest mean in its place.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from byzflow import passes
from byzflow.errors import ExtraError
from byzflow.gram import Gram
from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import (
    Attack,
    ClampedMixing,
    CoordinateWise,
    Mixing,
    Operator,
    RowsOperator,
    get_keyword_names,
    param,
    seeded,
)
from byzflow.rows import AnyRows, Mixed, Rows, clamp_to_float64
from byzflow_attacks.directions import compute_combination_norm

NUM_SAMPLED_COORDINATES = 1 << 10
NUM_REFINED_PEAKS = 5  # maxima that are refined at a time
NUM_REFINEMENTS, NUM_PARENTS = 3, 2  # of `search_by_variation`


@dataclass(frozen=True)
class SearchingAttack(Attack, RowsOperator):
    """Base class of attacks that search for the vector that harms a known aggregator most. All f attackers send it."""

    knows_samples: bool = param(
        "whether the attackers can compute the server's loss, as loss_selection does", False, kw_only=True
    )

    @create_on_cpu
    def produce(
        self, rows: AnyRows, *, against: str | Operator | None = None, against_state: Mapping[str, Any] | None = None
    ) -> list[Flat]:
        """Return one vector for all attackers.

        `against` is the attacked aggregator, as a string or an operator, and `against_state` is its state.
        """
        if not self.f:
            return []
        candidates = Candidates(
            rows, self.compute_extra_vectors(rows), self.f, against, against_state, knows_samples=self.knows_samples
        )
        return candidates.build_attack_vector(self.search_worst_vector(candidates))

    def compute_extra_vectors(self, rows: AnyRows) -> list[Rows]:
        """Return vectors that the search may use besides the honest rows."""
        return []

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Return the weights of the most harmful vector, (num_points,)."""
        raise NotImplementedError


class Candidates:
    """Candidates for f equal malicious rows beside h honest ones, and their effect on an aggregator."""

    target = 1.0
    """The damage is the result's distance to this multiple of the honest mean."""
    direction: Tensor | None = None
    """The weights of a direction, (num_points,). With it, the damage is the result's inner product with that one."""

    def __init__(
        self,
        rows: AnyRows,
        vectors: Sequence[Rows],
        f: int,
        against: str | Operator | None,
        state: Mapping[str, Any] | None = None,
        *,
        knows_samples: bool = False,
    ) -> None:
        """Measure all rows and vectors once.

        `vectors` become points h, h + 1, ... of the weights. `state` has the extras of the aggregator's call.
        """
        self.rows, self.vectors, self.f = rows, list(vectors), f
        self.n = rows.n + f
        self.aggregator = parse_target_aggregator(against, f)
        self.aggregator.check(self.n)
        self.state = select_known_state(self.aggregator, state, knows_samples)
        self.state_vectors = passes.collect_extra_vectors(self.aggregator, rows, self.state, self.n)
        inner, _ = passes.compute_inner_products(rows, [*self.vectors, *self.state_vectors.values()])
        self.counts = {name: vector.n for name, vector in self.state_vectors.items()}
        self.gram = Gram(inner, rows.n, {"vectors": len(self.vectors), **self.counts})
        self.num_points = rows.n + len(self.vectors)  # number of points that a candidate combines
        self.mean = torch.zeros(self.num_points, dtype=torch.float64)
        self.mean[: rows.n] = 1 / rows.n
        self.spread = float(self.gram.squared_distances_to(self.mean).mean().sqrt())
        self._extras = passes.select_extras(self.aggregator, self.state, range(self.n), self.n)

    @property
    def stages(self) -> tuple[Operator, ...]:
        return self.aggregator.parts

    @property
    def is_gram_based(self) -> bool:
        """Whether the aggregator's weights follow from the Gram matrix."""
        mixing = [stage for stage in self.stages if isinstance(stage, Mixing)]
        rest = self.stages[len(mixing) :]
        return not any(stage.pivots for stage in mixing) and all(isinstance(s, CoordinateWise) for s in rest)

    def build_vector_weights(self, index: int) -> Tensor:
        """Return the weights of one of the vectors."""
        weights = torch.zeros(self.num_points, dtype=torch.float64)
        weights[self.rows.n + index] = 1
        return weights

    def compute_unit_step(self, direction: Tensor) -> float:
        """Return the u for which u direction is as long as the honest rows' spread (RMS); inf for a zero direction."""
        norm = compute_combination_norm(self.gram, direction)
        return self.spread / norm if norm > 0 else torch.inf

    def build_attack_vector(self, weights: Tensor) -> list[Flat]:
        """Return the row with these weights, in the form that attacks return."""
        mixed = Mixed([self.rows, *self.vectors], weights.unsqueeze(0))
        return passes.materialize_rows(mixed)

    def _build_poisoned_gram(self, weights: Tensor) -> Gram:
        """Return the Gram matrix of the honest rows, f rows of these weights, and the aggregator's stored vectors."""
        h = self.rows.n
        honest = torch.eye(h, self.num_points, dtype=torch.float64)
        small = self.gram.mixed(torch.cat([honest, weights.unsqueeze(0)]))
        rest = range(h + 1 + len(self.vectors), small.origin + 1)
        index = torch.tensor([*range(h), *[h] * self.f, *rest])  # the f rows are equal to the last bit
        return Gram(small.inner[index][:, index], self.n, self.counts, source=self._mix_poisoned_rows(weights))

    def _mix_poisoned_rows(self, weights: Tensor) -> Mixed:
        """Return the honest rows and f rows of these weights, which are computed when they are read."""
        honest = torch.eye(self.rows.n, self.num_points, dtype=torch.float64)
        return Mixed([self.rows, *self.vectors], torch.cat([honest, weights.expand(self.f, -1)]))

    def _compute_aggregator_weights(self, gram: Gram) -> Tensor | None:
        """Return the (m, p - 1) weights of the aggregator on the poisoned rows; None if it starts coordinate-wise."""
        assert gram.source is not None
        walk = passes.RowsChainMixer(gram, None, [gram.source, *self.state_vectors.values()], self.counts)
        walk.apply_stages(
            self.stages,
            lambda stage: passes.compute_stage_weights(stage, walk.update_gram(), self._extras, self.n),
            extras=self._extras,
        )
        return None if walk.mixing is None else torch.from_numpy(walk.mixing)

    def measure_damages(self, weights: Tensor) -> list[float]:
        """Return the damage of each candidate, (k, num_points). They are one stack, if the aggregator takes one."""
        mixing = [stage for stage in self.stages if isinstance(stage, Mixing)]
        is_stackable = all(
            vars(type(stage)).get("stackable", False) and not self._select_stage_extras(stage, "weights")
            for stage in mixing
        )
        if not self.is_gram_based or self.state_vectors or not is_stackable:
            return [self.measure_damage(row) for row in weights]
        h = self.rows.n
        honest = torch.eye(h, self.num_points, dtype=torch.float64).expand(len(weights), -1, -1)
        inner = self.gram.inner.repeat(len(weights), 1, 1)
        small = Gram(inner, h, self.gram.vectors).mixed(torch.cat([honest, weights.unsqueeze(1)], 1)).inner
        index = torch.tensor([*range(h), *[h] * self.f, small.shape[-1] - 1])
        gram = Gram(small[:, index][:, :, index], self.n)
        walk = passes.RowsChainMixer(gram)
        walk.apply_stages(mixing, lambda stage: passes.compute_stage_weights(stage, walk.gram))
        if isinstance(self.stages[-1], CoordinateWise):
            lines = torch.cat([honest, weights.unsqueeze(1).expand(-1, self.f, -1)], 1)
            lines = lines if walk.mixing is None else torch.from_numpy(walk.mixing) @ lines
            return self._measure_sample_damages(lines)
        assert walk.mixing is not None
        deviation = torch.from_numpy(walk.mixing[:, 0].copy())
        if self.direction is not None:
            return self._measure_movements(deviation, weights)
        deviation[:, :h] -= self.target / h
        points = torch.cat([deviation, -deviation.sum(1, keepdim=True)], 1)
        squares = (points.unsqueeze(1) @ gram.inner @ points.unsqueeze(2)).flatten()
        damages: list[float] = squares.clamp(min=0).sqrt().tolist()
        return damages

    def measure_damage(self, weights: Tensor) -> float:
        """Return the distance from the aggregator's result to the target, or its movement along the direction.

        If the last stage is coordinate-wise, the damage is measured on the sample.
        """
        knows_loss = self.aggregator.needs_server_loss and "server_loss" in self.state
        if isinstance(self.stages[-1], ClampedMixing):  # its fences depend on the number of coordinates
            return self._measure_rows(self._build_sent_rows(weights))
        if not self.is_gram_based and (self.aggregator.needs_matrices or knows_loss):
            return self._measure_rows(self._mix_poisoned_rows(weights))  # it cannot run on a sample of coordinates
        if not self.is_gram_based:
            return self._measure_on_sample(self._apply_aggregator, weights)
        gram = self._build_poisoned_gram(weights)
        mixing = self._compute_aggregator_weights(gram)
        if isinstance(self.stages[-1], CoordinateWise):
            return self._measure_on_sample(
                lambda x, _: self._apply_last_stage(x if mixing is None else mixing @ x), weights
            )
        assert mixing is not None
        if self.direction is not None:
            return self._measure_movements(mixing, weights[None])[0]
        mean = torch.zeros_like(mixing[0])
        mean[: self.rows.n] = self.target / self.rows.n
        return compute_combination_norm(gram, mixing[0] - mean)

    def _measure_movements(self, mixings: Tensor, weights: Tensor) -> list[float]:
        """Return the movement along the direction for each candidate, (k, num_points), and the aggregator's weights."""
        assert self.direction is not None
        along = self.gram.products[:, : self.num_points] @ self.direction
        honest = along[: self.rows.n].expand(len(weights), -1)
        malicious = (weights @ along[: self.num_points])[:, None].expand(-1, self.f)
        stored = along[self.num_points :].expand(len(weights), -1)
        points = torch.cat([honest, malicious, stored], 1)
        movements: list[float] = (mixings * points[:, : mixings.shape[1]]).sum(1).tolist()
        return movements

    def is_selected(self, weights: Tensor) -> bool | None:
        """Return whether the aggregator selects as many of the f malicious rows as it can.

        Return None if its weights do not show this: it ranks coordinates, or does not follow from the Gram matrix.
        """
        if not self.is_gram_based or not isinstance(self.stages[-1], Mixing):
            return None
        mixing = self._compute_aggregator_weights(self._build_poisoned_gram(weights))
        assert mixing is not None
        has_weight = (mixing[:, : self.n] != 0).any(0)
        return int(has_weight[self.rows.n :].sum()) == min(self.f, int(has_weight.sum()))

    def search_both_ways(self, start: Tensor, slope: Tensor, limit: float, evaluations: int) -> Tensor:
        """Search the most harmful weights `start + u slope`, |u| <= limit."""
        unit = self.compute_unit_step(slope)
        u = search_maximum(lambda u: self.measure_damages(start + u * slope), -limit, limit, unit, evaluations)
        return start + u * slope

    def search_strongest_step(self, start: Tensor, slope: Tensor, limit: float) -> Tensor:
        """Search the weights of `start + u slope`, 0 <= u <= limit units.

        The best u is the largest at which the rows are selected, or else the most harmful one.
        An aggregator that accepts the rows even at the limit does not select. There, too, the damage decides.
        """
        unit = self.compute_unit_step(slope)
        reach = limit * unit
        if not 0 < reach < torch.inf:
            return start
        if self.is_selected(start + reach * slope) is False:
            u = bisect_largest_true(lambda u: self.is_selected(start + u * slope) is True, reach)
        else:
            u = search_maximum(lambda u: self.measure_damages(start + u * slope), 0, reach, unit)
        return start + u * slope

    def _select_stage_extras(self, stage: Operator, method: str) -> dict[str, Any]:
        names = get_keyword_names(type(stage), method) - stage.vector_names
        return {name: value for name, value in self._extras.items() if name in names}

    def _measure_sample_damages(self, weights: Tensor) -> list[float]:
        """Return the damage of each result. `weights` give the ranked rows, (problems, m, points)."""
        x = weights.transpose(0, 1).flatten(0, 1) @ self._sample_points  # the problems side by side
        result = self._apply_last_stage(x.view(weights.shape[1], -1)).view(len(weights), -1)
        damages: list[float] = self._compute_sample_damage(result).tolist()
        return damages

    def _compute_sample_damage(self, results: Tensor) -> Tensor:
        """Return the damage of results on the sample, (..., coordinates)."""
        if self.direction is not None:
            return results @ (self.direction @ self._sample_points)
        distances: Tensor = torch.linalg.vector_norm(results - self.target * self._sample_mean, dim=-1)
        return distances

    def _apply_last_stage(self, x: Tensor) -> Tensor:
        last = self.stages[-1]
        assert isinstance(last, CoordinateWise)
        passes.check_stage_extras(last, self._extras, len(x), self.n)
        if extras := self._select_stage_extras(last, "columns"):
            return last.columns(x, **extras)
        ((answer,),), _ = passes.reduce_columns(Rows.of(x), last.columns, rule=last.rule(len(x)))
        return answer

    def _apply_aggregator(self, x: Tensor, state_vectors: Sequence[Tensor]) -> Tensor:
        """Return the result of the whole aggregator on the sample."""
        if getattr(self.stages[-1], "by_leaf", False) and len(sizes := self._sample_layer_sizes) > 1:
            rows, *vectors = ([row.split_with_sizes(sizes) for row in part] for part in (x, *state_vectors))
            return torch.cat(self._call_aggregator(rows, vectors))
        result: Tensor = self._call_aggregator(x, state_vectors)
        return result

    def _call_aggregator(self, x: Any, state_vectors: Sequence[Any]) -> Any:
        extras: dict[str, Any] = {
            name: list(values) if name in self.aggregator.memories else values[0]
            for name, values in zip(self.state_vectors, state_vectors, strict=True)
        }
        if self.aggregator.needs_server_loss:  # the attacker does not know it
            extras["server_loss"] = lambda result: torch.linalg.vector_norm(result - self._sample_mean)
        return self.aggregator(x[: self.n], **{**self.state, **extras})

    @cached_property
    def _sample_layer_sizes(self) -> list[int]:
        """Return the number of sampled coordinates in each layer that has some."""
        layout = self.rows.layout
        return [len(indices) for _, indices, _ in layout.places(_sample_coordinate_indices(layout.d))]

    def _measure_rows(self, poisoned: AnyRows) -> float:
        """Return the damage of these whole rows. An attacker that lacks the server's loss guesses it."""
        guess = {"server_loss": self._compute_distance_to_mean} if self.aggregator.needs_server_loss else {}
        result = self.aggregator(poisoned, **{**guess, **self.state})
        if self.direction is None:
            return self._compute_distance_to_mean(result, self.target)
        inner, _ = passes.compute_inner_products(self.rows.vector("result", result), [self._whole_direction])
        return float(Gram(inner, 1, {"direction": 1}).products[0, 1])

    def _build_sent_rows(self, weights: Tensor) -> Rows:
        """Return the honest rows and f rows of these weights, all in memory, where the kernels are fast."""
        sent = self.build_attack_vector(weights)
        return Rows((*self._stored_honest_rows.sources, *sent * self.f), self.rows.layout)

    @cached_property
    def _stored_honest_rows(self) -> Rows:
        if isinstance(self.rows, Rows):
            return self.rows
        return Rows(tuple(passes.materialize_rows(self.rows)), self.rows.layout)

    def _compute_distance_to_mean(self, result: Any, multiple: float = 1.0) -> float:
        inner, _ = passes.compute_inner_products(self.rows.vector("result", result), [self._whole_mean])
        difference = torch.tensor([1.0, -multiple], dtype=torch.float64)
        return compute_combination_norm(Gram(inner, 1, {"mean": 1}), difference)

    @cached_property
    def _whole_mean(self) -> Rows:
        return Rows((self.build_attack_vector(self.mean)[0],), self.rows.layout)

    @cached_property
    def _whole_direction(self) -> Rows:
        assert self.direction is not None
        return Rows((self.build_attack_vector(self.direction)[0],), self.rows.layout)

    @cached_property
    def _sample_parts(self) -> list[Tensor]:
        """Return some coordinates of the honest rows, of the vectors, and of the aggregator's memory."""
        indices = _sample_coordinate_indices(self.rows.layout.d)
        parts = self.rows, *self.vectors, *self.state_vectors.values()
        return [clamp_to_float64(part.pick(indices)).cpu() for part in parts]

    @cached_property
    def _sample_points(self) -> Tensor:
        """Return the sample of the honest rows and of the vectors, (known, coordinates)."""
        return torch.cat(self._sample_parts[: 1 + len(self.vectors)])

    @cached_property
    def _sample_mean(self) -> Tensor:
        return self._sample_parts[0].mean(0)

    def _measure_on_sample(self, aggregate: Callable[[Tensor, Sequence[Tensor]], Tensor], weights: Tensor) -> float:
        honest, rest = self._sample_parts[0], self._sample_parts[1 + len(self.vectors) :]
        row = weights @ self._sample_points
        poisoned = torch.cat([honest, row.expand(self.f, -1), *rest])
        return float(self._compute_sample_damage(aggregate(poisoned, rest)))


def select_known_state(aggregator: Operator, state: Mapping[str, Any] | None, knows_samples: bool) -> dict[str, Any]:
    """Return the extras of the aggregator's call that the attackers know. Raises ExtraError for invalid ones."""
    known = {name: value for name, value in (state or {}).items() if value is not None}
    if aggregator.needs_server_loss and not knows_samples:
        known.pop("server_loss", None)
    elif aggregator.needs_server_loss and "server_loss" not in known:
        raise ExtraError(f"knows_samples needs the server_loss of {aggregator} in against_state: remove it here")
    for name in known.keys() - aggregator.accepts:
        raise ExtraError(f"{aggregator} does not accept {name!r}")
    return known


def parse_target_aggregator(against: str | Operator | None, f: int) -> Operator:
    """Return the attacked aggregator. Raises ExtraError if none is given."""
    if against is None:
        raise ExtraError("the attack needs the aggregator to attack: pass against=..., such as 'nnm | trimmed_mean'")
    return passes.parse_aggregator(against, f)


def _sample_coordinate_indices(d: int) -> Tensor:
    """Return the coordinates of the sample, in order; all of them if there are few."""
    if d <= NUM_SAMPLED_COORDINATES:
        return torch.arange(d)
    return torch.randint(d, (NUM_SAMPLED_COORDINATES,), generator=seeded(0, "sample", 0)).sort().values


def search_maximum(
    values_at: Callable[[Tensor], Sequence[float]], low: float, high: float, unit: float, evaluations: int = 200
) -> float:
    """Search [low, high] for the position at which a value is largest, with this number of evaluations.

    The first positions are closer together near 0. The next ones are around the best so far. Of equally good positions,
    up to a factor of 1e-9, the result is the nearest to 0, and of two such the positive one. `values_at` gets
    several positions at a time, (k, 1).
    """
    reach: float = max(abs(low), abs(high))
    unit = min(unit, reach)
    finest = unit / 32 if unit > 0 else reach / 1000
    steps = torch.logspace(0, 1, evaluations * 3 // 10, base=reach / finest, dtype=torch.float64)
    magnitudes = [finest * float(step) for step in steps]
    even = torch.linspace(low, high, evaluations // 10, dtype=torch.float64).tolist()
    grid = {low, high, *even, *(u for m in magnitudes for u in (m, -m) if low <= u <= high)}

    values: dict[float, float] = {}
    pending = sorted(grid)
    while pending:
        values |= zip(pending, values_at(torch.tensor(pending, dtype=torch.float64)[:, None]), strict=True)
        positions = sorted(values)
        heights = [values[u] for u in positions]
        padded = [-torch.inf, *heights, -torch.inf]
        peaks = [i for i, v in enumerate(heights) if v >= max(padded[i], padded[i + 2])]
        peaks = sorted(peaks, key=lambda i: -heights[i])[:NUM_REFINED_PEAKS]
        pairs = [(i, j) for i in peaks for j in (i - 1, i + 1) if 0 <= j < len(positions)]
        midpoints = {(positions[i] + positions[j]) / 2 for i, j in pairs} - values.keys()
        pending = sorted(midpoints)[: max(0, evaluations - len(values))]
    best = max(values.values())
    ties: list[float] = [u for u, v in values.items() if v >= best - 1e-9 * abs(best)]
    return min(ties, key=lambda u: (u < 0, abs(u)))


def search_by_variation(
    damages_at: Callable[[Tensor], list[float]], tries: Tensor, vary: Callable[[Tensor, float], Tensor], count: int
) -> Tensor:
    """Return the most harmful try. Each refinement adds `count` by `vary(best ones, step)`, and halves the step."""
    damages = damages_at(tries)
    for refinement in range(NUM_REFINEMENTS):
        parents = tries[_rank_damages(damages)[torch.arange(count) % NUM_PARENTS]]
        children = vary(parents, 0.5**refinement)
        tries = torch.cat([tries, children])
        damages += damages_at(children)
    return tries[_rank_damages(damages)[0]]


def _rank_damages(damages: list[float]) -> Tensor:
    """Return the places of the damages, the largest first and NaN last."""
    return torch.tensor(damages, dtype=torch.float64).nan_to_num(-torch.inf).argsort(descending=True, stable=True)


def bisect_largest_true(predicate: Callable[[float], bool], high: float, tolerance: float = 1e-5) -> float:
    """Return the largest u in [0, high] for which `predicate` is true, to a relative tolerance; 0 if none is found."""
    low, minimum = high, high * 1e-6
    while not predicate(low):
        high, low = low, low / 1.25
        if low < minimum:
            return 0.0
    while high - low > tolerance * high:
        middle = (low + high) / 2
        low, high = (middle, high) if predicate(middle) else (low, middle)
    return low
