"""The base class of all operators, and the extras that their methods take. `byzflow.operators` exports them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import MISSING, dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Self, cast

from byzflow.bounds import Bounds
from byzflow.common.type_hints import read_signature
from byzflow.engine.declared_state import STATE, Exclusion, LossReport, get_declared_state
from byzflow.engine.plan import Plan
from byzflow.engine.result import Aggregation, StateOfAuto
from byzflow.engine.traits import NO_REPORT, NO_TRAITS, StateReport, Traits
from byzflow.errors import NotEnoughSenders
from byzflow.gram import Gram
from byzflow.parameters import format_spec_value, list_parameters
from byzflow.rows import AnyRows, Rows

METHODS = ("weights", "finish", "columns", "produce")
Nonfinite = Literal["reject", "raise", "keep"]


@dataclass(frozen=True)
class _Alias[T]:
    """A second name for an instance attribute. Unlike a property, it lets a subclass have a field of its name."""

    target: str

    def __get__(self, instance: object, owner: type) -> T:
        # on the class it is MISSING, or a dataclass would take the alias for the default of that field
        return cast("T", MISSING if instance is None else getattr(instance, self.target))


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
    """Base class for aggregators, pre-aggregators and attacks. Operators are immutable and thread-safe.

    `parse` creates one by name. Calling it returns the aggregate, and `explain` adds diagnostics. To write your own,
    subclass `Mixing`, `CoordinateWise`, `PreAggregator` or `RowsOperator`, with parameters as dataclass fields.

    >>> import byzflow
    >>> import torch
    >>> operator = byzflow.parse("trimmed_mean", f=1)
    >>> operator(torch.tensor([[1.0], [2.0], [3.0], [100.0]]))
    tensor([2.5000])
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
    needs_server_loss: ClassVar[bool] = False
    """Whether it needs the extra `server_loss`, a function from a possible result to the server's loss after it. A run
    without one is then refused."""
    per_row: ClassVar[tuple[str, ...]] = ()
    """The names of extras that have one number or one bool for each row. A rejected row's entry is removed."""
    row_numbers: ClassVar[tuple[str, ...]] = ()
    """The names of extras that list rows by their numbers from 0. If rows are left out, the others get new numbers."""
    needs_matrices: ClassVar[bool] = False
    """Whether it reads the weight matrices of a model from the leaves of the rows. Shards are then refused."""
    if TYPE_CHECKING:  # at run time, an annotation would move a plugin's parameter of this name to the first position
        needs_layers: ClassVar[bool]
    needs_layers = False
    """Whether its result depends on how an update is divided into arrays. A federation then passes these by name."""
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
    _is_parsed_auto: ClassVar[bool] = False
    _extras_of_run: ClassVar[frozenset[str]] = frozenset()

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if isinstance(cls.memories, tuple | list):  # it is written like the other declarations
            cls.memories = frozenset(cls.memories)

    def __post_init__(self) -> None:
        """Check the declared state, and every parameter against its annotation and its range."""
        get_declared_state(type(self))
        for parameter in list_parameters(type(self)):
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

    f_or_none = _Alias[int | None]("made_for")
    """A clearer name for `made_for`. A subclass overrides that one."""
    f_or_zero = _Alias[int]("declared")
    """A clearer name for `declared`. A subclass overrides that one."""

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

        The rejected rows may come from honest participants, so f stays the same.

        Raises
        ------
        NotEnoughSenders : if the rows that are left are too few for f.
        """
        remaining = self.without(rejected, n)
        try:
            remaining.check(n - len(rejected))
        except NotEnoughSenders as error:
            remedy = "for updates or gradients, call byzflow.aggregate with nonfinite='vote'"
            why = f": {len(rejected)} of {n} hold NaN or Inf; {remedy}"
            raise NotEnoughSenders(error.operator, error.needed, error.given, why) from None
        return remaining

    def starting_from(self, row: int) -> Self:
        """Return the operator that starts from this row. An operator that starts from no row stays as it is."""
        if not self.starts_from_own or getattr(self, "reference_index", None) == row:
            return self
        changes: dict[str, Any] = {"reference_index": row}
        return replace(self, **changes)

    @property
    def vector_names(self) -> frozenset[str]:
        """The names of the extras that become points of the Gram."""
        return frozenset(self.vectors) | self.memories

    @property
    def accepts(self) -> frozenset[str]:
        """The names of the extras that a call may pass."""
        return get_extra_names(type(self))  # type: ignore[arg-type]  # classes do hash

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        """Return the proven bounds for n rows of d coordinates with f Byzantine rows. None stands for any d."""
        return Bounds(note="nothing is proven here")

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the extras for the next call, which are the state of an aggregator."""
        return {"round": step.extras.get("round", 0) + 1} if "round" in self.accepts else {}

    def explain_exclusion(self, state: Any) -> str | Exclusion | None:
        """Return why a sender is excluded, or None. The log, the audit and the verdict report it.

        `state` has the declared state of this one sender after a round: a float for a number, and a NumPy array for a
        vector. It is called only for an operator with a `sender_state`, and a sender with other than the defaults.
        """
        return None

    def declare_traits(self) -> Traits:
        """Return what the aggregator needs or allows beyond a plain call."""
        return NO_TRAITS

    def report_state(self, state: Mapping[str, Any]) -> StateReport:
        """Return what the latest round has decided. `state` has the declared state by name, without values of None."""
        return NO_REPORT

    def _report_server_loss(self, state: Any) -> LossReport:
        """Return what the log and the verdict say of the validation loss, from the shared state after a round."""
        return LossReport()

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
        result = self.run(rows, nonfinite=nonfinite, audit=True, **extras)
        if not self._is_parsed_auto:
            return result
        state = StateOfAuto(result.state)
        state.rule = str(self)
        return replace(result, state=state)

    def aggregate(self, rows: Any) -> Any:
        """Return the result for the rows, as a call does."""
        return self(rows)

    def __rshift__(self, rest: Operator) -> Operator:
        """Return the chain of this operator and the next ones, as in `nnm >> median`."""
        return NotImplemented if rest.composed else _import_engine().join((*self.parts, *rest.parts))

    @property
    def parts(self) -> tuple[Operator, ...]:
        """The stages of a chain, or the operator itself."""
        return (self,)

    def run(self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, **extras: Any) -> Aggregation:
        """Return the same as `explain`: with audit=False without weights and distances, with None only the value."""
        return _import_engine().run(self, rows, nonfinite, extras, audit)

    def plan(self, n: int, d: int) -> Plan:
        """Return the passes over n rows of d float32 coordinates, with their expected time on this machine."""
        return _import_engine().plan(self, n, d)

    def __str__(self) -> str:
        """Return the text from which `byzflow.parse` makes the same operator."""
        changed = [
            f"{p.name}={format_spec_value(getattr(self, p.name))}"
            for p in list_parameters(type(self))
            if p.default is MISSING or getattr(self, p.name) != p.default
        ]
        return f"{self.name}({', '.join(changed)})" if changed else self.name


def reads_sketch(stage: Operator) -> bool:
    return stage.declare_traits().reads_sketch


def mark_as_auto(operator: Operator) -> Operator:
    """Return an equal operator whose state warns if a loop passes it on."""
    marked = copy(operator)
    vars(marked)["_is_parsed_auto"] = True
    return marked


class _Engine(NamedTuple):
    join: Callable[[tuple[Operator, ...]], Operator]
    plan: Callable[[Operator, int, int], Plan]
    run: Callable[..., Aggregation]


@cache
def _import_engine() -> _Engine:
    """Return what makes, plans and runs a chain. It imports this module, and an import in every call would be slow."""
    from byzflow.engine.run.execute import Chain, estimate_plan, execute_operator

    return _Engine(Chain, estimate_plan, execute_operator)


def get_keyword_names(cls: type[Operator], method: str, required_only: bool = False) -> frozenset[str]:
    """Return the names of a method's keyword-only arguments, which are extras of a call."""
    return _read_keywords(getattr(cls, method, None), required_only)


@cache  # reading signatures is slow, and every call needs them
def _read_keywords(function: Any, required_only: bool) -> frozenset[str]:
    arguments = read_signature(function).parameters.values() if function is not None else ()
    return frozenset(
        argument.name
        for argument in arguments
        if argument.kind is argument.KEYWORD_ONLY and not (required_only and argument.default is not argument.empty)
    )


@cache
def get_extra_names(cls: type[Operator]) -> frozenset[str]:
    """Return the names of the extras that an operator class takes: vectors, keyword-only arguments and its state."""
    names = frozenset().union(*(get_keyword_names(cls, method) for method in METHODS))
    if declared := get_declared_state(cls):
        names = (names - {STATE}).union(declared)
    return frozenset(cls.vectors) | cls.memories | names | cls._extras_of_run
