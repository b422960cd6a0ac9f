"""Attacks that search for the update which moves a known aggregator's result farthest against honest progress."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow import passes
from byzflow.gram import Gram
from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Operator, Step, param, seeded
from byzflow.poisoning import CourseAttack
from byzflow.rows import AnyRows, Mixed, Rows
from byzflow_attacks.candidates import NUM_REFINEMENTS, Candidates, SearchingAttack, search_by_variation

# The unit is the median honest norm. The reach is limited, since a rule without a bound would reward any norm.
MIN_LOG2_PUSH, MAX_LOG2_PUSH = -1.0, 3.0
MAX_REACH = 20.0
FIXED_TAU = 2.0  # one of the first tries is `ipm` with its default


@dataclass(frozen=True)
class UndoingAttack(SearchingAttack, CourseAttack):
    """Base class of attacks that maximise the result's movement along a course, which they keep between rounds."""

    permutation_equivariant: ClassVar[bool] = False
    memory: float = param("decay of the attack direction, per round", 0.7, ge=0, lt=1)
    evaluations: int = param("number of updates to try", 100, ge=20, le=100_000)

    def choose_undone_weights(self, rows: AnyRows, sizes: Tensor | None) -> Tensor:
        """Return the weights (h,) of the update to undo."""
        raise NotImplementedError

    @create_on_cpu
    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the course for the next round."""
        course = self._compute_course(step.rows, step.vectors.get("course"), step.extras.get("sizes"))
        return {"course": course.layout.restore(list(course.sources[0]))}

    def _compute_course(self, rows: AnyRows, earlier: Rows | None, sizes: Tensor | None) -> Rows:
        """Return the running mean of the reversed updates to undo."""
        parts = [rows]
        weights = (self.memory - 1) * self.choose_undone_weights(rows, sizes)
        if earlier is not None:
            parts.append(earlier)
            weights = torch.cat([weights, weights.new_tensor([self.memory])])
        return Rows(tuple(passes.materialize_rows(Mixed(parts, weights[None]))), rows.layout)

    def _search_along(
        self, course: Rows, rows: AnyRows, against: str | Operator | None, state: Mapping[str, Any] | None
    ) -> list[Flat]:
        if not self.f:
            return []
        candidates = Candidates(rows, [course], self.f, against, state, knows_samples=self.knows_samples)
        return candidates.build_attack_vector(self.search_worst_vector(candidates))

    def search_worst_vector(self, candidates: Candidates) -> Tensor:
        """Search the span of the honest rows and the course."""
        candidates.direction = candidates.build_vector_weights(0)
        draws = _Draws(candidates, seeded(0, self.name, 0))
        count = self.evaluations // (NUM_REFINEMENTS + 3)
        tries = draws.list_starts(self.evaluations - NUM_REFINEMENTS * count)
        return search_by_variation(candidates.measure_damages, tries, draws.vary_tries, count)


@dataclass(frozen=True)
class UndoProgress(UndoingAttack):
    """Search for the update that makes the aggregator `against` reverse recent honest progress the most.

    The search is byzflow's own. It tries steps against the running mean of the honest updates, starting from zero and
    from the honest mean, and perturbs the best ones with honest updates. Pass `against` and `against_state` as for
    opt_alie. The state is `course`: pass the state of `explain` to the next call. Without it, only this round's mean
    counts.
    """

    name: ClassVar[str] = "undo_progress"

    def choose_undone_weights(self, rows: AnyRows, sizes: Tensor | None) -> Tensor:
        """Return the weights of the mean."""
        return torch.full((rows.n,), 1 / rows.n, dtype=torch.float64)

    @create_on_cpu
    def produce(
        self,
        rows: AnyRows,
        *,
        against: str | Operator | None = None,
        against_state: Mapping[str, Any] | None = None,
        course: Rows | None = None,
    ) -> list[Flat]:
        """Return one vector for all attackers."""
        return self._search_along(self._compute_course(rows, course, None), rows, against, against_state)


@dataclass(frozen=True)
class UndoSite(UndoingAttack):
    """Search for the update that makes the aggregator `against` reverse the largest site's recent updates the most.

    It works as undo_progress. `sizes` has the number of samples behind each honest update. Without it, the largest
    honest update of each round is reversed.
    """

    name: ClassVar[str] = "undo_site"
    per_row: ClassVar[tuple[str, ...]] = ("sizes",)

    def choose_undone_weights(self, rows: AnyRows, sizes: Tensor | None) -> Tensor:
        """Return the weights of the largest site, or else of the longest update; the first of equal ones."""
        if sizes is None:
            inner, _ = passes.compute_inner_products(rows, [])
            sizes = Gram(inner, rows.n).products.diagonal()
        return torch.eye(rows.n, dtype=torch.float64)[sizes.double().nan_to_num(0).argmax()]

    @create_on_cpu
    def produce(
        self,
        rows: AnyRows,
        *,
        against: str | Operator | None = None,
        against_state: Mapping[str, Any] | None = None,
        course: Rows | None = None,
        sizes: Tensor | None = None,
    ) -> list[Flat]:
        """Return one vector for all attackers."""
        return self._search_along(self._compute_course(rows, course, sizes), rows, against, against_state)


class _Draws:
    """Weights of the h honest rows and the course, (count, h + 1). The unit is the honest rows' median length."""

    def __init__(self, candidates: Candidates, generator: torch.Generator) -> None:
        self.mean, self.generator = candidates.mean, generator
        self.products = candidates.gram.products[: len(self.mean), : len(self.mean)]
        norms = self.products.diagonal().clamp(min=0).sqrt()
        self.unit = float(norms[:-1].median()) or float(norms[:-1].max())  # most rows may be zero
        self.axes = torch.diag((self.unit / norms).nan_to_num(0, 0, 0))  # each point at unit length
        self.push = self.axes[-1]

    def list_starts(self, count: int) -> Tensor:
        """Return `ipm`, and pushes of growing length that start in turn from zero and from the honest mean."""
        lengths = torch.logspace(MIN_LOG2_PUSH, MAX_LOG2_PUSH, count - 1, base=2, dtype=torch.float64)
        pushes = lengths[:, None] * self.push
        pushes[1::2] += self.mean
        return torch.cat([-FIXED_TAU * self.mean[None], pushes])

    def vary_tries(self, tries: Tensor, step: float) -> Tensor:
        """Return the tries with other lengths, and moved by about `step` units, but not beyond `MAX_REACH`."""
        count, points = tries.shape
        varied = tries * (step / 4 * self._draw_normal(count, 1)).exp()
        varied += step / 3 * self._draw_normal(count, 1) * self.push
        varied += step / 3 * self._draw_normal(count, 1) * self.mean
        varied += step / 3 * self._draw_normal(count, 1) * self._draw_normal(count, points) @ self.axes / points**0.5
        norms = ((varied @ self.products) * varied).sum(1, keepdim=True).sqrt()
        return varied * (MAX_REACH * self.unit / norms).nan_to_num(1).clamp(max=1)

    def _draw_normal(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self.generator, dtype=torch.float64)
