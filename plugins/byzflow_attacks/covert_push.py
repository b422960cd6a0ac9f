"""An attack that pushes few coordinates in every round, and so avoids exclusion."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import ExtraError
from byzflow.layout import Flat
from byzflow.operators import Nonfinite, Step, param
from byzflow.rows import AnyRows, Rows
from byzflow_attacks.concentrated import ConcentratedAttack

MEMORY = 0.7  # the share of a direction that stays in each round
MAX_TINY_SHARE = 0.02
# A faint cover agrees with the others, but hardly helps the training.
COVER_NORM_RATIO = 0.3
SCALING_STEPS = 4  # a clamp lowers the norm, so scaling and clamping alternate


@dataclass(frozen=True)
class CovertPush(ConcentratedAttack):
    """Push the few coordinates that matter most the wrong way, and agree with the other participants on the rest.

    The attack is original to byzflow. It needs only the attacker's own data and the global models. It pushes against
    the attacker's recent honest updates, or with `target` towards one class, in the largest `share` of each attacked
    array. The other coordinates of that array faintly repeat the signs of the recent global steps. Before `strength`
    is applied, the push in each array has the L2 norm of the honest update, and no higher peak.

    The default and `arrays=small, share=1` aim at screened_mean, each also with a `target`. Against trimmed_mean, use
    `share=1, signs=true, strength=5`, and against nnm, `share=1, strength=0.6`.

    `own` holds the attackers' honest updates, as lists or dicts of arrays; the attackers of one call pool them.
    A flat vector counts as one array, which is attacked.
    `received` is the model from which they started. `descent`, which only a `target` needs, and `gradients` are as in
    one_answer. Pass the state of `explain` to the next call. byzflow's runs and simulations do all this.
    """

    name: ClassVar[str] = "covert_push"
    vectors: ClassVar[tuple[str, ...]] = ("received",)
    arrays: Literal["all", "small"] = param(
        "arrays to attack; small: stay honest in the largest ones, which hold half of the parameters", "all"
    )
    share: float = param("fraction of the coordinates to push in each attacked array", 0.1, gt=0, le=1)
    strength: float = param("norm of the push in each array, relative to the attacker's honest update", 2.0, gt=0)
    signs: bool = param("push each of these coordinates by strength times the honest update's largest value", False)
    target: int | None = param("class that the model should always predict; none: reverse the updates", None, ge=0)

    @property
    def wanted_class(self) -> int | None:
        """The `target`."""
        return self.target

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return one row for each row of `own`, and the state for the next round."""
        result = super().run(rows, nonfinite=nonfinite, audit=audit, own=own, **extras)
        if not self.f:
            return result
        updates = self._read_rows("own", own, Rows.of(rows))
        return replace(result, state=self.remember(Step(result.value, updates, updates, None, extras)))

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the direction of the push, the direction of the global steps, and this round's model."""
        if not self.f:
            return {}
        rows, extras = step.rows, step.extras
        assert isinstance(rows, Rows)
        model = _read_vector(rows, "received", extras["received"])
        state = {"course": _advance_course(rows, extras.get("course")), "last_model": [leaf.clone() for leaf in model]}
        if extras.get("last_model") is not None:
            state["progress"] = _advance_progress(rows, model, extras["last_model"], extras.get("progress"))
        return {name: rows.layout.restore(vector) for name, vector in state.items()}

    def produce(
        self,
        rows: AnyRows,
        *,
        received: Any = None,
        descent: Any = None,
        gradients: bool = False,
        course: Any = None,
        progress: Any = None,
        last_model: Any = None,
    ) -> list[Flat]:
        """Return each attacker's update. Raises ExtraError without the model, or without a needed `descent`."""
        if not self.f:
            return []
        assert isinstance(rows, Rows)
        if received is None:
            raise ExtraError(f"{self} needs the model from which the attackers started: pass received=...")
        if self.target is not None:
            descents = self._read_rows("descent", descent, rows)
            goals = [_divide_by_peak(leaf) for leaf in _sum_rows(descents, sign=-1 if gradients else 1)]
        elif descent is None:
            goals = _advance_course(rows, course)
        else:
            raise ExtraError(f"{self} uses descent only with a target: set target, or leave out descent")
        steps = None
        if last_model is not None:
            steps = _advance_progress(rows, _read_vector(rows, "received", received), last_model, progress)
        answers = rows.layout.empty(self.f)
        attacked = self._choose_arrays([len(goal) for goal in goals])
        for answer, own in zip(answers, rows.sources, strict=True):
            for k, goal in enumerate(goals):
                update = own[k].to(goal.dtype)
                if k in attacked:
                    cover = None if steps is None else steps[k].sign()
                    update = self._attack_array(update, goal, cover, rows.layout.d, gradients)
                answer[k].copy_(update)
        return answers

    def _choose_arrays(self, sizes: Sequence[int]) -> set[int]:
        attacked = {k for k, size in enumerate(sizes) if size}
        if self.arrays == "all" or len(attacked) == 1:
            return attacked
        spared_size = 0
        for k in sorted(attacked, key=lambda k: -sizes[k]):
            if 2 * spared_size < sum(sizes):
                attacked.remove(k)
                spared_size += sizes[k]
        return attacked

    def _attack_array(self, own: Tensor, goal: Tensor, cover: Tensor | None, d: int, gradients: bool) -> Tensor:
        """Return one array of an attacker. Without a `cover`, the coordinates that it does not push stay honest."""
        magnitudes = goal.abs()
        is_pushed = magnitudes > 0
        if self.share < 1 and len(goal) >= MAX_TINY_SHARE * d:
            count = max(1, int(self.share * len(goal)))
            is_pushed &= magnitudes >= magnitudes.kthvalue(len(goal) - count + 1).values
        push = goal.sign() * own.abs().max() if self.signs else _scale_like(goal * is_pushed, own)
        rest = own
        if cover is not None and self.share < 1:
            factor = -COVER_NORM_RATIO if gradients else COVER_NORM_RATIO
            rest = factor * _scale_like(cover, own)
        return torch.where(is_pushed, self.strength * push, rest)


def _read_vector(rows: Rows, name: str, value: Any) -> Flat:
    return [leaf.to(rows.layout.dtype) for leaf in rows.vector(name, value).sources[0]]


def _sum_rows(rows: Rows, sign: int) -> Flat:
    return [sign * torch.stack(leaves).sum(0, dtype=rows.layout.dtype) for leaves in zip(*rows.sources, strict=True)]


def _divide_by_peak(leaf: Tensor) -> Tensor:
    """Near the target, the squares of a gradient would underflow."""
    return (leaf / leaf.abs().max()).nan_to_num_(0, 0, 0) if len(leaf) else leaf


def _advance_course(own: Rows, earlier: Any) -> Flat:
    """Return the running sum of the attackers' reversed updates."""
    return _add_direction(own, "course", earlier, _sum_rows(own, sign=-1))


def _advance_progress(rows: Rows, model: Flat, last_model: Any, earlier: Any) -> Flat:
    """Return the running sum of the global steps."""
    step = [now - before for now, before in zip(model, _read_vector(rows, "last_model", last_model), strict=True)]
    return _add_direction(rows, "progress", earlier, step)


def _add_direction(rows: Rows, name: str, earlier: Any, vector: Flat) -> Flat:
    """Return a decayed sum plus the unit vector of `vector`. A vector with NaN or Inf adds nothing."""
    norm = torch.linalg.vector_norm(torch.stack([_measure_norm(leaf) for leaf in vector]))
    units = [(leaf / norm).nan_to_num_(0, 0, 0) for leaf in vector]
    if earlier is not None:
        for unit, before in zip(units, _read_vector(rows, name, earlier), strict=True):
            unit.add_(before, alpha=MEMORY)
    return units


def _scale_like(direction: Tensor, honest: Tensor) -> Tensor:
    """Return an array along `direction` with about the L2 norm of an honest one, and no higher peak."""
    norm = _measure_norm(honest)
    peak = honest.abs().max()
    for _ in range(SCALING_STEPS):
        unit = (direction / _measure_norm(direction)).nan_to_num_(0, 0, 0)
        direction = unit.mul_(norm).clamp_(-peak, peak)
    return direction


def _measure_norm(leaf: Tensor) -> Tensor:
    norm: Tensor = torch.linalg.vector_norm(leaf)
    if norm.isinf():  # the squares have overflowed
        peak = leaf.abs().max()
        norm = peak * torch.linalg.vector_norm(leaf / peak)
    return norm
