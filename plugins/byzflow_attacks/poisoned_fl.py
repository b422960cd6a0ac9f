"""PoisonedFL: a push with the same signs in all rounds."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.layout import Flat, Layout, create_on_cpu
from byzflow.operators import Attack, RowsOperator, Step, param, seeded
from byzflow.rows import AnyRows, Rows

# Both values are the authors'.
CONFIDENCE = 0.99
MIN_SCALE = 0.5


@dataclass(frozen=True)
class PoisonedFL(Attack, RowsOperator):
    """Push each parameter in one fixed random direction, so that small harms add up over many rounds.

    Xie, Fang and Gong, CVPR 2025, https://arxiv.org/abs/2404.15611. It needs no data and no honest update, only the
    last step g of the global model: pass it as `center`. Without it, the attackers send zeros. With the random signs s
    and their last update u, they send c ||g|| s v / ||v||, where v = |g / ||g|| - u / ||u||| estimates the magnitudes
    of the honest part of g. The factor c begins at `scale`. After each `window` of steps, a sign test at the 1 % level
    checks that the model has moved along s. If not, c is multiplied by `decay`, unless it would fall below 0.5.

    Pass the state of `explain` to the next call. If the rows are whole models, as in gossip, pass the model from which
    the round began as `received`: g is then its change since the last call. byzflow's runs and simulations do all this.
    """

    name: ClassVar[str] = "poisoned_fl"
    _round_is_counter: ClassVar[bool] = True
    paper: ClassVar[str] = "https://arxiv.org/abs/2404.15611"
    vectors: ClassVar[tuple[str, ...]] = ("center", "received", "last_model", "last_push", "movement")
    scale: float = param("initial norm of the push, relative to the last global step", 8.0, gt=0)
    window: int = param("number of rounds between two tests of the attack's success", 50, ge=1)
    decay: float = param("factor on the scale after a failed test", 0.7, gt=0, le=1)
    seed: int = param("seed of the signs", 0, ge=0)

    @create_on_cpu
    def produce(
        self,
        rows: AnyRows,
        *,
        center: Rows | None = None,
        received: Rows | None = None,
        last_model: Rows | None = None,
        last_push: Rows | None = None,
        movement: Rows | None = None,
        factor: float | None = None,
        round: int = 0,
    ) -> list[Flat]:
        """Return one vector for all attackers."""
        vectors = dict(zip(self.vectors, (center, received, last_model, last_push, movement), strict=True))
        push, _, _ = self._advance(rows.layout, vectors, factor, round)
        return [_split_vector(rows.layout, _join_vector(rows.layout, received) + push)]

    @create_on_cpu
    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the push, the model's movement in this window, the factor c and the round."""
        layout = step.rows.layout
        round_number = step.extras.get("round", 0)
        push, movement, factor = self._advance(layout, step.vectors, step.extras.get("factor"), round_number)
        vectors = {"last_push": push, "movement": movement}
        if step.vectors.get("received") is not None:
            vectors["last_model"] = _join_vector(layout, step.vectors["received"])
        state = {name: layout.restore(_split_vector(layout, vector)) for name, vector in vectors.items()}
        return state | {"factor": factor, "round": round_number + 1}

    def _advance(
        self, layout: Layout, vectors: Mapping[str, Rows | None], factor: float | None, round: int
    ) -> tuple[Tensor, Tensor, float]:
        """Return this round's push, the movement since the last test, and the factor c."""
        if factor is None:
            factor = self.scale
        signs = 2 * torch.randint(2, (layout.d,), generator=seeded(self.seed, self.name, 0)) - 1
        step = _read_global_step(layout, vectors)
        movement = _join_vector(layout, vectors.get("movement")) + step
        if round > 0 and round % self.window == 0:
            if not _follows_signs(movement, signs) and self.decay * factor >= MIN_SCALE:
                factor *= self.decay
            movement.zero_()
        honest_part = _normalize(step) - _normalize(_join_vector(layout, vectors.get("last_push")))
        return factor * step.norm() * signs * _normalize(honest_part.abs()), movement, factor


def _read_global_step(layout: Layout, vectors: Mapping[str, Rows | None]) -> Tensor:
    received = vectors.get("received")
    if received is None:
        return _join_vector(layout, vectors.get("center"))
    return _join_vector(layout, received) - _join_vector(layout, vectors.get("last_model") or received)


def _follows_signs(movement: Tensor, signs: Tensor) -> bool:
    """Return whether more coordinates moved along the signs than chance explains, by the normal approximation."""
    surplus = float((movement.sign() * signs).sum())
    return surplus > NormalDist().inv_cdf(CONFIDENCE) * math.sqrt(movement.count_nonzero())


def _normalize(vector: Tensor) -> Tensor:
    unit: Tensor = vector / vector.norm()
    return unit.nan_to_num_(0, 0, 0)


def _join_vector(layout: Layout, vector: Rows | None) -> Tensor:
    """Return a vector as (d,) in float64 on the CPU; zeros for None."""
    if vector is None:
        return torch.zeros(layout.d, dtype=torch.float64)
    return torch.cat([leaf.cpu().double() for leaf in vector.sources[0]])


def _split_vector(layout: Layout, vector: Tensor) -> Flat:
    """Return a vector in the layout's dtypes. Against the mean it grows without bound, so it is kept finite."""
    (flat,) = layout.empty(1)
    for leaf, part in zip(flat, torch.split(vector, [len(leaf) for leaf in flat]), strict=True):
        largest = torch.finfo(leaf.dtype).max
        leaf.copy_(part.nan_to_num(0).clamp_(-largest, largest))
    return flat
