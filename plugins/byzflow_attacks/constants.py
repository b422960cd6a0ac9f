"""Constant vectors, as broken clients send them."""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch

from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import Attack, RowsOperator, param
from byzflow.rows import AnyRows


@dataclass(frozen=True)
class Constant(Attack, RowsOperator):
    """Base class of attacks that send one number, `value`, in every coordinate."""

    value = 0.0

    @create_on_cpu
    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return one vector for all attackers."""
        answers = rows.layout.empty(min(1, self.f))
        for leaf in (leaf for answer in answers for leaf in answer):
            leaf.copy_(torch.tensor(self.value, dtype=torch.float64))  # Inf if the dtype is too narrow
        return answers


@dataclass(frozen=True)
class Inf(Constant):
    """Send infinity in every coordinate."""

    name: ClassVar[str] = "inf"
    value = math.inf


@dataclass(frozen=True)
class NaN(Constant):
    """Send NaN in every coordinate."""

    name: ClassVar[str] = "nan"
    value = math.nan


@dataclass(frozen=True)
class Zero(Constant):
    """Send zero in every coordinate, which drags the mean towards the origin."""

    name: ClassVar[str] = "zero"


@dataclass(frozen=True)
class Huge(Constant):
    """Send a huge finite value in every coordinate, which passes NaN and Inf checks (except in float16)."""

    name: ClassVar[str] = "huge"
    value: float = param("value of each coordinate", 1e30)
