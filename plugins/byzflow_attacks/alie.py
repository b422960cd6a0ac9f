"""A little is enough (ALIE)."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import count
from statistics import NormalDist
from typing import Any, ClassVar, Literal

from torch import Tensor

from byzflow.errors import SpecError, WeakAttack
from byzflow.operators import Attack, CoordinateWise, Operator, param
from byzflow.ranks import MeanPlusDeviation, RankMean

Z = float | Literal["quantile", "paper-v1"]


def _compute_quantile_level(z: Z, num_honest: int, f: int) -> float:
    """Return the share of the normal distribution below z for f attackers, by the formula that `z` names."""
    n = num_honest + f
    missing = n // 2 + 1 - f
    return (num_honest - missing) / num_honest if z == "quantile" else (n - missing) / n


def find_min_honest_count(z: Z, f: int, minimum: int) -> int:
    """Return the smallest number of honest rows, at least `minimum`, for which z exists."""
    return next(h for h in count(minimum) if isinstance(z, float) or 0 < _compute_quantile_level(z, h, f) < 1)


def resolve_z(operator: Operator, z: Z, num_honest: int, f: int) -> float:
    """Return z as a number, for f attackers. Raises SpecError if the formula has no solution."""
    if isinstance(z, float):
        return z
    level = _compute_quantile_level(z, num_honest, f)
    if not 0 < level < 1:
        raise SpecError(
            f"{operator}: {num_honest} honest updates give the quantile {level:g}, not in (0, 1): set z to a number"
        )
    return NormalDist().inv_cdf(level)


@dataclass(frozen=True)
class ALIE(Attack, CoordinateWise):
    """Shift each coordinate of the honest mean by z standard deviations ("A Little Is Enough").

    Baruch et al., NeurIPS 2019, https://arxiv.org/abs/1902.06156. z is a number, or a formula of n and f. "quantile" is
    Phi^-1((n - f - s)/(n - f)) with s = floor(n/2) + 1 - f. "paper-v1" is Phi^-1((n - s)/n). With few attackers, z is 0
    or less and the attack is weak: a WeakAttack warning says so. The default sign is for gradients: on updates and
    models, negative=false gives the same attack.

    The authors' code knows only the attackers' own updates: knowledge=colluders. ByzPy's `little` and others add z
    standard deviations instead (negative=false), or use ddof=0.
    """

    name: ClassVar[str] = "alie"
    aliases: ClassVar[tuple[str, ...]] = ("little", "a_little_is_enough")
    paper: ClassVar[str] = "https://arxiv.org/abs/1902.06156"
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {
        "byzfl": {"z": 1.5, "negative": False},
        "byzpy": {"z": "paper-v1", "ddof": 0, "negative": False},
        "garfield": {"z": 1.035},
        "paper": {"z": 1.5, "ddof": 0},
    }
    z: Z = param("shift in standard deviations: a number, or the name of a formula", "quantile")
    negative: bool = param("whether to shift below the mean, and not above it", True)
    ddof: Literal[0, 1] = param("delta degrees of freedom: the variance has the divisor h - ddof", 1)

    @property
    def min_senders(self) -> int:
        """ddof + 1, or more if the formula for z is undefined for this n and f."""
        return find_min_honest_count(self.z if self.knowledge == "omniscient" else 0.0, self.f, self.ddof + 1)

    @property
    def _is_mirrored_on_updates(self) -> bool:
        return self.negative and (isinstance(self.z, str) or self.z > 0)

    def check(self, n: int) -> None:
        """Check also whether the formula gives an attack, and warn if not."""
        super().check(n)
        if self.f and self.knowledge == "omniscient" and not isinstance(self.z, float) and self.compute_z(n) <= 0:
            problem = f"{self} is z = {self.compute_z(n):.2g} <= 0 with {n} honest updates"
            warnings.warn(f"{problem}: set z to a number, such as alie(z=1.5)", WeakAttack, stacklevel=2)

    def compute_z(self, num_honest: int) -> float:
        """Return the shift in standard deviations."""
        return resolve_z(self, self.z, num_honest, self.f)

    def rule(self, n: int) -> RankMean:
        """Return the rule mean - z std."""
        z = self.compute_z(n)
        return MeanPlusDeviation(0, 0, self.ddof, -z if self.negative else z)

    def columns(self, x: Tensor, *, honest: int | None = None) -> Tensor:
        """Return mean - z std, in float64."""
        return self.rule(honest or len(x))(x)
