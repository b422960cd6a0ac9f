"""The kinds of operator, and chains of them. Their base class is defined in engine/operator_base.py.

    Operator                a frozen dataclass with a name; its fields are its parameters
    ├── Mixing              weights(gram) -> (n,): the result is weights @ rows          Krum, geometric median
    │   └── PreAggregator   weights(gram) -> (m, n): m rows for the next stage           NNM, clipping, bucketing
    ├── CoordinateWise      columns(x) with x (n, b) -> (b,): column by column           median, trimmed mean
    ├── RowsOperator        produce(rows): the few that are neither                      noise
    │   └── ClampedMixing   weights(gram, ...): a sum of values cut to fences            clamped_mean
    │       └── ScreenedMixing   weights(arrays): a sum that clips each array            screened_mean
    ├── Attack              mixed into one of the kinds: the result is sent by f rows    ALIE, IPM
    └── Chain               "arc | nnm | trimmed_mean": pre-aggregators, then one rule

The author of a plugin writes the one method of one kind. Its keyword-only arguments are extras of the call, such as
`round`. `vectors` names extras of d coordinates, such as `center`, which become points of the Gram. `per_row` and
`row_numbers` name extras that refer to single rows. An operator object never changes: its declared state, and the
result of `remember`, are extras of the next call.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from itertools import accumulate, chain
from typing import Any, ClassVar, Literal, Self

import torch
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.common.global_rngs import derive_seed
from byzflow.engine.clamping import ClampedSum as ClampedSum
from byzflow.engine.clamping import measure_rows, sum_clamped_rows, unmix_selected_rows
from byzflow.engine.declared_state import Exclusion as Exclusion
from byzflow.engine.declared_state import LossReport as LossReport
from byzflow.engine.declared_state import make_exclusion as make_exclusion
from byzflow.engine.declared_state import sender_state as sender_state
from byzflow.engine.declared_state import shared_state as shared_state
from byzflow.engine.extras import join_declarations
from byzflow.engine.model_clamping import mix_clamped_models
from byzflow.engine.operator_base import METHODS as METHODS
from byzflow.engine.operator_base import Nonfinite as Nonfinite
from byzflow.engine.operator_base import Operator as Operator
from byzflow.engine.operator_base import Step as Step
from byzflow.engine.operator_base import get_extra_names as get_extra_names
from byzflow.engine.operator_base import get_keyword_names as get_keyword_names
from byzflow.engine.operator_base import reads_sketch as reads_sketch
from byzflow.engine.result import Aggregation
from byzflow.engine.traits import StateReport as StateReport
from byzflow.engine.traits import Traits as Traits
from byzflow.errors import ExtraError, NotEnoughSenders, SpecError
from byzflow.gram import Floats, Gram
from byzflow.layout import Flat
from byzflow.parameters import faults as faults
from byzflow.parameters import param as param
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Rows
from byzflow.verdicts.evidence import Source as Source

# Specs also come from other machines.
MAX_ATTACK_ROWS = 1_000_000
ROUND_START = "round_start"
"""The name of the extra vector with the model from which a node of a graph began its round."""
Measures = Literal["distances", "own", "norms", "nothing"]
Knowledge = Literal["omniscient", "colluders", "own"]


@dataclass(frozen=True)
class Mixing(Operator):
    """Base class for operators that return a weighted sum of the updates, computed from their Gram matrix.

    A subclass defines `weights`.

    >>> import byzflow
    >>> import torch
    >>> class Shortest(byzflow.Mixing):
    ...     name = "shortest"
    ...     def weights(self, gram):
    ...         return gram.mean_of([int(gram.squared_norms.argmin())])
    >>> Shortest()(torch.tensor([[1.0], [2.0], [3.0], [100.0]]))
    tensor([1.])
    """

    kind: ClassVar[str] = "span"
    measures: ClassVar[Measures] = "distances"
    """The part of the Gram that `weights` uses. Less than "distances" saves time: "own" has the distances to row
    `reference_index`, "norms" has the norms of the rows, and "nothing" saves the whole pass."""
    stackable: ClassVar[bool] = False
    """Whether `weights` also solves a stack of problems at once. All tensors of the Gram, and the extras `weights` and
    `per_row`, then have one more axis in front. Subclasses do not inherit it."""

    @property
    def pivots(self) -> Mapping[str, CoordinateWise]:
        """Coordinate-wise operators by name, whose results become extra vectors, such as a median to measure from."""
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
    """Base class for operators that turn n updates into m for the next stage. `weights` returns an (m, n) matrix.

    >>> import byzflow
    >>> import torch
    >>> class Halve(byzflow.PreAggregator):
    ...     name = "halve"
    ...     def weights(self, gram):
    ...         return torch.eye(gram.n, dtype=torch.float64) / 2
    >>> chain = Halve() >> byzflow.parse("mean")
    >>> chain(torch.tensor([[2.0], [6.0]]))
    tensor([2.])
    """

    drops_rows: ClassVar[bool] = False
    """Whether a line of zeros in its weights drops a row. The next stages keep their f, and get the other rows. As for
    missing participants, they also get as many zero rows as they need."""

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
    """Base class for operators that process each coordinate independently, such as the median.

    A subclass defines `columns`.

    >>> import byzflow
    >>> import torch
    >>> class Lowest(byzflow.CoordinateWise):
    ...     name = "lowest"
    ...     def columns(self, x):
    ...         return x.amin(0)
    >>> Lowest()(torch.tensor([[1.0, 5.0], [2.0, 4.0]]))
    tensor([1., 4.])
    """

    kind: ClassVar[str] = "coordinate"

    def columns(self, x: Tensor) -> Tensor:
        """Return one value for each column of x, (n, b) float32 or float64, for any b: (b,). Do not modify x."""
        rule = self.rule(len(x))
        if rule is None:
            raise NotImplementedError(f"{type(self).__name__} needs a method columns(x), or rule(n)")
        return rule(x)

    def rule(self, n: int) -> RankMean | None:
        """Return the operator for n rows as data of `byzflow.ranks` for compiled kernels; None with only `columns`."""
        return None


@dataclass(frozen=True)
class RowsOperator(Operator):
    """Base class for operators that need direct access to the full updates.

    A subclass defines `produce`.

    >>> import byzflow
    >>> import torch
    >>> class Highest(byzflow.RowsOperator):
    ...     name = "highest"
    ...     def produce(self, rows):
    ...         (result,) = rows.layout.empty(1)
    ...         for span in rows.layout.spans(width=65_536):
    ...             result[span.leaf][span.start : span.stop] = rows.tile(span).amax(0)
    ...         return [result]
    >>> Highest()(torch.tensor([[1.0, 5.0], [2.0, 4.0]]))
    tensor([2., 5.])
    """

    kind: ClassVar[str] = "rows"
    many: ClassVar[bool] = False
    """Whether the result is a list of rows."""
    by_leaf: ClassVar[bool] = False
    """Whether it only runs other operators on each leaf. Then it works on shards that all name the same leaves."""

    def produce(self, rows: AnyRows) -> list[Flat]:
        """Return the result rows as lists of flat tensors, see `Layout.empty`. Extra vectors are keyword arguments."""
        raise NotImplementedError(f"{type(self).__name__} needs a method produce(rows)")

    def explained(self, rows: AnyRows, **extras: Any) -> tuple[list[Flat], Tensor | None]:
        """Return the rows of the result, and the weight of each input row, (n,), or None if that is not known."""
        return self.produce(rows, **extras), None


@dataclass(frozen=True)
class ClampedMixing(RowsOperator):
    """An aggregator whose result is a weighted sum of the rows, in which each value is cut to the fences of its column.

    It takes two passes, also on shards. It must see whole rows, because its fences depend on all their coordinates.

    One that `starts_from_own` mixes models. `weights` then sees them minus the vector `round_start`, by default the
    own row. The result is no longer than the own row or the (f + 1)-th longest row, whichever is longer.
    """

    stackable: ClassVar[bool] = False
    """As for a `Mixing`. It is used only if the aggregator mixes models."""

    def weights(self, gram: Gram, powers: Floats) -> ClampedSum:
        """Return the weights and the fences. `powers`, (n, 2), has each row's sums of `|x|` and of x^4."""
        raise NotImplementedError(f"{type(self).__name__} needs a method weights(gram, powers)")

    def produce(self, rows: AnyRows, **extras: Any) -> list[Flat]:
        """Return the result for the rows that a chain has made."""
        return self._run_behind_chain(rows, extras, audit=False)[0]

    def explained(self, rows: AnyRows, **extras: Any) -> tuple[list[Flat], Tensor | None]:
        return self._run_behind_chain(rows, extras, audit=True)

    def _run_behind_chain(
        self, rows: AnyRows, extras: Mapping[str, Any], audit: bool
    ) -> tuple[list[Flat], Tensor | None]:
        rows = unmix_selected_rows(rows)
        if self.starts_from_own:
            arguments = dict(extras)
            start = arguments.pop(ROUND_START, None)
            weigh_rows = partial(self.weights, **arguments)
            result = mix_clamped_models(rows, start, get_own_index(self), weigh_rows, self.declared)
            return [result.answer], result.weights
        result = sum_clamped_rows(rows, partial(self.weights, **extras), measure_rows(rows), audit)
        return [result.answer], result.weights


@dataclass(frozen=True)
class Attack(Operator):
    """Base class for attacks, which produce f Byzantine updates. Combine it with a class such as `Mixing`.

    `knowledge` sets what the attackers can see:

    - "omniscient": the updates of all honest participants.
    - "colluders": the updates that the attackers would honestly have sent, passed as `own`.
    - "own": only their own update. `own` then holds f updates.

    An attack that accepts the keyword argument `honest` receives the number of honest updates.

    Parameters
    ----------
    f : the number of malicious updates to produce.
    knowledge : "omniscient", "colluders" or "own".

    >>> import byzflow
    >>> import torch
    >>> class Backwards(byzflow.Attack, byzflow.Mixing):
    ...     name = "backwards"
    ...     def weights(self, gram):
    ...         return -gram.mean_of(range(gram.n))
    >>> Backwards(f=2)(torch.tensor([[1.0], [3.0]])).tolist()
    [[-2.0], [-2.0]]
    """

    _extras_of_run: ClassVar[frozenset[str]] = frozenset({"own"})
    poisons: ClassVar[bool] = False
    """Whether it changes the training data of its nodes, by `poisoned`. `aim` then returns its targets."""
    f: int = faults("Number of Byzantine updates to produce.", le=MAX_ATTACK_ROWS)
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
    def _is_mirrored_on_updates(self) -> bool:
        """Whether it has its paper's sign on gradients, and needs negative=false for that on updates and models."""
        return False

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
        """Return the f rows for each of these sets of honest rows."""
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
        value = stack_results(own, [run.value[i] for i, run in enumerate(runs)])
        return replace(runs[0], value=value, operator=str(self), n=own.n, weights=None)


def _join_stage_attribute(attribute: str, join: Callable[[Iterable[Any]], Any]) -> Any:
    """Return a property of a chain that joins those of its stages."""
    return property(lambda self: join(getattr(stage, attribute) for stage in self.stages))


@dataclass(frozen=True)
class Chain(Operator):
    """A pipeline of pre-aggregators followed by one aggregator.

    Parameters
    ----------
    stages : the operators, in their order. `parse("nnm | median")` and `first >> second` make a chain too.

    >>> import byzflow
    >>> import torch
    >>> chain = byzflow.Chain((byzflow.parse("nnm", f=1), byzflow.parse("median", f=1)))
    >>> chain(torch.tensor([[1.0], [2.0], [3.0], [100.0]]))
    tensor([2.])
    """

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
    needs_server_loss = _join_stage_attribute("needs_server_loss", any)
    per_row = _join_stage_attribute("per_row", join_declarations)
    row_numbers = _join_stage_attribute("row_numbers", join_declarations)
    needs_matrices = _join_stage_attribute("needs_matrices", any)
    needs_layers = _join_stage_attribute("needs_layers", any)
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


def takes_round_start(operator: Operator) -> bool:
    """Return whether a node passes it the model from which it began the round, as the vector `round_start`.

    Only a `ClampedMixing` gets that model. In any other operator, a vector of this name is the operator's own.
    """
    if ROUND_START not in operator.vectors:
        return False
    for stage in operator.parts:
        if isinstance(stage, ClampedMixing) and ROUND_START in stage.vectors:
            return True
        parameters = [getattr(stage, parameter.name) for parameter in fields(stage)]
        if any(isinstance(inner, Operator) and takes_round_start(inner) for inner in parameters):
            return True
    return False


def takes_bridges(operator: Operator) -> bool:
    """Return whether a peer tells its aggregator which neighbours link it to another cluster, as `bridges`."""
    last = operator.parts[-1]
    return isinstance(last, ClampedMixing) and "bridges" in last.per_row


def get_own_index(operator: Operator) -> int:
    """Return the index of the own row of an operator that starts from it."""
    return getattr(operator, "reference_index", None) or 0


def stack_results(template: Rows, results: Sequence[Any]) -> Any:
    """Return the rows of several results as one result, with the type of `template`."""
    return template.layout.restore_all([list(source) for source in Rows.of(list(results)).sources])


def seeded(seed: int, name: str, round: int) -> torch.Generator:
    """Return a `torch.Generator` for an operator in a round. Its seed depends only on these three arguments."""
    return torch.Generator().manual_seed(derive_seed(seed, name, round))
