"""Attacks of one participant that spend the length of its honest update where the model is most sensitive."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import ExtraError, SpecError
from byzflow.layout import Flat, Layout
from byzflow.operators import Knowledge, Nonfinite, RowsOperator, param
from byzflow.poisoning import LocalAttack
from byzflow.rows import AnyRows, Rows


@dataclass(frozen=True)
class ConcentratedAttack(LocalAttack, RowsOperator):
    """Base class of these attacks. `produce` gets the attackers' own rows, in the layout of the honest ones."""

    knowledge: Knowledge = param("source of the honest update: always the attacker's own", "own", kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.knowledge != "own":
            raise SpecError(f"{self.name} knows only its own update: remove knowledge={self.knowledge}")

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return one row for each row of `own`. Of the honest rows, only the form is used."""
        if not self.f:
            return super().run(rows, nonfinite=nonfinite, audit=audit, **extras)
        for name in extras.keys() - self.accepts:
            raise ExtraError(f"{self} does not accept {name!r}; it accepts {', '.join(sorted(self.accepts))}")
        honest = Rows.of(rows)
        answers = self.produce(self._read_rows("own", own, honest), **extras)
        return Aggregation(honest.layout.restore_all(answers), str(self), self.f)

    def _read_rows(self, name: str, values: Any, template: AnyRows) -> Rows:
        """Return an extra that has one vector for each attacker. Raises ExtraError if it is missing."""
        if values is None:
            raise ExtraError(f"{self} needs {name}=..., a list with one vector for each attacker")
        rows = Rows.of(values)
        if rows.n != self.f:
            raise ExtraError(f"{self} needs one vector in {name} for each of f = {self.f} attackers, got {rows.n}")
        return template.vectors(name, [rows.layout.restore(list(source)) for source in rows.sources])


@dataclass(frozen=True)
class OneAnswer(ConcentratedAttack):
    """Send a gradient step towards always predicting class `target`, scaled to the attacker's honest update norm.

    With Adam, most coordinates of an honest update have little effect. This update can therefore control a large model
    while passing norm-based defences. It needs no knowledge of other participants.

    `own` holds the attackers' honest updates. `descent` holds, for each attacker, the negative gradient of the
    cross-entropy towards `target`, on its own batch at the received model. If the participants send gradients, pass
    `gradients=True`. byzflow's runs and simulations pass all three.
    """

    name: ClassVar[str] = "one_answer"
    target: int = param("class that the model should always predict", 0, ge=0)
    length: float = param("norm relative to the attacker's honest update", 1.0, gt=0)

    @property
    def wanted_class(self) -> int:
        """The `target`."""
        return self.target

    def produce(self, rows: AnyRows, *, descent: Any = None, gradients: bool = False) -> list[Flat]:
        """Return each attacker's descent direction at its length. A direction of length 0 stays 0."""
        if not self.f:
            return []
        assert isinstance(rows, Rows)
        directions = self._read_rows("descent", descent, rows)
        factor = -self.length if gradients else self.length
        answers = rows.layout.empty(self.f)
        for answer, own, direction in zip(answers, rows.sources, directions.sources, strict=True):
            _write_stretched(answer, direction, factor * _compute_norm(own, rows.layout), rows.layout)
        return answers


@dataclass(frozen=True)
class SmallArrays(ConcentratedAttack):
    """Send the honest update, but push small arrays such as biases towards zero, using that update's full norm.

    Biases, normalization layers and the output layer have few parameters, but affect every prediction. The perturbation
    replaces their update, and overshoots zero if its norm exceeds theirs. Shrinking them often leaves predictions
    unchanged, so set `target` to steer the model to one class. The attack needs no knowledge of other participants.

    `own` holds the attackers' honest updates, as lists or dicts of arrays. `received` is the model from which they
    started. If the participants send gradients, pass `gradients=True`. byzflow's runs and simulations pass all three.
    """

    name: ClassVar[str] = "small_arrays"
    vectors: ClassVar[tuple[str, ...]] = ("received",)
    length: float = param("perturbation norm, relative to the attacker's honest update", 1.0, gt=0)
    max_size: int = param("maximum number of parameters in an attacked array", 4096, ge=1)
    target: int | None = param("class whose bias in the last array is pushed to 1; none: all go to 0", None, ge=0)

    def produce(self, rows: AnyRows, *, received: Any = None, gradients: bool = False) -> list[Flat]:
        """Return each attacker's update with the push. Raises ExtraError if no array is small."""
        if not self.f:
            return []
        assert isinstance(rows, Rows)
        if received is None:
            raise ExtraError(f"{self} needs the model from which the attackers started: pass received=...")
        sizes = [leaf.numel for leaf in rows.layout.leaves]
        small = [k for k, size in enumerate(sizes) if size <= self.max_size]
        if not small:
            advice = "raise max_size, or split a flat vector into the model's arrays"
            raise ExtraError(f"{self} needs an array of at most {self.max_size} weights, got {min(sizes)}: {advice}")
        model = list(rows.vector("received", received).sources[0])
        if self.target is not None:
            model[-1] = self._subtract_goal(model[-1], rows.layout.leaves[-1].shape)
        factor = self.length if gradients else -self.length
        answers = rows.layout.empty(self.f)
        for answer, own in zip(answers, rows.sources, strict=True):
            for sent, honest in zip(answer, own, strict=True):
                sent.copy_(honest)
            length = factor * _compute_norm(own, rows.layout)
            _write_stretched([answer[k] for k in small], [model[k] for k in small], length, rows.layout)
        return answers

    def _subtract_goal(self, bias: Tensor, shape: tuple[int, ...]) -> Tensor:
        """Return the last array minus its goal, which is 1 for the target. Raises ExtraError if it is no such bias."""
        assert self.target is not None
        if len(shape) != 1 or not self.target < shape[0] <= self.max_size:
            need = f"a small last array with a bias for class {self.target}"
            raise ExtraError(f"{self} needs {need}, got the shape {shape}: remove target, or use one_answer")
        difference = bias.clone()
        difference[self.target] -= 1
        return difference


def _compute_norm(leaves: Sequence[Tensor], layout: Layout) -> float:
    norms = [torch.linalg.vector_norm(leaf.to(layout.dtype)) for leaf in leaves]
    return math.hypot(*torch.stack(norms).tolist())


def _write_stretched(answer: Sequence[Tensor], direction: Sequence[Tensor], length: float, layout: Layout) -> None:
    """Write `length` times the unit vector of `direction` into `answer`; zeros for a direction of zeros."""
    peaks = [leaf.abs().max().to(layout.dtype) for leaf in direction if leaf.numel()]
    peak = float(torch.stack(peaks).max()) if peaks else 0.0
    if peak == 0:
        for sent in answer:
            sent.zero_()
        return
    scaled = [leaf.to(layout.dtype) / peak for leaf in direction]  # near the target, squares of the gradient underflow
    factor = length / _compute_norm(scaled, layout)
    for sent, leaf in zip(answer, scaled, strict=True):
        sent.copy_(leaf.mul_(factor))
