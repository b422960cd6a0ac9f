"""Attacks that combine other attacks."""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, ClassVar

import torch

from byzflow import Aggregation
from byzflow.errors import ExtraError, SpecError
from byzflow.layout import create_on_cpu
from byzflow.operators import Attack, Nonfinite, RowsOperator, param, seeded, stack_results
from byzflow.passes import materialize_rows
from byzflow.poisoning import CourseAttack, LocalAttack, PoisoningAttack
from byzflow.rows import Rows


@dataclass(frozen=True)
class Wrapper(Attack, RowsOperator):
    """Base class of attacks that run other attacks, with the same f and the extras that these accept."""

    def __post_init__(self) -> None:
        """Give the inner attacks the same f, and take over the vectors that they need."""
        super().__post_init__()
        if self.knowledge != "omniscient":
            raise SpecError(f"{self.name}: set knowledge={self.knowledge} on its inner attacks")
        for field in fields(self):
            inner = getattr(self, field.name)
            if isinstance(inner, PoisoningAttack) and inner.poisons_batches:
                raise SpecError(f"{self.name} poisons no data, which {inner.name} needs: use that attack alone")
            if isinstance(inner, LocalAttack):
                raise SpecError(f"{self.name} gets no model, which {inner.name} needs: use that attack alone")
            if isinstance(inner, CourseAttack):
                raise SpecError(f"{self.name} keeps no course, which {inner.name} needs: use that attack alone")
            if isinstance(inner, Attack):
                object.__setattr__(self, field.name, replace(inner, f=self.f))
        vectors = tuple(dict.fromkeys(name for attack in self.inner for name in attack.vectors))
        object.__setattr__(self, "vectors", vectors)
        equivariant = self.permutation_equivariant and all(attack.permutation_equivariant for attack in self.inner)
        object.__setattr__(self, "permutation_equivariant", equivariant)

    @property
    def inner(self) -> tuple[Attack, ...]:
        values = [getattr(self, field.name) for field in fields(self)]
        return tuple(value for value in values if isinstance(value, Attack))

    @property
    def accepts(self) -> frozenset[str]:
        """The extras of the inner attacks, `own` and `round`."""
        return frozenset({"own", "round"}).union(*(attack.accepts for attack in self.inner))

    @property
    def min_senders(self) -> int:
        """the largest minimum of its attacks."""
        return max(attack.min_senders for attack in self.inner)

    def check(self, n: int) -> None:
        for attack in self.inner:
            attack.check(n)

    def _run_inner_attack(
        self, attack: Attack, rows: Any, nonfinite: Nonfinite, audit: bool | None, extras: dict[str, Any]
    ) -> Aggregation:
        """Return the result of one inner attack, with the extras that it accepts."""
        accepted = {k: v for k, v in extras.items() if k in attack.accepts or k not in self.accepts}
        return attack.run(rows, nonfinite=nonfinite, audit=audit, **accepted)

    def _merge_results(
        self, rows: Rows, runs: Sequence[Aggregation], answers: list[Any], extras: dict[str, Any]
    ) -> Aggregation:
        """Return the first result with these answers and the states of all."""
        value = stack_results(rows, answers) if answers else runs[0].value
        state: dict[str, Any] = {}
        for run in runs:
            state |= run.state
        state["round"] = extras.get("round", 0) + 1
        return replace(runs[0], value=value, operator=str(self), weights=None, state=state)


@dataclass(frozen=True)
class Mixture(Wrapper):
    """Run two attacks at once: a share of the attackers sends the first, the others the second.

    Both are computed for all f attackers.
    """

    name: ClassVar[str] = "mixture"
    _round_is_counter: ClassVar[bool] = True
    first: Attack = param("attack of the first attackers")
    second: Attack = param("attack of the other attackers")
    share: float = param("fraction of attackers that send the first, rounded to the nearest number", 0.5, ge=0, le=1)

    def run(self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, **extras: Any) -> Aggregation:
        """Return vectors of the first attack, then of the second."""
        rows = Rows.of(rows)
        runs = [self._run_inner_attack(attack, rows, nonfinite, audit, extras) for attack in self.inner]
        count = int(self.share * self.f + 0.5)
        return self._merge_results(rows, runs, [*runs[0].value[:count], *runs[1].value[count:]], extras)


@dataclass(frozen=True)
class Switching(Wrapper):
    """Alternate between two attacks, each for `every` rounds.

    Pass the `round`. An attack with a state continues to learn while the other one is sent.
    """

    name: ClassVar[str] = "switching"
    first: Attack = param("attack of the first rounds")
    second: Attack = param("attack of the following rounds")
    every: int = param("number of rounds between two switches", 1, ge=1)

    def run(self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, **extras: Any) -> Aggregation:
        """Return the vectors of the attack whose turn it is."""
        rows = Rows.of(rows)
        current = extras.get("round", 0) // self.every % 2
        attacks = [self.inner[current], *([self.inner[1 - current]] if audit else [])]
        runs = [self._run_inner_attack(attack, rows, nonfinite, audit, extras) for attack in attacks]
        return self._merge_results(rows, runs, list(runs[0].value), extras)


@dataclass(frozen=True)
class Sampled(Wrapper):
    """Activate a random subset of the attackers in each round.

    The others look honest in that round. They send their own clean update if `own` (f rows) is passed, or else a copy
    of a random honest one. The inner attack counts them as honest, and its f is the number of active attackers.
    """

    name: ClassVar[str] = "sampled"
    _round_is_counter: ClassVar[bool] = True
    permutation_equivariant: ClassVar[bool] = False
    attack: Attack = param("attack of the active attackers")
    low: int = param("minimum number of active attackers in a round", 0, ge=0)
    high: int | None = param("maximum number of active attackers in a round; none: f", None, ge=0)
    seed: int = param("seed for choosing the attackers", 0, ge=0)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.high is not None and self.low > self.high:
            raise SpecError(f"sampled: low must be at most high = {self.high}, got {self.low}")

    @create_on_cpu
    def run(self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, **extras: Any) -> Aggregation:
        """Return f vectors: those of the attack for active attackers, and clean ones for the others."""
        rows, f = Rows.of(rows), self.f
        self.check(rows.n)
        generator = seeded(self.seed, self.name, extras.get("round", 0))
        low, high = min(self.low, f), f if self.high is None else min(self.high, f)
        count = int(torch.randint(low, high + 1, (), generator=generator))
        active = sorted(torch.randperm(f, generator=generator)[:count].tolist())
        idle = [i for i in range(f) if i not in active]
        finite_rows = [i for i, row in enumerate(rows.sources) if all(bool(torch.isfinite(leaf).all()) for leaf in row)]
        draws = torch.randint(max(1, len(finite_rows)), (f,), generator=generator)
        copied = [finite_rows[k] for k in draws] if finite_rows else [0] * f
        own = Rows.of(extras["own"]) if extras.get("own") is not None and f else None
        if own is not None and own.n != f:
            raise ExtraError(f"{self} needs one own update for each of f = {f} attackers, got {own.n}")
        clean = rows.take([copied[i] for i in idle]) if own is None else own.take(idle)
        if own is not None:
            extras = extras | {"own": own.take(active)}
        visible = Rows((*rows.sources, *clean.sources), rows.layout)
        run = self._run_inner_attack(replace(self.attack, f=count), visible, nonfinite, audit, extras)
        vectors = dict(zip(active, run.value, strict=True))
        vectors |= {i: rows.layout.restore(flat) for i, flat in zip(idle, materialize_rows(clean), strict=True)}
        run = replace(run, n=run.n - len(idle), rejected=tuple(i for i in run.rejected if i < rows.n))
        return self._merge_results(rows, [run], [vectors[i] for i in range(f)], extras)
