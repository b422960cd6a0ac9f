"""Attacks that copy one honest client."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Gram
from byzflow.layout import Flat, Layout, create_on_cpu
from byzflow.operators import Attack, Measures, Mixing, RowsOperator, Step, param, seeded
from byzflow.passes import compute_inner_products, materialize_rows
from byzflow.rows import AnyRows, Mixed, Rows
from byzflow_attacks.directions import build_mean_weights, compute_combination_norm, to_difference_weights


@dataclass(frozen=True)
class Mimic(Attack, Mixing):
    """Copy honest update `index` for all attackers, so that one client's data get too much weight.

    Karimireddy et al., ICLR 2022, https://arxiv.org/abs/2006.09365.
    """

    name: ClassVar[str] = "mimic"
    measures: ClassVar[Measures] = "norms"
    paper: ClassVar[str] = "https://arxiv.org/abs/2006.09365"
    permutation_equivariant: ClassVar[bool] = False
    index: int = param("index of the honest update to copy", 0, ge=0)

    def check(self, n: int) -> None:
        super().check(n)
        if self.index >= n:
            raise SpecError(f"{self}: index must be below the number of honest updates, {n}")

    def weights(self, gram: Gram) -> Tensor:
        return gram.unit(self.index)


@dataclass(frozen=True)
class MimicAdaptive(Attack, RowsOperator):
    """Copy the most extreme honest update along the top principal component, estimated over rounds.

    Karimireddy et al., ICLR 2022, https://arxiv.org/abs/2006.09365. For `warmup` rounds, the direction z follows the
    sum of <x_i - m, z> (x_i - m). Here m is the mean over updates and rounds. Then the attackers always copy the same
    client. The state is `direction`, `average`, `chosen` and `round`: pass the state of `explain` to the next call.
    """

    name: ClassVar[str] = "mimic_adaptive"
    _round_is_counter: ClassVar[bool] = True
    aliases: ClassVar[tuple[str, ...]] = ("mimic_heuristic",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2006.09365"
    vectors: ClassVar[tuple[str, ...]] = ("direction", "average")
    warmup: int = param("number of rounds after which the copied client is fixed", 30, ge=1)
    seed: int = param("seed of the initial direction", 0, ge=0)

    @create_on_cpu
    def produce(
        self,
        rows: AnyRows,
        *,
        direction: Rows | None = None,
        average: Rows | None = None,
        chosen: int | None = None,
        round: int = 0,
    ) -> list[Flat]:
        """Return one vector for all attackers: a copy."""
        if chosen is None or round < self.warmup:
            chosen, _ = self._choose_row_and_update_state(rows, direction, average, round)
        copied = rows.take([min(chosen, rows.n - 1)])
        return materialize_rows(copied)

    def _choose_row_and_update_state(
        self, rows: AnyRows, direction: Rows | None, average: Rows | None, round: int
    ) -> tuple[int, Mixed]:
        """Return the row to copy, and the next direction and average."""
        z, m = direction or self._draw_initial_direction(rows.layout), average or rows.take([0])  # its weight is 0
        inner, _ = compute_inner_products(rows, [z, m])
        gram = Gram(inner, rows.n, {"direction": 1, "average": 1})
        identity, old = torch.eye(rows.n, gram.origin, dtype=torch.float64), gram.unit(gram.point("direction"))
        share = 1 / (1 + round) if direction is not None and average is not None else 1.0
        mean = share * build_mean_weights(gram) + (1 - share) * gram.unit(gram.point("average"))
        centered = identity - mean
        pull = (to_difference_weights(gram, centered) @ gram.inner @ to_difference_weights(gram, old)) @ centered
        strength = compute_combination_norm(gram, pull)
        new = (1 - share) * old + share * pull / strength if strength > 0 else old
        new = new / max(compute_combination_norm(gram, new), 1e-300)
        projections = to_difference_weights(gram, identity) @ gram.inner @ to_difference_weights(gram, new)
        return int(projections.argmax()), Mixed([rows, z, m], torch.stack([new, mean]))

    def _draw_initial_direction(self, layout: Layout) -> Rows:
        noise = torch.randn(layout.d, generator=seeded(self.seed, self.name, 0), dtype=layout.dtype).to(layout.device)
        return Rows((torch.split(noise, [leaf.numel for leaf in layout.leaves]),), layout)

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the state. After the warm-up, it is only the round and the chosen row."""
        round_number, chosen = step.extras.get("round", 0), step.extras.get("chosen")
        state: dict[str, Any] = {"round": round_number + 1}
        if chosen is None or round_number < self.warmup:
            direction, average = step.vectors.get("direction"), step.vectors.get("average")
            chosen, mixed = self._choose_row_and_update_state(step.rows, direction, average, round_number)
            flats = materialize_rows(mixed)
            state |= {name: mixed.layout.restore(flat) for name, flat in zip(self.vectors, flats, strict=True)}
        return state | {"chosen": chosen}
