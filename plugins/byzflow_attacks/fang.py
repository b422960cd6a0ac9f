"""The attacks of Fang et al. on Krum, and on trimmed mean and median."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Attack, Operator, RowsOperator, param, seeded
from byzflow.passes import reduce_columns
from byzflow.rows import AnyRows, Mixed, Rows
from byzflow_attacks.candidates import Candidates
from byzflow_attacks.directions import SignOfMean, compute_column_vector
from byzflow_attacks.noise import draw_vector_per_attacker


@dataclass(frozen=True)
class FangKrum(Attack, RowsOperator):
    """Move against the sign of the honest updates, by the largest step at which Krum selects an attacker.

    Fang et al., USENIX Security 2020, https://arxiv.org/abs/1911.11815. The vector is the received model minus lambda
    times that sign. lambda starts at the authors' upper bound. It is halved until the aggregator selects an attacker,
    or down to `stop`. If the rows are whole models and not updates, pass the model they started from as `received`.
    Another aggregator that selects updates can be given as `against`.
    """

    name: ClassVar[str] = "fang_krum"
    aliases: ClassVar[tuple[str, ...]] = ("stat_opt",)
    paper: ClassVar[str] = "https://arxiv.org/abs/1911.11815"
    vectors: ClassVar[tuple[str, ...]] = ("received",)
    stop: float = param("smallest step to try", 1e-5, gt=0)

    @property
    def min_senders(self) -> int:
        """f + 3."""
        return self.f + 3

    @create_on_cpu
    def produce(self, rows: AnyRows, *, against: str | Operator = "krum", received: Rows | None = None) -> list[Flat]:
        """Return one vector for all attackers."""
        if not self.f:
            return []
        models = [received] if received is not None else []
        subtraction = torch.cat([torch.eye(rows.n, dtype=torch.float64), -torch.ones(rows.n, len(models))], dim=1)
        changes = Mixed([rows, *models], subtraction)
        candidates = Candidates(rows, [compute_column_vector(changes, SignOfMean()), *models], self.f, against)
        start = candidates.build_vector_weights(1) if models else torch.zeros_like(candidates.mean)
        slope, gram, root = -candidates.build_vector_weights(0), candidates.gram, math.sqrt(max(1, rows.layout.d))
        to_nearest = gram.squared_distances.sqrt().sort(dim=1).values[:, 1 : rows.n - 1].sum(1)  # h - 2 other rows
        farthest = gram.squared_distances_to(torch.cat([start, start.new_zeros(gram.origin - len(start))])).max().sqrt()
        lam = (float(to_nearest.min()) / (rows.n - self.f - 1) + float(farthest)) / root
        while lam > self.stop and candidates.is_selected(start + lam * slope) is False:
            lam /= 2
        return candidates.build_attack_vector(start + lam * slope)


@dataclass(frozen=True)
class FangTrimmedMean(Attack, RowsOperator):
    """Send random values just outside the honest range, on the side away from the honest mean's sign.

    Fang et al., USENIX Security 2020, https://arxiv.org/abs/1911.11815. For a positive mean, values are below the
    smallest honest value. They reach down to that value divided or multiplied by b. Otherwise they are above the
    largest one, in the same way. Each attacker draws its own values, new in each round, but the same for the same seed.
    """

    name: ClassVar[str] = "fang_trimmed_mean"
    _round_is_counter: ClassVar[bool] = True
    aliases: ClassVar[tuple[str, ...]] = ("fang_median",)
    paper: ClassVar[str] = "https://arxiv.org/abs/1911.11815"
    b: float = param("factor between the honest extreme and the farthest value that is sent", 2.0, gt=1)
    seed: int = param("seed of the random values", 0, ge=0)

    @create_on_cpu
    def produce(self, rows: AnyRows, *, round: int = 0) -> list[Flat]:
        """Return f vectors with random values in the range of each coordinate."""
        (near, far), _ = reduce_columns(rows, self._compute_value_range, 2)
        generator = seeded(self.seed, self.name, round)
        return draw_vector_per_attacker(
            rows.layout,
            self.f,
            lambda: torch.rand(rows.layout.d, generator=generator, dtype=torch.float64),
            lambda share, k: torch.lerp(near[k].double(), far[k].double(), share),
        )

    def _compute_value_range(self, x: Tensor) -> Tensor:
        """Return (2, b): the outermost honest value on the attacked side, and the value that is b times as far out."""
        low, high = x.amin(0).double(), x.amax(0).double()
        below = x.mean(0, dtype=torch.float64) > 0
        near = torch.where(below, low, high)
        inwards = torch.where(below, near > 0, near < 0)  # the value beyond is nearer to 0
        return torch.stack([near, torch.where(inwards, near / self.b, near * self.b)])
