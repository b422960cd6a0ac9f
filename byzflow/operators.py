"""The kinds of operator, and chains of them.

    Operator                a frozen dataclass with a name; its fields are its parameters
    ├── Mixing              weights(gram) -> (n,): the result is weights @ rows          Krum, geometric median
    │   └── PreAggregator   weights(gram) -> (m, n): m rows for the next stage           NNM, clipping, bucketing
    ├── CoordinateWise      columns(x) with x (n, b) -> (b,): column by column           median, trimmed mean
    ├── RowsOperator        produce(rows): the few that are neither                      noise
    ├── Attack              mixed into one of the kinds: the result is sent by f rows    ALIE, IPM
    └── Chain               "arc | nnm | trimmed_mean": pre-aggregators, then one rule

The author of a plugin writes the one method of one kind. Its keyword-only arguments are extras of the call, such as
`round`. `vectors` names extras of d coordinates, such as `center`, which become points of the Gram. `per_row` and
`row_numbers` name extras that refer to single rows. An operator has no state between two calls: `remember` returns the
extras of the next one.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, replace
from functools import cache
from itertools import accumulate, chain
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.engine.extras import join_declarations
from byzflow.engine.result import Aggregation
from byzflow.errors import ExtraError, NotEnoughSenders, SpecError
from byzflow.gram import Gram
from byzflow.layout import Flat
from byzflow.parameters import faults as faults
from byzflow.parameters import param as param
from byzflow.parameters import parameters, show
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Rows

if TYPE_CHECKING:
    from byzflow.engine.plan import Plan

METHODS = ("weights", "finish", "columns", "produce")
MOST_ROWS = 1_000_000  # that an attack makes: specs come from other machines, too
Nonfinite = Literal["reject", "raise", "keep"]
Measures = Literal["distances", "own", "norms", "nothing"]
Knowledge = Literal["omniscient", "colluders", "own"]


@dataclass(frozen=True, eq=False)
class Step:
    """The input and output of one stage of a call, from which `remember` makes the next extras."""

    value: Any
    """The result of the whole call, in the kind of the rows."""
    rows: AnyRows
    """The rows that came into the stage, and `out`, those that a mixing made of them."""
    out: AnyRows
    gram: Gram | None
    extras: Mapping[str, Any]
    vectors: Mapping[str, Rows] = field(default_factory=dict)
    """The extra vectors of the stage, as rows."""


@dataclass(frozen=True)
class Operator:
    """Base class of all operators: functions from n rows to one or more rows.

    An operator is immutable, and threads can share it.
    """

    name: ClassVar[str] = ""
    aliases: ClassVar[tuple[str, ...]] = ()
    paper: ClassVar[str] = ""
    vectors: ClassVar[tuple[str, ...]] = ()
    """The names of extras that are one vector of d coordinates."""
    memories: ClassVar[frozenset[str]] = frozenset()
    """The names of extras that are one vector of d coordinates for each row."""
    needs_server_update: ClassVar[bool] = False
    """Whether it needs the server's own update as the vector `server`. A run without one is then refused."""
    per_row: ClassVar[tuple[str, ...]] = ()
    """The names of extras that have one number or one bool for each row. A rejected row's entry is removed."""
    row_numbers: ClassVar[tuple[str, ...]] = ()
    """The names of extras that list rows by their numbers from 0. If rows are left out, the others get new numbers."""
    presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {}
    """The parameters of other libraries' variants, by the name of the library; see `byzflow.registry.spec.PRESETS`."""
    kind: ClassVar[str] = ""
    shift_invariant: ClassVar[bool] = False
    """Whether an offset that is added to all rows is added to the result."""
    permutation_equivariant: ClassVar[bool] = True
    """Whether the result is the same for rows in another order."""
    mixes_first: ClassVar[bool] = False
    """Whether gossiping nodes mix their models first, and then add the step that they computed at the old model."""
    composed: ClassVar[bool] = False
    """Whether it needs the rows in the caller's form. A chain with such an operator runs stage by stage."""
    starts_from_own: ClassVar[bool] = False
    """Whether the result starts from the participant's own row, which is row `reference_index`."""

    def __post_init__(self) -> None:
        """Check every parameter against its annotation and its range."""
        for parameter in parameters(type(self)):
            checked = parameter.check(self.name, getattr(self, parameter.name))
            object.__setattr__(self, parameter.name, checked)

    @property
    def min_senders(self) -> int:
        """The smallest n for which the operator is valid: 2f + 1, unless a subclass needs more."""
        return 2 * self.declared + 1

    def check(self, n: int) -> None:
        """Raise NotEnoughSenders or SpecError if the operator is not valid for n rows."""
        if n < self.min_senders:
            raise NotEnoughSenders(str(self), self.min_senders, n)

    def out_rows(self, n: int) -> int:
        """Return the number of rows in the result for n rows."""
        return 1

    @property
    def made_for(self) -> int | None:
        """The number of Byzantine rows that the operator withstands; None if it has no f."""
        return getattr(self, "f", None)

    @property
    def declared(self) -> int:
        """The number of Byzantine rows that the operator withstands; 0 if it has no f."""
        return self.made_for or 0

    def shrunk(self, count: int) -> Self:
        """Return the operator with f - count in place of f, or with 0 if that is negative."""
        if not self.declared:
            return self
        changes: dict[str, Any] = {"f": max(0, self.declared - count)}
        return replace(self, **changes)

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the operator for the rows that are left of n after these were rejected, with the same f."""
        return self

    def for_rows_left(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the operator for the rows that are left of n, for rows without a neutral vector.

        The rejected rows may come from honest participants. So f stays the same if the operator is valid for the rows
        that are left. Otherwise f becomes the largest valid number, but not less than f minus the rejected rows.

        Raises
        ------
        NotEnoughSenders : if no such f is valid.
        """
        remaining = self.without(rejected, n)
        for reduction in range(len(rejected) + 1):
            smaller = remaining.shrunk(reduction)
            try:
                smaller.check(n - len(rejected))
                return smaller
            except NotEnoughSenders as error:
                problem = error
        why = f": {len(rejected)} of {n} hold NaN or Inf{problem.why}"
        raise NotEnoughSenders(problem.operator, problem.needed, problem.given, why)

    def starting_from(self, row: int) -> Self:
        """Return the operator that starts from this row. An operator that starts from no row stays as it is."""
        changes: dict[str, Any] = {"reference_index": row}
        return replace(self, **changes) if self.starts_from_own else self

    @property
    def vector_names(self) -> frozenset[str]:
        """The names of the extras that become points of the Gram."""
        return frozenset(self.vectors) | self.memories

    @property
    def accepts(self) -> frozenset[str]:
        """The names of the extras that a call may pass."""
        return extras_of(type(self))  # type: ignore[arg-type]  # classes do hash

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return the proven bounds for n rows of d coordinates with f Byzantine rows. None stands for any d."""
        return Bounds(note="nothing is proven here")

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the extras for the next call, which are the state of an aggregator."""
        return {"round": step.extras.get("round", 0) + 1} if "round" in self.accepts else {}

    def __call__(self, rows: Any, *, nonfinite: Nonfinite = "reject", **extras: Any) -> Any:
        """Return the result, with the type, dtype and device of a row. The rows are never modified.

        Parameters
        ----------
        rows : list of n rows, or one tensor or array (n, ...). A row is a tensor, an array, or a dict of these.
        nonfinite : for rows with NaN or Inf. "reject" ignores them, "raise" raises NonFiniteRows, and "keep" keeps
            them at an infinite distance from all others.
        extras : further inputs of the operator, see `accepts`.

        Raises
        ------
        NotEnoughSenders : if the operator is not valid for n rows.
        RowsError : for rows that do not fit together.
        ExtraError : for an extra that is missing or unknown.
        """
        return self.run(rows, nonfinite=nonfinite, audit=None, **extras).value

    def explain(self, rows: Any, *, nonfinite: Nonfinite = "reject", **extras: Any) -> Aggregation:
        """Return the result with its audit: weights, distances, rejected rows, and the extras of the next call."""
        return self.run(rows, nonfinite=nonfinite, audit=True, **extras)

    def aggregate(self, rows: Any) -> Any:
        """Return the result for the rows, as a call does."""
        return self(rows)

    def __rshift__(self, rest: Operator) -> Operator:
        """Return the chain of this operator and the next ones, as in `nnm >> median`."""
        if rest.composed:
            return NotImplemented
        return Chain((*self.parts, *rest.parts))

    @property
    def parts(self) -> tuple[Operator, ...]:
        """The stages of a chain, or the operator itself."""
        return (self,)

    def run(self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, **extras: Any) -> Aggregation:
        """Return the result as `explain` does.

        With audit=False there are no weights and distances, and with None there is only the value.
        """
        rows = rows if isinstance(rows, AnyRows) else Rows.of(rows)
        return _import_engine()(self, rows, nonfinite, extras, audit)

    def plan(self, n: int, d: int) -> Plan:
        """Return the passes over n rows of d float32 coordinates, with their expected time on this machine."""
        from byzflow.engine.plan import plan

        return plan(self, n, d)

    def __str__(self) -> str:
        """Return the text from which `byzflow.parse` makes the same operator."""
        changed = [
            f"{p.name}={show(getattr(self, p.name))}"
            for p in parameters(type(self))
            if p.default is MISSING or getattr(self, p.name) != p.default
        ]
        return f"{self.name}({', '.join(changed)})" if changed else self.name


@dataclass(frozen=True)
class Mixing(Operator):
    """An operator whose result is `weights @ rows`. The weights follow from the Gram of the rows."""

    kind: ClassVar[str] = "span"
    measures: ClassVar[Measures] = "distances"
    """The part of the Gram that `weights` uses. Less than "distances" saves time: "own" has the distances to row
    `reference_index`, "norms" has the norms of the rows, and "nothing" saves the whole pass."""
    stackable: ClassVar[bool] = False
    """Whether `weights` also solves a stack of problems at once. All tensors of the Gram, and the extras `weights` and
    `per_row`, then have one more axis in front. Subclasses do not inherit it."""

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        """Coordinate-wise operators whose results become extra vectors, by name.

        Use them for weights that depend on the distance to a median, for example.
        """
        return {}

    def weights(self, gram: Gram) -> Tensor:
        """Return the weights of the rows, (n,) float64.

        There may be weights for the extra vectors behind them. A `stackable` class returns (..., n) for a stack of
        problems.
        """
        raise NotImplementedError(f"{type(self).__name__} needs a method weights(gram)")

    def finish(self, answer: Flat, gram: Gram) -> None:
        """Change the result in place, for example add noise. Does nothing unless a subclass defines it."""


@dataclass(frozen=True)
class PreAggregator(Mixing):
    """An operator that makes m rows of n rows, for the next stage of a chain. `weights` returns (m, n)."""

    def out_rows(self, n: int) -> int:
        """Return n, unless a subclass gives another number of rows."""
        return n

    def pre_aggregate(self, rows: Any) -> list[Any]:
        """Return the new rows as a list."""
        return list(self(rows))

    def improve(self, rest: Bounds, n: int, f: int) -> Bounds:
        """Return the bounds of the chain that begins here. `rest` has the bounds of the stages behind this one."""
        return Bounds(breakdown=rest.breakdown, note=f"nothing is proven for {self.name} in front of another rule")


@dataclass(frozen=True)
class CoordinateWise(Operator):
    """An operator that computes each coordinate from the values that the rows have there."""

    kind: ClassVar[str] = "coordinate"

    def columns(self, x: Tensor) -> Tensor:
        """Return one value for each column of x, (n, b): (b,).

        x has any number of columns, in float32 or float64. Do not modify it.
        """
        rule = self.rule(len(x))
        if rule is None:
            raise NotImplementedError(f"{type(self).__name__} needs a method columns(x), or rule(n)")
        return rule(x)

    def rule(self, n: int) -> RankMean | None:
        """Return the operator for n rows as data of `byzflow.ranks`, which compiled kernels run.

        Returns None for an operator that only has `columns`.
        """
        return None


@dataclass(frozen=True)
class RowsOperator(Operator):
    """An operator that needs the rows themselves, because it is neither a mixing nor coordinate-wise."""

    kind: ClassVar[str] = "rows"
    many: ClassVar[bool] = False
    """Whether the result is a list of rows."""
    by_leaf: ClassVar[bool] = False
    """Whether it only runs other operators on each leaf. Then it works on shards that all name the same leaves."""

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return the rows of the result, each as a list of flat tensors, see `Layout.empty`.

        Extra vectors are keyword arguments.
        """
        raise NotImplementedError(f"{type(self).__name__} needs a method produce(rows)")

    def explained(self, rows: AnyRows, **extras: Any) -> tuple[list[Flat], Tensor | None]:
        """Return the rows of the result, and the weight of each input row, (n,), or None if that is not known."""
        return self.produce(rows, **extras), None


@dataclass(frozen=True)
class Attack(Operator):
    """Base class of attacks, which make f Byzantine rows. Use it together with one of the other kinds.

    `knowledge` decides from which rows:

    - "omniscient": from the rows of all honest participants.
    - "colluders": from the attackers' own honest rows, which the call passes as `own`.
    - "own": each attacker from its own row only. `own` then has f rows.

    An attack with the extra `honest` gets the number of honest rows.
    """

    poisons: ClassVar[bool] = False
    """Whether it changes the training data of its nodes, by `poisoned`. `aim` then returns its targets."""
    f: int = faults("Number of Byzantine updates to produce.", le=MOST_ROWS)
    knowledge: Knowledge = param("The updates that the attackers see.", "omniscient", kw_only=True)

    def poisoned(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return changed samples (n, ...) and labels (n,) for training. `most` is the largest value of all data."""
        return x, y

    def aim(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return test samples, and for each the label that the model gives if the attack succeeds."""
        return x[:0], y[:0]

    @property
    def made_for(self) -> int | None:
        """None, because the f of an attack counts the rows that it produces."""
        return None

    @property
    def uses_honest_grads(self) -> bool:
        """Whether `apply` needs the honest rows."""
        return self.knowledge == "omniscient"

    @property
    def uses_base_grad(self) -> bool:
        """Whether `apply` needs the attacker's own honest row."""
        return self.knowledge != "omniscient"

    @property
    def uses_model_batch(self) -> bool:
        """Whether `apply` needs a model and a batch."""
        return False

    def apply(
        self, *, model: Any = None, x: Any = None, y: Any = None, honest_grads: Any = None, base_grad: Any = None
    ) -> Any:
        """Return the row of the first attacker. Raises ExtraError if an argument is missing."""
        if self.uses_base_grad:
            if base_grad is None:
                raise ExtraError(f"{self} is made from the attacker's own row: pass base_grad=...")
            rows = [base_grad] if honest_grads is None else honest_grads
            return replace(self, f=1)(rows, own=[base_grad])[0]
        if honest_grads is None:
            raise ExtraError(f"{self} is made from the honest rows: pass honest_grads=...")
        return (self if self.f else replace(self, f=1))(honest_grads)[0]

    def each(self, problems: Sequence[Any], **extras: Any) -> list[Any]:
        """Return the f rows for each of these sets of honest rows. An attack that searches can do all at once."""
        return [self(rows, **extras) for rows in problems]

    def out_rows(self, n: int) -> int:
        """Return f, for any n."""
        return self.f

    def shrunk(self, count: int) -> Self:
        """Return the attack itself: it always makes f rows."""
        return self

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return the result for the rows that the attackers know."""
        if self.knowledge == "omniscient" or not self.f:
            return super().run(rows, nonfinite=nonfinite, audit=audit, **extras)
        if own is None:
            raise ExtraError(f"{self} is made from the attackers' own rows: pass own=...")
        own = Rows.of(own)
        if "honest" in self.accepts:
            extras = {"honest": Rows.of(rows).n} | extras
        if self.knowledge == "colluders":
            return super().run(own, nonfinite=nonfinite, audit=audit, **extras)
        if own.n != self.f:
            raise ExtraError(f"{self} needs one own row for each of f = {self.f} attackers, got {own.n}")
        colluding = replace(self, knowledge="colluders")
        runs = [
            colluding.run(rows, nonfinite=nonfinite, audit=audit, own=own.take([i]), **extras) for i in range(self.f)
        ]
        value = gathered(own, [run.value[i] for i, run in enumerate(runs)])
        return replace(runs[0], value=value, operator=str(self), n=own.n, weights=None)


def _join_stage_attribute(attribute: str, join: Callable[[Iterable[Any]], Any]) -> Any:
    """Return a property of a chain that joins those of its stages."""
    return property(lambda self: join(getattr(stage, attribute) for stage in self.stages))


@dataclass(frozen=True)
class Chain(Operator):
    """Pre-aggregators, then one aggregator. Each stage works on the result of the stage before it."""

    name: ClassVar[str] = "chain"
    stages: tuple[Operator, ...]

    def __post_init__(self) -> None:
        """Check that all stages but the last are pre-aggregators."""
        for stage in self.stages[:-1]:
            if not isinstance(stage, PreAggregator):
                raise SpecError(
                    f"{stage.name} must be last in {self}: only a pre-aggregator can be followed by a stage"
                )
        if any(isinstance(stage, Attack) for stage in self.stages[1:]) or not self.stages:
            raise SpecError(f"an attack cannot follow another stage: {self}")

    @property
    def parts(self) -> tuple[Operator, ...]:
        """The stages of the chain."""
        return self.stages

    @property
    def kind(self) -> str:  # type: ignore[override]
        """The kind of the last stage, after "span, then" unless it is a span as well."""
        last = self.stages[-1].kind
        return last if len(self.stages) == 1 or last == "span" else f"span, then {last}"

    vectors = _join_stage_attribute("vectors", lambda names: tuple(dict.fromkeys(chain.from_iterable(names))))
    memories = _join_stage_attribute("memories", lambda names: frozenset().union(*names))
    needs_server_update = _join_stage_attribute("needs_server_update", any)
    per_row = _join_stage_attribute("per_row", join_declarations)
    row_numbers = _join_stage_attribute("row_numbers", join_declarations)
    accepts = _join_stage_attribute("accepts", lambda names: frozenset().union(*names))
    shift_invariant = _join_stage_attribute("shift_invariant", all)
    permutation_equivariant = _join_stage_attribute("permutation_equivariant", all)
    mixes_first = _join_stage_attribute("mixes_first", any)
    starts_from_own = _join_stage_attribute("starts_from_own", any)

    @property
    def made_for(self) -> int | None:
        """The largest f of the stages."""
        return max((stage.made_for for stage in self.stages if stage.made_for is not None), default=None)

    @property
    def min_senders(self) -> int:
        """The smallest n for which all stages are valid."""
        n = 1
        while (error := self._find_shortage(n)) is not None:
            n += error.needed - error.given
            if n > 1_000_000:
                raise SpecError(f"{self} is valid for no n below a million")
        return n

    def check(self, n: int) -> None:
        """Raise NotEnoughSenders or SpecError if a stage is not valid for the rows that reach it."""
        error = self._find_shortage(n)
        if error is not None:
            raise NotEnoughSenders(str(self), self.min_senders, n, f": {error}" if error.given != n else "")

    def _find_shortage(self, n: int) -> NotEnoughSenders | None:
        for stage in self.stages:
            try:
                stage.check(n)
            except NotEnoughSenders as error:
                return error
            n = stage.out_rows(n)
        return None

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return the bounds of the last stage, as the pre-aggregators change them."""
        sizes = [*accumulate(self.stages[:-1], lambda size, stage: stage.out_rows(size), initial=n)]
        bounds = self.stages[-1].bounds(sizes[-1], f, d)
        for stage, size in reversed(list(zip(self.stages[:-1], sizes, strict=False))):
            assert isinstance(stage, PreAggregator)
            bounds = stage.improve(bounds, size, f)
        return bounds

    def out_rows(self, n: int) -> int:
        """Return the number of rows in the result of the last stage."""
        for stage in self.stages:
            n = stage.out_rows(n)
        return n

    def shrunk(self, count: int) -> Self:
        """Return the chain with a smaller f in all stages."""
        return replace(self, stages=tuple(stage.shrunk(count) for stage in self.stages))

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the chain for the rows that are left of n."""
        return replace(self, stages=tuple(stage.without(rejected, n) for stage in self.stages))

    def starting_from(self, row: int) -> Self:
        """Return the chain whose stages start from this row."""
        return replace(self, stages=tuple(stage.starting_from(row) for stage in self.stages))

    def __str__(self) -> str:
        return " | ".join(map(str, self.stages))


@cache
def _import_engine() -> Callable[..., Aggregation]:
    """Return `execute`, whose module imports this one. An import statement in every call would take its time."""
    from byzflow.engine.execute import execute

    return execute


def keywords(cls: type[Operator], method: str, required_only: bool = False) -> frozenset[str]:
    """Return the names of a method's keyword-only arguments, which are extras of a call.

    With `required_only`, only those without a default.
    """
    return _read_keywords(getattr(cls, method, None), required_only)


@cache  # reading signatures is slow, and every call needs them
def _read_keywords(function: Any, required_only: bool) -> frozenset[str]:
    arguments = inspect.signature(function).parameters.values() if function is not None else ()
    return frozenset(
        argument.name
        for argument in arguments
        if argument.kind is argument.KEYWORD_ONLY and not (required_only and argument.default is not argument.empty)
    )


@cache
def extras_of(cls: type[Operator]) -> frozenset[str]:
    """Return the names of the extras that an operator class takes: vectors and keyword-only arguments."""
    names = frozenset().union(*(keywords(cls, method) for method in METHODS))
    attack_extras = frozenset({"own"}) if issubclass(cls, Attack) else frozenset()
    return frozenset(cls.vectors) | cls.memories | names | attack_extras


def gathered(template: Rows, results: Sequence[Any]) -> Any:
    """Return the rows of several results as one result, with the type of `template`."""
    return template.layout.restore_all([list(source) for source in Rows.of(list(results)).sources])


def seeded(seed: int, name: str, round: int) -> torch.Generator:
    """Return the random numbers of an operator in a round. They only depend on these three arguments."""
    mixed = seed
    for word in (*name.encode(), round):
        mixed = (mixed * 6364136223846793005 + word + 1442695040888963407) % 2**63
    return torch.Generator().manual_seed(mixed)
